# Faults that users of Kubernetes meet, from upstream's guides to debugging Services and DNS, and
# from public reports. `<broken|working>` is the difference between a fault and its healthy twin.
#
#   fault     what is wrong, for docs/reference/faults.md
#   service, pod, container, policy, ingress
#             a merge patch for the spec of that template, which creates the object NAME
#   objects   other objects
#   connect   the client, which is a pod or `outside`, and a URL
#   reason    the outcome of `skep net explain`
#   causes    a part of each cause that `skep net explain` prints; it may print no others
#   check     a part of each finding of `skep net check`, by reason; others must be notes
#   observed  the reason of the failed flow beside kube-proxy, if it does not follow from `reason`
#   needs_skep
#             true if the fault or its finding needs IPv6, or a part of Skep that an observer lacks
#
# NODE_ONE and ADDRESS_ONE are the clients' node, and NODE_TWO and ADDRESS_TWO the servers'.

templates:
  service: {apiVersion: v1, kind: Service, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
  pod: {apiVersion: v1, kind: Pod, spec: {nodeName: NODE_TWO, terminationGracePeriodSeconds: 0}}
  container: {name: main, image: "skep-echo:v1", args: [serve]}
  policy: {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, spec: {podSelector: {matchLabels: {app: web}}}}
  ingress: {apiVersion: networking.k8s.io/v1, kind: Ingress, spec: {}}

# The objects that all faults share. The default namespace is `shop`.
shared:
- {apiVersion: v1, kind: Namespace, metadata: {name: front, labels: {team: sales}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: web, labels: {app: web, tier: back}}
  spec:
    nodeName: NODE_TWO
    terminationGracePeriodSeconds: 0
    containers: [{name: main, image: "skep-echo:v1", args: [serve], ports: [{name: http, containerPort: 8080}]}]
- {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, clusterIP: 10.96.0.80, ports: [{port: 80, targetPort: 8080}]}}
- apiVersion: v1
  kind: Pod
  metadata: {name: client, labels: {app: client}}
  spec: &client
    nodeName: NODE_ONE
    terminationGracePeriodSeconds: 0
    hostAliases: [{ip: ADDRESS_ONE, hostnames: [shop.test]}]
    containers: [&shell {name: main, image: "busybox:1", args: [sleep, 1h]}]
- {apiVersion: v1, kind: Pod, metadata: {name: client, namespace: front, labels: {app: frontend}}, spec: *client}
- {apiVersion: v1, kind: Pod, metadata: {name: host, labels: {app: host}}, spec: {nodeName: NODE_ONE, terminationGracePeriodSeconds: 0, hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet, containers: [*shell]}}
- {apiVersion: skep.io/v1alpha1, kind: LoadBalancerIPPool, metadata: {name: shop}, spec: {addresses: [192.0.2.16/28], serviceSelector: {matchLabels: {pool: shop}}}}
# Keeps the ingress proxies running between faults.
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: other}, spec: {rules: [{host: other.test, http: {paths: [{path: /, pathType: Prefix, backend: &web {service: {name: web, port: {number: 80}}}}]}}]}}

sections:
- title: Services and their pods
  faults:
  - fault: The selector has a typo
    service: {selector: {app: <wbe|web>}}
    connect: client http://NAME/
    reason: no_backend
    causes: [change app=wbe to app=web]
    check: {SelectorMatchesNothing: change app=wbe to app=web}
  - fault: The selector has a label that the pods lack
    service: {selector: {<version: v2|tier: back>}}
    connect: client http://NAME/
    reason: no_backend
    causes: ["pod web, has no label version"]
    check: {SelectorMatchesNothing: no label version}
  - fault: The selector also matches other pods, so only some connections fail
    objects:
    - {apiVersion: v1, kind: Pod, metadata: {name: NAME, labels: {tier: back}}, spec: *client}
    service: {selector: {app: <null|web>, tier: back}}
    connect: client http://NAME/
    reason: not_listening
    causes: [only 1 of 2 backends fails, pod shop/NAME has no open port]
  - fault: The Service is in another namespace than its pods
    objects:
    - {apiVersion: v1, kind: Service, metadata: {name: NAME, namespace: <front|shop>}, spec: {selector: {tier: back}, ports: [{port: 8080}]}}
    check: {SelectorMatchesNothing: create the Service in namespace shop}
  - fault: The Deployment is scaled to zero
    objects:
    - apiVersion: apps/v1
      kind: Deployment
      metadata: {name: NAME}
      spec:
        replicas: <0|1>
        selector: {matchLabels: &own {app: NAME}}
        template: &template {metadata: {labels: *own}, spec: &echo {terminationGracePeriodSeconds: 0, containers: [{name: main, image: "skep-echo:v1", args: [serve]}]}}
    service: &own-service {selector: *own}
    connect: client http://NAME/
    reason: no_backend
    causes: [Deployment NAME is scaled to zero]
    check: {ScaledToZero: Deployment NAME}
  - fault: The Deployment cannot create pods
    objects:
    - {apiVersion: apps/v1, kind: Deployment, metadata: {name: NAME}, spec: {selector: {matchLabels: *own}, template: {metadata: {labels: *own}, spec: {serviceAccountName: <missing|default>, terminationGracePeriodSeconds: 0, containers: [{name: main, image: "skep-echo:v1", args: [serve]}]}}}}
    service: *own-service
    connect: client http://NAME/
    reason: no_backend
    causes: [Deployment NAME cannot create pods]
    check: {NoPods: missing}
  - fault: No node fits the pods
    pod: {nodeName: null, nodeSelector: {kubernetes.io/os: <windows|linux>}}
    service: *own-service
    connect: client http://NAME/
    reason: no_backend
    causes: [no node is assigned]
    check: {PodsNotScheduled: no node is assigned}
  - fault: The image is missing
    container: {image: "skep-echo:<v0|v1>", imagePullPolicy: Never}
    service: *own-service
    connect: client http://NAME/
    reason: no_backend
    causes: [ErrImageNeverPull]
    check: {ContainerFails: ErrImageNeverPull}
  - fault: The container crashes
    container: {args: [<srve|serve>]}
    service: *own-service
    connect: client http://NAME/
    reason: no_backend
    causes: [container main does not run]
    check: {ContainerFails: container main does not run}
  - fault: The readiness probe has the wrong port
    container: {readinessProbe: {httpGet: {port: <80|8080>}, periodSeconds: 1, failureThreshold: 1}}
    service: *own-service
    connect: client http://NAME/
    reason: no_backend
    causes: [fails its readiness probe (GET / on port 80)]
    check: {ProbeFails: GET / on port 80}
  - fault: Nothing sets the pod's readiness gate
    pod: {readinessGates: [<{conditionType: example.com/registered}|>]}
    service: *own-service
    connect: client http://NAME/
    reason: no_backend
    causes: [example.com/registered]
    check: {PodsNotReady: example.com/registered}
  - fault: The Service has neither a selector nor an EndpointSlice
    service: {selector: <null|{}>}
    connect: client http://NAME/
    reason: no_backend
    causes: [has no selector and no ready endpoint]
    check: {NoEndpoints: add a selector}
  - fault: An EndpointSlice names its port differently than the Service
    service: {selector: null}
    objects:
    - {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: &slice {name: NAME, labels: {kubernetes.io/service-name: NAME}}, addressType: IPv4, endpoints: [{addresses: [WEB_ADDRESS]}], ports: [{name: "<http|>", port: 8080}]}
    connect: client http://NAME/
    reason: no_backend
    causes: [give the port the same name]
    check: {EndpointPortMismatch: http}
  - fault: An EndpointSlice has the address of a deleted pod
    service: {selector: null}
    objects:
    - {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: *slice, addressType: IPv4, endpoints: [{addresses: [<10.42.1.250|WEB_ADDRESS>]}], ports: [{port: 8080}]}
    connect: client http://NAME/
    reason: no_route
    causes: ["no pod has the address 10.42.1.250: correct the Service's EndpointSlice"]
  - fault: "`internalTrafficPolicy` is `Local`, and the client's node has no backend"
    service: {internalTrafficPolicy: <Local|Cluster>}
    connect: client http://NAME/
    reason: no_backend
    causes: ["internalTrafficPolicy is Local, and node NODE_ONE has none"]

- title: Ports and addresses
  faults:
  - fault: "`targetPort` is missing"
    service: {ports: [{port: 80<|, targetPort: 8080>}]}
    connect: client http://NAME/
    reason: not_listening
    causes: ["listens on 8080/TCP, not on 80: correct the Service's targetPort"]
    check: {TargetPortNotDeclared: set targetPort to 8080}
  - fault: "`targetPort` and `containerPort` agree, but the server has another port"
    container: {args: [serve, --http, "<3000|8080>", --udp, "3000"], ports: [{containerPort: 8080}]}
    service: *own-service
    connect: client http://NAME/
    reason: not_listening
    causes: [listens on 3000/TCP]
  - fault: "`targetPort` is a name that no container has"
    service: {ports: [{port: 80, targetPort: <web|http>}]}
    connect: client http://NAME/
    reason: no_backend
    causes: [has a TCP port named web]
    check: {NamedPortNotFound: 8080/TCP (http)}
  - fault: The Service's port has the wrong protocol
    service: {ports: [{port: 80, targetPort: 8080, protocol: <UDP|TCP>}]}
    connect: client http://NAME/
    reason: rejected
    causes: [has only 80/UDP]
    check: {ProtocolMismatch: set protocol to TCP}
  - fault: The server uses UDP, and the Service's port has the default, TCP
    container: {args: [serve, --http, "<9090|8080>"]}
    service: *own-service
    connect: client http://NAME/
    reason: not_listening
    causes: ["open only for UDP: set the Service's protocol to UDP"]
  - fault: The client uses the pod's port at the Service's address
    connect: client http://web:<8080|80>/
    reason: rejected
    causes: [Service shop/web has only 80/TCP]
  - fault: The client expects a headless Service to translate its port
    service: {clusterIP: None}
    connect: client http://NAME:<80|8080>/
    reason: not_listening
    causes: [only a Service with a cluster IP translates ports]
  - fault: The server listens only on 127.0.0.1
    container: {image: "busybox:1", args: [sh, -c, "touch /tmp/index.html; exec httpd -f -h /tmp -p <127.0.0.1|0.0.0.0>:8080"]}
    service: *own-service
    connect: client http://NAME/
    reason: not_listening
    causes: ["listens only on 127.0.0.1:8080, which other pods and hosts cannot reach: make the server listen on 0.0.0.0:8080"]
  - fault: The server listens only for IPv4, and the Service has IPv6
    needs_skep: true
    container: {image: "busybox:1", args: [sh, -c, "touch /tmp/index.html; exec httpd -f -h /tmp -p <0.0.0.0|[::]>:8080"]}
    service: {selector: *own, ipFamilies: [IPv6]}
    connect: client http://NAME/
    reason: not_listening
    causes: ["only for IPv4, and the connection uses IPv6: make the server listen on [::]:8080"]
  - fault: The server listens only for IPv6, and the Service has IPv4
    container: {image: "busybox:1", securityContext: {privileged: true}, args: [sh, -c, "sysctl -w net.ipv6.bindv6only=<1|0>; touch /tmp/index.html; exec httpd -f -h /tmp -p [::]:8080"]}
    service: *own-service
    connect: client http://NAME/
    reason: not_listening
    causes: ["only for IPv6, and the connection uses IPv4"]
  - fault: A server in the host network listens only on 127.0.0.1
    pod: {hostNetwork: true}
    container: {image: "busybox:1", args: [sh, -c, "touch /tmp/index.html; exec httpd -f -h /tmp -p <127.0.0.1|0.0.0.0>:8080"]}
    service: *own-service
    connect: client http://NAME/
    reason: not_listening
    causes: ["the node listens only on 127.0.0.1:8080"]
  - fault: The pod is ready before its server has started
    container: {image: "<busybox:1|skep-echo:v1>", args: [<sleep, 1h|serve>]}
    service: *own-service
    connect: client http://NAME/
    reason: not_listening
    causes: [give it a readiness probe]
  - fault: The client connects to `localhost` for another pod
    observed: ""
    connect: client http://<localhost|web>/
    reason: not_listening
    causes: [127.0.0.1 is pod shop/client itself]
  - fault: The client has the address of a deleted pod
    connect: client http://<10.42.1.250|WEB_ADDRESS>:8080/
    reason: no_route
    causes: ["no pod has the address 10.42.1.250: pods change their addresses"]
  - fault: The client has the cluster IP of a deleted Service
    observed: unanswered
    connect: client http://10.96.0.<81|80>/
    reason: ""
    causes: [the node has no such Service]

- title: DNS
  faults:
  - fault: The client uses the short name of a Service in another namespace
    connect: front/client http://web<|.shop>/
    reason: no_such_name
    causes: ["namespace front has no Service web, but another namespace has: use web.shop"]
  - fault: The name has the wrong namespace
    connect: client http://web.<default|shop>.svc.cluster.local/
    reason: no_such_name
    causes: ["namespace default has no Service web, but another namespace has: use web.shop"]
  - fault: The name has a typo
    connect: client http://<wbe|web>/
    reason: no_such_name
    causes: [the nearest is web]
  - fault: The Service was never created
    objects: [<|{apiVersion: v1, kind: Service, metadata: {name: database}, spec: {selector: {app: web}, ports: [{port: 8080}]}}>]
    connect: client http://database:8080/
    reason: no_such_name
    causes: ["has no Service database: correct the name, or create the Service"]
  - fault: The name has the namespace before the Service
    connect: client http://<shop.web|web.shop>/
    reason: no_such_name
    causes: [use web.shop]
  - fault: The name lacks `svc`, or has another cluster domain
    connect: client http://web.shop<|.svc>.cluster.local/
    reason: no_such_name
    causes: [is web.shop.svc.cluster.local]
  - fault: A short name ends in a dot
    connect: client http://web.shop<.|>/
    reason: no_such_name
    causes: [a final dot turns off the search list]
  - fault: The client uses a pod's name
    connect: client http://<host|web>/
    reason: no_such_name
    causes: [host is a pod]
  - fault: A pod in the host network has the default `dnsPolicy`
    pod: {hostNetwork: true, dnsPolicy: <null|ClusterFirstWithHostNet>}
    container: *shell
    connect: NAME http://web/
    reason: no_such_name
    causes: [set dnsPolicy to ClusterFirstWithHostNet]
  - fault: The pod's `dnsPolicy` is `Default`, which is not the default
    pod: {dnsPolicy: <Default|ClusterFirst>}
    container: *shell
    connect: NAME http://web.shop.svc.cluster.local/
    reason: no_such_name
    causes: [dnsPolicy Default gives the pod the node's DNS servers]
  - fault: "`dnsConfig` has only a DNS server outside the cluster"
    pod: {dnsPolicy: None, dnsConfig: {nameservers: [<198.18.0.254|10.96.0.10>]}}
    container: *shell
    connect: NAME http://web.shop.svc.cluster.local/
    reason: no_such_name
    causes: [put 10.96.0.10 first in dnsConfig.nameservers]
  - fault: "`dnsConfig` lacks the search list"
    pod: {dnsPolicy: None, dnsConfig: {nameservers: [10.96.0.10], searches: [<|shop.svc.cluster.local>]}}
    container: *shell
    connect: NAME http://web/
    reason: no_such_name
    causes: [the pod's search list lacks shop.svc.cluster.local]
  - fault: A headless Service has no ready pod
    container: {readinessProbe: {tcpSocket: {port: <1|8080>}, periodSeconds: 1, failureThreshold: 1}}
    service: {selector: *own, clusterIP: None}
    connect: client http://NAME:8080/
    reason: no_such_name
    causes: [fails its readiness probe]
    check: {ProbeFails: TCP port 1}
  - fault: A StatefulSet's `serviceName` is not its headless Service
    objects:
    - {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: NAME}, spec: {serviceName: <peers|NAME>, selector: {matchLabels: *own}, template: *template}}
    service: {selector: *own, clusterIP: None}
    connect: client http://NAME-0.NAME:8080/
    reason: no_such_name
    causes: [pod NAME-0 has the subdomain peers]
  - fault: A pod has a `hostname`, but no `subdomain`
    pod: {hostname: NAME, subdomain: <null|NAME>}
    service: {selector: *own, clusterIP: None}
    connect: client http://NAME.NAME:8080/
    reason: no_such_name
    causes: [pod NAME has no subdomain]
  - fault: "`externalName` is an IP address"
    service: {type: ExternalName, selector: null, externalName: <10.96.0.80|web.shop.svc.cluster.local>}
    connect: client http://NAME/
    reason: no_such_name
    causes: [is an address]
    check: {InvalidExternalName: is an address}
  - fault: "`externalName` is the short name of a Service"
    service: {type: ExternalName, selector: null, externalName: web.shop<|.svc.cluster.local>}
    connect: client http://NAME/
    reason: no_such_name
    causes: [no search list applies to it]

- title: Network policies
  faults:
  - fault: A policy denies all ingress, and none allows the client
    policy: {ingress: [<|{from: [{podSelector: {}}]}>]}
    connect: client http://web/
    reason: ingress_policy
    causes: [no ingress rule is for pod client in namespace shop]
  - fault: A peer lacks the `namespaceSelector` for a client in another namespace
    policy: {ingress: [{from: [{podSelector: {matchLabels: {app: frontend}}<|, namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: front}}>}]}]}
    connect: front/client http://web.shop/
    reason: ingress_policy
    causes: [add a namespaceSelector for kubernetes.io/metadata.name=front]
    check: {PeerMatchesNothing: the peer has no namespaceSelector}
  - fault: A `namespaceSelector` expects the label `name`, which nobody has set
    policy: {ingress: [{from: [{namespaceSelector: {matchLabels: {<name|kubernetes.io/metadata.name>: front}}}]}]}
    connect: front/client http://web.shop/
    reason: ingress_policy
    causes: [namespace front has kubernetes.io/metadata.name=front]
    check: {PeerMatchesNothing: has kubernetes.io/metadata.name=front}
  - fault: Two selectors are in one peer, so both must match
    policy: {ingress: [{from: [{namespaceSelector: {matchLabels: {team: sales}}<, |}, {>podSelector: {matchLabels: {app: client}}}]}]}
    connect: client http://web/
    reason: ingress_policy
    causes: ["selects namespaces with team=sales, but namespace shop has no label team"]
    check: {PeerMatchesNothing: no pod matches app=client}
  - fault: The client lacks the label that a rule allows
    policy: {ingress: [{from: [{podSelector: {matchLabels: {app: <web|client>}}}]}]}
    connect: client http://web/
    reason: ingress_policy
    causes: ["selects pods with app=web, but pod client has app=client"]
  - fault: The policy that should allow the client has a typo in its `podSelector`
    objects: [{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: NAME-deny}, spec: {podSelector: {}}}]
    policy: {podSelector: {matchLabels: {app: <wbe|web>}}, ingress: [{}]}
    connect: client http://web/
    reason: ingress_policy
    causes: ["would allow it, but the policy is for app=wbe"]
    check: {SelectorMatchesNothing: change app=wbe to app=web}
  - fault: A rule has the Service's port instead of the pod's
    policy: {ingress: [{ports: [{port: <80|8080>}]}]}
    connect: client http://web/
    reason: ingress_policy
    causes: [change the port to 8080]
    check: {ServicePortInPolicy: to 8080, BlockedByPolicy: 8080/TCP}
  - fault: A rule names a port that the pod lacks
    policy: {ingress: [{ports: [{port: <web|http>}]}]}
    connect: client http://web/
    reason: ingress_policy
    causes: [allows only the port named web]
    check: {NamedPortNotFound: named web, BlockedByPolicy: 8080/TCP}
  - fault: The client is in the host network, where selectors do not match it
    policy: {ingress: [{from: [<{podSelector: {matchLabels: {app: host}}}|{ipBlock: {cidr: ADDRESS_ONE/32}}>]}]}
    connect: host http://web/
    reason: ingress_policy
    causes: ["the node's address ADDRESS_ONE, which selectors never match"]
  - fault: An egress policy does not allow DNS
    policy:
      podSelector: &clients {matchLabels: {app: client}}
      policyTypes: [Egress]
      egress: [&to-web {to: [{podSelector: {matchLabels: {app: web}}}]}<|, {ports: [{port: 53, protocol: UDP}]}>]
    connect: client http://web/
    reason: egress_policy
    causes: [a policy blocks DNS]
    check: {DNSBlocked: pod client}
  - fault: The rule for DNS has the default protocol, TCP
    policy: {podSelector: *clients, policyTypes: [Egress], egress: [*to-web, {ports: [{port: 53<|, protocol: UDP>}]}]}
    connect: client http://web/
    reason: egress_policy
    causes: [a policy blocks DNS, allows port 53 only for TCP]
    check: {DNSBlocked: pod client}
  - fault: The rule for DNS lacks the `namespaceSelector`
    policy: {podSelector: *clients, policyTypes: [Egress], egress: [*to-web, {to: [{podSelector: {matchLabels: {k8s-app: kube-dns}}<|, namespaceSelector: {}>}]}]}
    connect: client http://web/
    reason: egress_policy
    causes: [a policy blocks DNS, add a namespaceSelector for kubernetes.io/metadata.name=kube-system]
    check: {DNSBlocked: pod client, PeerMatchesNothing: the peer has no namespaceSelector}
  - fault: The server's policy allows the connection, but the client's does not
    policy: {podSelector: *clients, policyTypes: [Egress], egress: [&to-dns {to: [{namespaceSelector: {}}], ports: [{port: 53, protocol: UDP}]}<|, *to-web>]}
    connect: client http://web/
    reason: egress_policy
    causes: ["allows only 53/UDP: allow 8080/TCP there, or in another rule"]
  - fault: An `ipBlock` has the cluster IP of a Service
    policy: {podSelector: *clients, policyTypes: [Egress], egress: [*to-dns, <{to: [{ipBlock: {cidr: 10.96.0.80/32}}]}|*to-web>]}
    connect: client http://web/
    reason: egress_policy
    causes: ["allows the Service's address 10.96.0.80, but policies see the backend's"]
    check: {ClusterIPInPolicy: shop/web}
  - fault: The destination is in the `except` list of an `ipBlock`
    pod: {hostNetwork: true}
    policy: {podSelector: *clients, policyTypes: [Egress], egress: [*to-dns, {to: [{ipBlock: {cidr: 0.0.0.0/0, except: [<198.18.0.0/15|10.0.0.0/8>]}}]}]}
    connect: client http://ADDRESS_TWO:8080/
    reason: egress_policy
    causes: [has the exception 198.18.0.0/15]
  - fault: "`policyTypes` lacks the direction of the rules"
    objects: [{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: NAME-dns}, spec: {podSelector: *clients, policyTypes: [Egress], egress: [*to-dns]}}]
    policy: {podSelector: *clients, policyTypes: [<Ingress|Egress>], egress: [*to-web]}
    connect: client http://web/
    reason: egress_policy
    causes: [add Egress to spec.policyTypes]
    check: {RulesIgnored: add Egress}
  - fault: A ClusterNetworkPolicy denies what a NetworkPolicy allows
    needs_skep: true
    policy: {ingress: [{}]}
    objects:
    - apiVersion: policy.networking.k8s.io/v1alpha2
      kind: ClusterNetworkPolicy
      metadata: {name: NAME}
      spec:
        tier: Admin
        priority: 1
        subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: shop}}}
        ingress: [{action: <Deny|Pass>, from: [{namespaces: {matchLabels: {team: sales}}}]}]
    connect: front/client http://web.shop/
    reason: ingress_policy
    causes: [no NetworkPolicy overrides it]

- title: Clients outside the cluster
  faults:
  - fault: The client uses a cluster IP
    service: {type: NodePort, ports: [&node-port {port: 80, targetPort: 8080, nodePort: 30080}]}
    connect: outside http://<10.96.0.80|ADDRESS_ONE:30080>/
    reason: not_exposed
    causes: [10.96.0.80 is a cluster IP]
  - fault: The client uses the Service's `port` at a node, instead of its `nodePort`
    observed: ""
    service: {type: NodePort, ports: [{port: 8000, targetPort: 8080, nodePort: 30080}]}
    connect: outside http://ADDRESS_ONE:<8000|30080>/
    reason: not_listening
    causes: [use the Service's nodePort]
  - fault: A node port's Service has no backend
    service: {type: NodePort, selector: {app: <wbe|web>}, ports: [*node-port]}
    connect: outside http://ADDRESS_ONE:30080/
    reason: no_backend
    causes: [change app=wbe to app=web]
    check: {SelectorMatchesNothing: app=wbe}
  - fault: "`externalTrafficPolicy` is `Local`, and the node has no backend"
    service: {type: NodePort, externalTrafficPolicy: <Local|Cluster>, ports: [*node-port]}
    connect: outside http://ADDRESS_ONE:30080/
    reason: no_local_backend
    causes: ["externalTrafficPolicy is Local, and node NODE_ONE has none"]
  - fault: An `ipBlock` allows the client, but the pod sees a node's address
    service: {type: NodePort, externalTrafficPolicy: <Cluster|Local>, ports: [*node-port]}
    policy: {ingress: [{from: [{ipBlock: {cidr: 198.18.0.254/32}}]}]}
    connect: outside http://<ADDRESS_ONE|ADDRESS_TWO>:30080/
    reason: ingress_policy
    causes: [set the Service's externalTrafficPolicy to Local]
  - fault: A load balancer gets no address
    objects:
    - {apiVersion: v1, kind: Service, metadata: {name: NAME, labels: {pool: <none|shop>}}, spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 8080}]}}
    check: {NoLoadBalancerAddress: the load balancer has no address}
  - fault: The client is not in `loadBalancerSourceRanges`
    needs_skep: true
    objects:
    - {apiVersion: v1, kind: Service, metadata: {name: NAME, labels: {pool: shop}}, spec: {type: LoadBalancer, loadBalancerIP: 192.0.2.20, loadBalancerSourceRanges: [<203.0.113.0|198.18.0.0>/24], selector: {app: web}, ports: [{port: 8080}]}}
    connect: outside http://192.0.2.20:8080/
    reason: source
    causes: [the client 198.18.0.254 is in none]

- title: Ingresses
  faults:
  - fault: The Ingress names a class that does not exist
    ingress: {ingressClassName: <nginx|skep>, rules: [&rule {host: shop.test, http: &http {paths: [{path: /, pathType: Prefix, backend: *web}]}}]}
    connect: client http://shop.test/
    reason: http_404
    causes: [Ingresses that are not served]
    check: {IngressClassNotFound: nginx}
  - fault: The backend Service does not exist
    ingress: {rules: [{host: shop.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: <www|web>, port: {number: 80}}}}]}}]}
    connect: client http://shop.test/
    reason: http_500
    check: {ServiceNotFound: www}
  - fault: The backend has the pod's port instead of the Service's
    needs_skep: true
    ingress: {rules: [{host: shop.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: <8080|80>}}}}]}}]}
    connect: client http://shop.test/
    reason: http_500
    check: {FieldRefused: no such TCP port}
  - fault: The path is `Exact`, and the request is for a path below it
    ingress: {rules: [{host: shop.test, http: {paths: [{path: /api, pathType: <Exact|Prefix>, backend: *web}]}}]}
    connect: client http://shop.test/api/cart
    reason: http_404
    causes: [no rule]
  - fault: The TLS Secret is missing
    ingress: {tls: [<{secretName: missing}|>], rules: [*rule]}
    check: {SecretNotFound: missing}
  - fault: A policy does not allow the ingress proxy
    ingress: {rules: [*rule]}
    policy: {ingress: [{from: [<{podSelector: {}}|{ipBlock: {cidr: 198.18.0.0/24}}>]}]}
    connect: client http://shop.test/
    reason: ingress_policy
    causes: [an ipBlock that includes ADDRESS_ONE]
