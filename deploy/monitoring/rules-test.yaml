# Tests of rules.yaml: promtool test rules rules-test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: up{job="node", node="a", instance="a:10250"}
        values: 1x5 0x20
      - series: up{job="apiserver", instance="s:6443"}
        values: 1x30
      - series: skep_drops_total{job="node", node="a", reason="nat_ports"}
        values: 0+600x30
      - series: skep_drops_total{job="node", node="a", reason="table_full"}
        values: 0+600x30
      - series: skep_drops_total{job="node", node="a", reason="ingress_policy"}
        values: 0+600x30
      - series: skep_bpf_map_pressure{job="node", node="a", map="SVC"}
        values: 0.95x30
      - series: skep_bpf_map_pressure{job="node", node="a", map="AFFINITY"}
        values: 1x30
      - series: skep_bpf_map_pressure{job="node", node="a", map="CONNTRACK"}
        values: 0.5x30
      - series: skep_dns_responses_total{job="node", node="a", rcode="SERVFAIL"}
        values: 0+60x30
      - series: skep_dns_responses_total{job="node", node="a", rcode="NXDOMAIN"}
        values: 0+540x30
    alert_rule_test:
      - alertname: DnsErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, node: a}
            exp_annotations: {summary: "10% of the DNS queries on node a fail. See `skep net dns`."}
      - alertname: NodeDown
        eval_time: 5m
      - alertname: NodeDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: node, node: a, instance: "a:10250"}
            exp_annotations: {summary: The daemon on node a is down.}
      - alertname: ApiServerDown
        eval_time: 20m
      - alertname: PacketsDropped
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, node: a, reason: nat_ports}
            exp_annotations:
              summary: "Node a drops 10 packets per second (nat_ports). See `skep net drops`."
      - alertname: ConntrackFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, node: a, reason: table_full}
            exp_annotations:
              summary: "Node a refuses new connections: its connection table or a share of it is full. See `skep net ct stats`."
      - alertname: MapAlmostFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: node, node: a, map: SVC}
            exp_annotations: {summary: 95% of the map SVC on node a is in use.}
