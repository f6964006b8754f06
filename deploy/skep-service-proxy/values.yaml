# Nodes need Linux 6.1 or newer, cgroup v2 and bpffs.

# The API server's own address, e.g. https://192.0.2.10:6443. Required, because the `kubernetes` Service works only once a proxy
# runs.
server: ""

image:
  # Import the release's image on each node, or push it to your registry.
  repository: localhost/skep
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# More flags for `skep node`.
extraArgs: []

resources:
  requests:
    cpu: 50m
    memory: 64Mi
nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - operator: Exists
# The datapath stays in the kernel when a pod exits, and the next pod adopts it, so an update drops no connections.
maxUnavailable: 10%
