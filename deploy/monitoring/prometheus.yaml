# Prometheus configuration for a Skep cluster; see docs/guides/operations/monitoring.md. Inside the cluster, it works unchanged with the
# ServiceAccount from access.yaml. Outside, set `kubeconfig_file` in each `kubernetes_sd_configs`, and the paths of the
# token and the CA certificate.
global:
  scrape_interval: 15s

rule_files:
  - rules.yaml

scrape_configs:
  # The API server, with the store, the scheduler and the controllers.
  - job_name: apiserver
    scheme: https
    authorization: &token
      credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token
    tls_config:
      ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
    kubernetes_sd_configs:
      - role: endpointslice
        namespaces:
          names: [default]
    relabel_configs:
      - source_labels: [__meta_kubernetes_service_name, __meta_kubernetes_endpointslice_port_name]
        regex: kubernetes;https
        action: keep

  # Each node's daemon and its datapath.
  - job_name: node
    scheme: https
    authorization: *token
    # The key `ca.crt` of the ConfigMap kube-public/kubelet-serving-ca.
    tls_config: &node_ca
      ca_file: kubelet-serving-ca.crt
    kubernetes_sd_configs: &nodes
      - role: node
    relabel_configs: &node_name
      - source_labels: [__meta_kubernetes_node_name]
        target_label: node

  # Container resource usage.
  - job_name: cadvisor
    metrics_path: /metrics/cadvisor
    scheme: https
    authorization: *token
    tls_config: *node_ca
    kubernetes_sd_configs: *nodes
    relabel_configs: *node_name

  # Pods with the annotation `prometheus.io/scrape: "true"`. `prometheus.io/port` and `prometheus.io/path` are optional.
  - job_name: pods
    kubernetes_sd_configs:
      - role: pod
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scrape]
        regex: "true"
        action: keep
      - source_labels: [__meta_kubernetes_pod_phase]
        regex: Pending|Succeeded|Failed
        action: drop
      - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_path]
        regex: (.+)
        target_label: __metrics_path__
      - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
        regex: (\d+\.\d+\.\d+\.\d+);(\d+)
        target_label: __address__
        replacement: $1:$2
      - source_labels: [__meta_kubernetes_namespace]
        target_label: namespace
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: pod
