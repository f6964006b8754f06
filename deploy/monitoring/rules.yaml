# Recording and alert rules for the metrics that prometheus.yaml collects. `promtool check rules rules.yaml` checks them,
# and `promtool test rules rules-test.yaml` runs their tests.
groups:
  - name: skep.recorded
    rules:
      - record: verb:apiserver_request_duration_seconds:p99
        expr: >-
          histogram_quantile(0.99, sum by (verb, le) (
          rate(apiserver_request_duration_seconds_bucket{job="apiserver", subresource!~"log|exec|attach|portforward|proxy"}[5m])))
      - record: code:apiserver_request_total:rate5m
        expr: sum by (code) (rate(apiserver_request_total{job="apiserver"}[5m]))
      - record: namespace:container_cpu_usage_seconds_total:rate5m
        expr: sum by (namespace) (rate(container_cpu_usage_seconds_total{job="cadvisor", container!=""}[5m]))
      - record: namespace:container_memory_working_set_bytes:sum
        expr: sum by (namespace) (container_memory_working_set_bytes{job="cadvisor", container!=""})
      - record: node:skep_drops_total:rate5m
        expr: sum by (node, reason) (rate(skep_drops_total{job="node"}[5m]))
      - record: node:kubeproxy_network_programming_duration_seconds:p99
        expr: >-
          histogram_quantile(0.99, sum by (node, le) (
          rate(kubeproxy_network_programming_duration_seconds_bucket{job="node"}[5m])))

  - name: skep.control-plane
    rules:
      - alert: ApiServerDown
        expr: absent(up{job="apiserver"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No API server is reachable.
      - alert: ApiServerErrors
        expr: >-
          sum(code:apiserver_request_total:rate5m{code=~"5.."}) / sum(code:apiserver_request_total:rate5m) > 0.03
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to the API server fail."
      - alert: ApiServerSlow
        expr: verb:apiserver_request_duration_seconds:p99{verb!="LIST"} > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 latency of {{ $labels.verb }} requests is {{ $value | humanizeDuration }}."
      - alert: StoreDiskSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="apiserver"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The store's disk write latency is {{ $value | humanizeDuration }}, which delays all writes."
      - alert: WatchesTooSlow
        expr: sum by (resource) (increase(apiserver_terminated_watchers_total{job="apiserver"}[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Watchers of {{ $labels.resource }} are too slow, and have to restart their watches."
      - alert: PodsUnschedulable
        expr: scheduler_pending_pods{job="apiserver", queue="unschedulable"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} pods are unschedulable. See their events."
      - alert: ControllerFails
        expr: sum by (name) (rate(workqueue_retries_total{job="apiserver"}[10m])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The controller {{ $labels.name }} keeps failing. See the server's log."

  - name: skep.nodes
    rules:
      - alert: NodeDown
        expr: up{job="node"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The daemon on node {{ $labels.node }} is down."
      - alert: PodsStartSlowly
        expr: >-
          histogram_quantile(0.9, sum by (node, le) (rate(kubelet_pod_start_duration_seconds_bucket{job="node"}[15m]))) > 60
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Pods on node {{ $labels.node }} take {{ $value | humanizeDuration }} to start."
      - alert: ContainerThrottled
        expr: >-
          sum by (namespace, pod, container) (rate(container_cpu_cfs_throttled_periods_total{job="cadvisor", container!=""}[10m]))
          / sum by (namespace, pod, container) (rate(container_cpu_cfs_periods_total{job="cadvisor", container!=""}[10m])) > 0.5
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.pod }} ({{ $labels.container }}) is often throttled by its CPU limit."
      - alert: VolumeAlmostFull
        expr: kubelet_volume_stats_available_bytes{job="node"} / kubelet_volume_stats_capacity_bytes{job="node"} < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The volume of claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has {{ $value | humanizePercentage }} left."

  - name: skep.network
    rules:
      - alert: NetworkProgrammingSlow
        expr: node:kubeproxy_network_programming_duration_seconds:p99 > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} takes {{ $value | humanizeDuration }} to program new endpoints."
      - alert: MapAlmostFull
        # LRU maps only evict, so they are full on every node that has run for long enough.
        expr: skep_bpf_map_pressure{job="node", map!~"AFFINITY|FRAGMENTS|RECENT|SESSIONS|UDP_ORIGIN"} > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the map {{ $labels.map }} on node {{ $labels.node }} is in use."
      - alert: ConntrackFull
        expr: node:skep_drops_total:rate5m{reason="table_full"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} refuses new connections: its connection table or a share of it is full. See `skep net ct stats`."
      - alert: PacketsDropped
        expr: node:skep_drops_total:rate5m{reason!~".*_policy|source|no_backend|not_unicast|table_full"} > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} drops {{ $value | humanize }} packets per second ({{ $labels.reason }}). See `skep net drops`."
      - alert: ServiceWithoutBackend
        expr: node:skep_drops_total:rate5m{reason="no_backend"} > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Clients on node {{ $labels.node }} use a Service that has no ready pod. `skep net service list` shows which."
      - alert: DnsServerDown
        expr: skep_dns_up{job="node"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The DNS server on node {{ $labels.node }} does not respond. See the node's log."
      - alert: DnsUpstreamDown
        expr: skep_dns_forward_healthy{job="node"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} gets no response from the DNS server {{ $labels.to }}."
      - alert: DnsErrors
        expr: >-
          sum by (node) (rate(skep_dns_responses_total{job="node", rcode="SERVFAIL"}[5m]))
          / sum by (node) (rate(skep_dns_responses_total{job="node"}[5m])) > 0.03
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the DNS queries on node {{ $labels.node }} fail. See `skep net dns`."
