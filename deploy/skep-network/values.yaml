# Nodes need Linux 6.1 or newer, cgroup v2 and bpffs.

# observe:       builds its tables and reports, but changes no traffic.
# service-proxy: takes over from kube-proxy.
# chained:       the same, with network policies and flows for the pods of your CNI plugin.
# network:       the pod network, Services and policies, for a cluster without a CNI plugin.
mode: observe

# When a node's service proxy takes over. label: while the node has the label network.skep.io/service-proxy=skep.
# alongside: the same, but kube-proxy keeps running. always: at once, for a cluster without kube-proxy.
takeover: label
# Whether a node tries paths to Services before and after its takeover, and goes back if one has stopped working.
probePaths: true
# How long a node that returns to kube-proxy waits for the connections that Skep translates. Then they break.
drainTimeout: 3m
# How long a node's daemon may be away before kube-proxy returns to the node.
claimTimeout: 1m
# The service proxy's algorithm for Services that name none: random, round-robin, least-connections, source-hash or maglev.
# Defaults to the counterpart of kube-proxy's IPVS scheduler, and otherwise to random.
algorithm: ""

# For the mode chained. It also uses clusterCIDRs, cniBinDir and cniConfDir of `network`.
chained:
  # The pods' packets that skip the host's stack and netfilter, on nodes that Skep serves. `skep net preflight --bypass` has the effect.
  # none, established (flows that the host has just forwarded), or all (also all packets between pods).
  bypass: none
  # The directory in which the container runtime keeps the results of CNI plugins.
  cniCacheDir: /var/lib/cni

# For the mode network.
network:
  # vxlan, or native if all nodes share a layer 2 network.
  routing: vxlan
  # The tunnel's UDP port. A change interrupts pods' traffic between nodes until all have it.
  tunnelPort: 8472
  # The MTU of the network between the nodes, if that is less than the MTU of their interfaces.
  mtu: null
  # none, wireguard, or wireguard-permissive while you turn it on or off.
  encryption: none
  # As for kube-controller-manager. Nodes ignore pod CIDRs outside these ranges, and node addresses inside them.
  # With encryption, no packet to these ranges leaves in the clear.
  clusterCIDRs: []
  # As for kube-apiserver.
  serviceCIDRs: [10.96.0.0/12]
  # The container runtime's directories.
  cniBinDir: /opt/cni/bin
  cniConfDir: /etc/cni/net.d

# For all modes but observe.
scaleToZero:
  # The existing namespaces in which annotated Services scale their workloads to zero. The controller may scale only there.
  namespaces: []
  # The custom resources that it may scale besides Deployments and StatefulSets, as RESOURCE.GROUP. Each needs the subresource scale.
  extraResources: []

# For all modes but observe.
multicluster:
  # Lets `skep cluster link` import Services. The controller may then write Services and EndpointSlices in all namespaces.
  enabled: false

# The port for the kubelet's probes and for /metrics, on each node's 127.0.0.1.
probePort: 10267

# The API server's --service-node-port-range, if it is not 30000-32767. Other node ports are not served.
nodePortRange: ""

# For the modes service-proxy and chained: the ranges of the node's addresses that serve node ports, or [primary] for those of its Node.
# By default, as kube-proxy's nodePortAddresses. Where kube-proxy has never run, those of the Node and of the default route's interface.
nodePortAddresses: []

# For the modes service-proxy and chained: the chains of netfilter that the packets of Services may skip, as TABLE/CHAIN. A final * matches any rest.
# A node with other chains that drop or divert packets stays with kube-proxy. `skep net preflight` names them.
ignoreChains: []

# Whether hosts outside the cluster reach the cluster IPs that they route to a node, as with kube-proxy.
routedClusterIPs: true

# The API server's own address, e.g. https://192.0.2.10:6443. Required, because the `kubernetes` Service works only once a proxy
# runs.
server: ""

image:
  # A published chart has its registry here. Otherwise, import the image on each node, or push it to your registry.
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
# The nodes for the controller and the uninstall Job, whose tokens are for all nodes. Use a label that a kubelet cannot set, such as
# one below node-restriction.kubernetes.io/. By default, the Job runs on a control plane node if the cluster has one.
trustedNodeSelector: {}
tolerations:
  - operator: Exists
# The datapath stays in the kernel when a pod exits, and the next pod adopts it, so an update drops no connections.
maxUnavailable: 10%
