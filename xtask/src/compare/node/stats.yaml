# The part `stats` of `./x compare node`. A fact is `ENDPOINT FIELD`, or `ENDPOINT METRIC OWNER LABELS`.
# In a pattern, `*` stands for any text.
pods:
  # Uses a known amount of everything but CPU. The OOM killer ends its `tail`.
  full:
    volumes: [{name: scratch, emptyDir: {}}]
    initContainers: [{name: init, image: "busybox:1", command: [echo, ended]}]
    containers:
    - name: main
      image: busybox:1
      command:
      - sh
      - -c
      - |
        head -c 2097152 /dev/zero > /scratch/file; head -c 1048576 /dev/zero > /layer; sync /scratch/file /layer
        seq 2000
        [ -e /sys/fs/cgroup/memory.oom.group ] || tail /dev/zero
        yes | head -n 200000 | sort | sleep 10000 &
        exec httpd -f -p 8080
      resources: {requests: {cpu: 250m, memory: 32Mi}, limits: {cpu: 500m, memory: 64Mi}}
      volumeMounts: [{name: scratch, mountPath: /scratch}]
  # Throttled to a known rate.
  busy:
    containers:
    - {name: main, image: "busybox:1", command: [sh, -c, "while :; do :; done"], resources: {limits: {cpu: 50m, memory: 32Mi}}}
  probed:
    containers:
    - {name: main, image: "busybox:1", command: [sleep, "10000"], readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 5}}
    - name: server
      image: busybox:1
      command: [httpd, -f, -p, "8080"]
      livenessProbe: {tcpSocket: {port: 1}, periodSeconds: 5, failureThreshold: 1000}
  host:
    hostNetwork: true
    containers: [{name: main, image: "busybox:1", command: [sleep, "10000"]}]

values:
- kubelet_active_pods
- kubelet_cgroup_version
- kubelet_container_log_filesystem_used_bytes
- kubelet_desired_pods
- kubelet_mirror_pods
- kubelet_pleg_discard_events
- kubelet_running_containers
- kubelet_running_pods
- kubelet_started_containers_total
- kubelet_started_pods_errors_total
- kubelet_started_pods_total

# Other facts must be equal. The first tolerance that matches applies.
tolerances:
# The kubelet's samples are up to half a minute old.
- {factor: 1, margin: 120, facts: ["*.time", "*.startTime", "* container_last_seen *", "* container_start_time_seconds *"]}
- {factor: 1.3, margin: 10000000, facts: ["* busy*.usageNanoCores"]}
- {factor: 3, margin: 50000000, facts: ["*summary node.cpu.usageNanoCores"]}
- {factor: 1.5, margin: 10000000, facts: ["*.usageNanoCores"]}
- {factor: 2, margin: 300000000, facts: ["*.usageCoreNanoSeconds"]}
- {factor: 2, margin: 0.3, facts: ["*_cpu_usage_seconds_total *", "*_cpu_user_seconds_total *", "*_cpu_system_seconds_total *"]}
- {factor: 2, margin: 20, facts: ["*_cpu_cfs_*periods_total *"]}
# How long a cgroup is throttled depends on the load of the CPUs.
- {factor: 10, margin: 5, facts: ["*_cpu_cfs_throttled_seconds_total *"]}
- {factor: 1.5, margin: 500, facts: ["*ageFaults", "* container_memory_failures_total *", "* container_memory_failcnt *"]}
- {factor: 1.5, margin: 4000000, facts: ["* container_memory_max_usage_bytes *"]}
- {factor: 1.5, margin: 0, facts: ["*summary node.memory.*Bytes", "* container_memory_* node", "* node_memory_working_set_bytes *"]}
- {factor: 1.1, margin: 600000, facts: ["*.memory.*Bytes", "* container_memory_*", "* pod_memory_working_set_bytes *"]}
# Skep also counts the directories of termination messages, which containers can fill.
- {factor: 1, margin: 16384, facts: ["*.ephemeral-storage.usedBytes"]}
- {factor: 1.5, margin: 2000, facts: ["*.rxBytes", "*.txBytes", "* container_network_*_bytes_total *"]}
- {factor: 1.5, margin: 20, facts: ["* container_network_*_packets_total *"]}
# How long a probe takes depends on the load of the CPUs.
- {factor: 1, margin: 100, facts: ["probes prober_probe_duration_seconds_bucket *le=0.*"]}
- {factor: 1.2, margin: 2, facts: ["probes prober_probe_total *", "probes prober_probe_duration_seconds_*"]}
- {factor: 1, margin: 120, facts: ["probes process_start_time_seconds *"]}
# Other processes use the machine too.
- {factor: 1, margin: 256, facts: ["* container_fs_io_current node *"]}
- factor: 1.5
  margin: 0
  facts:
  - "*.availableBytes"
  - "*.inodesFree"
  - "summary node.fs.*Used"
  - "summary node.fs.usedBytes"
  - "summary node.rlimit.curproc"
  - "* container_fs_*s_total node *"
  - "* container_fs_*_merged_total node *"
  - "* container_fs_inodes_free node *"
  - "* container_fs_usage_bytes node *"
  - "* container_blkio_device_usage_total node *"
  - "* container_processes node"
  - "* container_file_descriptors node"
  - "* container_sockets node"

differences:
- reason: Skep's values are from the time of the scrape, so they need no timestamps.
  facts: ["cadvisor * timestamp"]
- reason: The cAdvisor of Kubernetes 1.37 has added these families.
  facts:
  - "cadvisor container_creation_time_seconds *"
  - "cadvisor container_cpu_cfs_burst_*"
  - "cadvisor container_memory_events_*"
  - "cadvisor container_memory_file_*"
  - "cadvisor container_memory_pgs*"
  - "cadvisor container_memory_workingset_refault_*"
- reason: With cgroup v1, the kubelet reports no pressure. Skep reads it from the cgroup2 that is mounted too.
  facts: ["cadvisor container_pressure_*_total */*", "cadvisor container_pressure_*_total node", "cadvisor container_pressure_*_total cgroup:*", "*.psi.*"]
- reason: Skep knows the cgroups of its daemon and its containerd. This kubelet is told of neither.
  facts: ["* cgroup:daemon*", "* cgroup:containerd*", "*.systemContainers.kubelet.*", "*.systemContainers.runtime.*"]
- reason: Containers have the size of their writable layer, as under the kubelet with CRI-O.
  facts: ["cadvisor container_fs_usage_bytes */main *", "cadvisor container_fs_usage_bytes */server *", "cadvisor container_fs_limit_bytes */main *", "cadvisor container_fs_limit_bytes */server *"]
- reason: The node's series leave out the file systems of single pods and containers.
  facts: ["* node device=overlay_*", "* node device=*/pods/*", "* node device=*/sandboxes/*/shm"]
- reason: This kubelet has mounts of its own, which protect the machine from it.
  facts: ["* node device=/var/lib/kubelet", "* node device=/var/log", "* node device=*/api-cache"]
- reason: cAdvisor takes the milliseconds of /proc/diskstats for nanoseconds.
  facts: ["cadvisor container_fs_*_seconds_total node *"]
- reason: The host's ends of the pods' veth pairs are left out, as cAdvisor does with those named veth*.
  facts: ["* interface=skp*", "*.interfaces.skp*"]
- reason: cAdvisor reads the network namespace of PID 1, and Skep its own. Here they are not the same.
  facts: ["cadvisor container_network_* node *", "summary node.network.*"]
- reason: The kubelet takes these from the runtime, and containerd 1.6 reports no swap.
  facts: ["resource container_swap_limit_bytes *", "short-summary *.containers.*.swap.swapAvailableBytes"]
- reason: The first probe may run before the server listens.
  facts: ["probes prober_probe_total probed/main *result=failed"]
- reason: The kubelet keeps the last count of a state that no container has any more.
  facts: ["metrics kubelet_running_containers *container_state=created"]
- reason: Skep is not written in Go, and has neither the metrics of its runtime nor those of Kubernetes' libraries.
  facts:
  - "metrics go_*"
  - "metrics kubernetes_build_info labels"
  - "metrics aggregator_*"
  - "metrics apiserver_*"
  - "metrics authentication_token_cache_*"
  - "metrics cardinality_enforcement_*"
  - "metrics *_metrics_total *"
  - "metrics kubernetes_feature_enabled *"
  - "metrics process_network_*"
  - "metrics process_virtual_memory_max_bytes *"
  - "metrics rest_client_exec_plugin_*"
  - "metrics rest_client_rate_limiter_*"
  - "metrics rest_client_*_size_bytes *"
  - "metrics rest_client_transport_*"
  - "metrics workqueue_*"
- reason: Not implemented. They describe the kubelet's internals, and Datadog's check does not read them.
  facts:
  - "metrics dra_*"
  - "metrics force_cleaned_*"
  - "metrics kubelet_containers_per_pod_count*"
  - "metrics kubelet_cpu_manager_*"
  - "metrics kubelet_cri_losing_support*"
  - "metrics kubelet_evented_pleg_*"
  - "metrics kubelet_graceful_shutdown_*"
  - "metrics kubelet_http_*"
  - "metrics kubelet_lifecycle_handler_*"
  - "metrics kubelet_managed_ephemeral_containers*"
  - "metrics kubelet_memory_manager_*"
  - "metrics kubelet_node_startup_*"
  - "metrics kubelet_orphan*"
  - "metrics kubelet_pod_in_progress_resizes*"
  - "metrics kubelet_pod_status_sync_*"
  - "metrics kubelet_restarted_pods_total*"
  - "metrics kubelet_sleep_action_*"
  - "metrics kubelet_*_sli_duration_seconds*"
  - "metrics kubelet_started_user_namespaced_*"
  - "metrics kubelet_topology_manager_*"
  - "metrics kubelet_volume_metric_collection_*"
  - "metrics kubelet_working_pods*"
  - "metrics reconstruct_volume_*"
  - "metrics volume_operation_total_seconds*"
- reason: Skep's daemon is also the service proxy, the pod network and the DNS server.
  facts: ["metrics skep_*", "metrics kubeproxy_*"]
- reason: This kubelet rotates no certificates.
  facts: ["metrics kubelet_certificate_manager_*", "metrics kubelet_server_expiration_*"]
- reason: These appear with their first event, at least on one side.
  facts: ["metrics kubelet_evictions *", "metrics kubelet_runtime_operations_errors_total *"]
- reason: Kubernetes 1.34 does not have this metric yet.
  facts: ["metrics kubelet_terminated_containers_total *"]
