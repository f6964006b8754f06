# Descriptions for docs/reference/annotations.md. `./x docs` fails if the code has other names.
- title: Load balancing
  text: "See [Load-balancing algorithms](../guides/networking/balancing.md) and [Nearby backends and backups](../guides/networking/tiers.md)."
  names:
    service.skep.io/affinity-scope: ["Service", "`service` gives a client [one backend for all ports](../guides/networking/balancing.md#affinity), and is the default with port ranges. Otherwise the default is `port`."]
    service.skep.io/backup: ["Service", "Another Service in the namespace, which gets new connections while this one has no healthy backend."]
    service.skep.io/clusters: ["Service", "How it uses the backends of [linked clusters](../guides/networking/multicluster.md): `backup`, `all`, or weights such as `local=90,old=10`."]
    service.skep.io/lb-algorithm: ["Service", "`random` (the default), `round-robin`, `least-connections`, `maglev` or `source-hash`."]
    service.skep.io/outlier-detection: ["Service", "`enabled` (the default) or `disabled`. Nodes avoid backends that do not accept connections."]
    service.skep.io/prefer: ["Service", "`zone` or `node`. Clients get a nearby backend, unless that would overload it."]
    service.skep.io/removed-backends: ["Service", "Whether to `keep` (the default) or `reset` TCP connections to a backend that leaves the Service."]
    service.skep.io/slow-start-seconds: ["Service", "How long a new backend takes to reach its full weight, from 0 (the default) to 3600."]
    service.skep.io/udp-flows: ["Service", "Whether to `keep` UDP flows on a terminating backend, or [`move`](../guides/networking/rollouts.md#udp) them. The default is `keep`, except for port 53."]
    service.skep.io/weight: ["Pod", "The pod's weight in all its Services, from 1 to 1000. The default is 100."]
    service.skep.io/weights: ["EndpointSlice", "The weights of the endpoints, such as `10.0.0.1=5,10.0.0.2=300`."]
- title: Addresses and ports
  text: "See [Load balancers](../guides/networking/load-balancers.md) and [Port ranges](../guides/networking/port-ranges.md)."
  names:
    service.skep.io/forwarding-mode: ["Service", "`snat` (the default), or `dsr` for direct server return."]
    service.skep.io/load-balancer-ips: ["Service", "The addresses to request from a pool, separated by commas."]
    service.skep.io/load-balancer-sharing-key: ["Service", "Services with the same key can share an address if their ports differ."]
    service.skep.io/port-ranges: ["Service", "`PORT=FIRST-LAST` or `PORT=all`, separated by commas. `PORT` is the name or number of one of the Service's ports."]
- title: Scale to zero
  text: "See [Scale to zero](../guides/networking/scale-to-zero.md)."
  names:
    service.skep.io/activity: ["Lease", "A node's report about the use of its pods. Skep writes it."]
    service.skep.io/before-sleep: ["The scale target", "The replicas and a hash of the pod template from before the sleep. Skep writes it."]
    service.skep.io/empty-connections: ["Service", "Whether TCP connections from outside `wake` the Service at once (the default), or nodes `answer` them until they have data."]
    service.skep.io/idle-connections: ["Service", "Whether to `count` an open connection without data as use (the default), or to `ignore` it."]
    service.skep.io/idle-seconds: ["Service", "How long the Service must be idle before its workload is scaled to zero, from 1 second to 30 days."]
    service.skep.io/ignored-ports: ["Service", "Ports of the pods whose traffic is no use of the Service, such as `9090,9100-9110`."]
    service.skep.io/ignored-sources: ["Service", "Addresses or CIDRs of clients whose traffic is no use of the Service, separated by commas."]
    service.skep.io/scale-paused: ["Service", "`true` stops the workload from being scaled to zero or woken."]
    service.skep.io/scale-target: ["Service", "The workload: `deployment/NAME`, `statefulset/NAME` or `RESOURCE.GROUP/NAME`."]
    service.skep.io/wake-timeout-seconds: ["Service", "How long a connection waits for a ready pod, from 1 to 120. The default is 60."]
- title: Ingress and Gateway API
  text: "See [Ingress and Gateway API](../guides/networking/ingress.md). Skep also reads [annotations of ingress-nginx](../guides/networking/ingress-nginx.md)."
  names:
    ingress.skep.io/access-log: ["Gateway, IngressClass", "`true` logs every request."]
    ingress.skep.io/default-certificate: ["IngressClass", "The certificate for hosts without their own, as `NAMESPACE/SECRET`."]
    ingress.skep.io/enable-underscores-in-headers: ["IngressClass", "`false` drops request headers whose names contain underscores."]
    ingress.skep.io/hsts: ["IngressClass", "The value of the `Strict-Transport-Security` header."]
    ingress.skep.io/limit-connections: ["HTTPRoute, GRPCRoute", "The maximum number of concurrent requests per client address and proxy."]
    ingress.skep.io/limit-rps: ["HTTPRoute, GRPCRoute", "The maximum number of requests per second, client address and proxy."]
    ingress.skep.io/proxy-body-size: ["IngressClass", "The default size limit for request bodies, such as `1m`."]
    ingress.skep.io/proxy-connect-timeout: ["IngressClass", "The default timeout for connecting to a backend, in seconds."]
    ingress.skep.io/proxy-protocol: ["Gateway, IngressClass", "`true` requires the PROXY protocol from trusted proxies."]
    ingress.skep.io/proxy-read-timeout: ["IngressClass", "The default timeout for reading from a backend, in seconds."]
    ingress.skep.io/proxy-send-timeout: ["IngressClass", "The default timeout for sending to a backend, in seconds."]
    ingress.skep.io/share-hosts-with: ["Ingress", "Other namespaces that may use this Ingress's hosts, separated by commas, or `*`."]
    ingress.skep.io/trusted-proxies: ["Gateway, IngressClass", "The CIDRs of proxies whose `X-Forwarded-*` headers are trusted, separated by commas."]
- title: Pod network
  text: "See [The datapath](../concepts/datapath.md)."
  names:
    network.skep.io/audit: ["Any network policy", "`true` makes the [policy](../guides/networking/network-policy.md) only report what it would deny."]
    network.skep.io/older-nodes-until: ["ClusterRole `skep:node-network`", "When nodes of Skep 0.2 lose their wider read access after an [upgrade](../guides/operations/upgrades.md)."]
    network.skep.io/service-translation: ["Pod", "Whether Service addresses are translated at the `socket` or in each `packet`."]
    network.skep.io/wait-for-nodes: ["Pod", "`false` stops the pod from waiting for other nodes during [rollouts](../guides/networking/rollouts.md)."]
    network.skep.io/wireguard-rotate: ["Node", "`true` rotates the node's [WireGuard key](../guides/networking/encryption.md). The node removes the annotation."]
- title: Labels
  text: "You set only `network.skep.io/runs-clients`, and `network.skep.io/service-proxy`. For that, see [Existing clusters](../getting-started/existing-clusters.md)."
  names:
    network.skep.io/mode: ["DaemonSet", "The mode in which the Helm chart is installed."]
    network.skep.io/remote: ["EndpointSlice", "Marks a slice that is imported from a [linked cluster](../guides/networking/multicluster.md)."]
    network.skep.io/runs-clients: ["Node", "`true` or `false`: whether the node counts as demand for [nearby backends](../guides/networking/tiers.md#nearby-backends). By default, its taints and its role decide."]
    network.skep.io/service-proxy: ["Node", "`skep` makes Skep take over the node's Services from kube-proxy."]
    network.skep.io/serving: ["Node", "`true` once the node no longer needs kube-proxy."]
    skep.io/address-election: ["Lease", "Marks the Leases that elect a node for each announced address."]
- title: Classes, conditions and finalizers
  text: "These names appear as values of fields."
  names:
    network.skep.io/Reachable: ["Pod condition", "Whether all nodes have had the pod as a ready endpoint."]
    skep.io/LoadBalancerIP: ["Service condition", "Whether Skep has assigned an address, or why it has not."]
    skep.io/gateway-controller: ["GatewayClass, IngressClass", "The name of Skep's controller."]
    skep.io/load-balancer: ["Service", "Skep's `loadBalancerClass`. Skep also serves Services without a class."]
    skep.io/load-balancer-cleanup: ["Service finalizer", "Keeps the Service until its cloud load balancer is deleted."]
    skep.io/routes: ["Secret type", "Compiled routes for the ingress proxies."]
- title: Internal annotations
  text: "Skep sets these annotations. Do not change or depend on them."
  names:
    apiserver.skep.io/address: ["Lease", "The address of an API server."]
    ingress.skep.io/forwards: ["Service", "Marks a Gateway's Service that has ports which bypass the proxy."]
    ingress.skep.io/keys: ["Service", "The labels and annotations that the Gateway controller has set."]
    ingress.skep.io/proxy: ["Node", "Marks a node that runs the ingress proxy."]
    ingress.skep.io/sockets: ["Node", "The ports on which the node's ingress proxy listens."]
    ingress.skep.io/source: ["Secret, Service, EndpointSlice", "What the Gateway controller generated the object for."]
    network.skep.io/has-policies: ["Namespace, as sent to nodes", "Marks a namespace to which policies apply."]
    network.skep.io/on-other-node: ["Pod, as sent to nodes", "Marks a pod of another node."]
    network.skep.io/report: ["Lease", "The revisions that a server's nodes have applied."]
    network.skep.io/snat-addresses: ["Node", "The prefixes of its pod CIDRs from which it forwards when its own address has no more ports."]
    network.skep.io/wireguard-key-0: ["Node", "The public key in the first slot."]
    network.skep.io/wireguard-key-1: ["Node", "The public key in the second slot."]
    network.skep.io/wireguard-pod-ranges: ["Node, as sent to nodes", "The cluster's pod CIDRs."]
    skep.io/ca-rotation: ["Node", "The step of a CA rotation that the node has reached."]
    skep.io/previous-token-sha256: ["Secret", "The hash of a service account token that a rotation replaced."]
    skep.io/restarts-of-all-containers: ["Container, in the runtime", "How often all of the pod's containers were restarted together."]
    skep.io/rollout: ["Pod template", "Triggers the rollouts of `skep bench cluster`."]
    skep.io/charged-to: ["Any object", "The node or join token whose [share of the store](shares.md#the-store) the object uses. Only the API server sets it."]
    skep.io/via: ["Lease", "An address in each pod CIDR of the elected node."]
