# Ordinary objects that use Skep's own features. The fuzzer starts from them and from seeds.yaml, and the search for costly objects
# only from them. They are not in seeds.yaml because the comparison with kube-apiserver depends on that file.
#
# A list grows by copies of its last item, as in seeds.yaml. Requests go to the first host, unless that has a number to count up.
backend: &backend {service: {name: web, port: {number: 80}}}
root: &root {path: /, pathType: Prefix, backend: *backend}
web: &web {name: web, port: 80}
pods: &pods {matchLabels: {app: web}}
others: &others {matchExpressions: [{key: n0, operator: NotIn, values: [n0]}]}
regex: &regex "/[0-9]+/n0"
rule: &rule {action: Accept, protocols: [{tcp: {destinationPort: {number: 80}}}]}
examples:
  ingress-hosts:
    kind: Ingress
    spec:
      tls: [{secretName: tls, hosts: [n0.$NAME.test]}]
      rules: [{host: n0.$NAME.test, http: {paths: [{<<: *root, path: /n0}]}}]
  ingress-regex:
    kind: Ingress
    metadata: {annotations: {nginx.ingress.kubernetes.io/use-regex: "true"}}
    spec:
      rules: [{host: $NAME.test, http: {paths: [*root, {path: *regex, pathType: ImplementationSpecific, backend: *backend}]}}]
  ingress-canary:
    kind: Ingress
    metadata:
      annotations:
        nginx.ingress.kubernetes.io/canary: "true"
        nginx.ingress.kubernetes.io/canary-by-header: x-text
        nginx.ingress.kubernetes.io/canary-by-header-pattern: *regex
    spec: {rules: [{host: $NAMESPACE.test, http: {paths: [*root]}}]}
  ingress-access:
    kind: Ingress
    metadata:
      annotations:
        nginx.ingress.kubernetes.io/auth-type: basic
        nginx.ingress.kubernetes.io/auth-secret: users
        nginx.ingress.kubernetes.io/denylist-source-range: 198.19.0.1/32
    spec: {rules: [{host: $NAME.test, http: {paths: [*root]}}]}
  http-route:
    kind: HTTPRoute
    spec:
      parentRefs: [{name: web}]
      hostnames: [$NAME.test, n0.$NAME.test]
      rules:
        - backendRefs: [*web]
          filters:
            - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: b}]}}
            - {type: RequestMirror, requestMirror: {backendRef: *web}}
        - {matches: [{headers: [{type: RegularExpression, name: x-text, value: *regex}]}], backendRefs: [*web]}
  grpc-route:
    kind: GRPCRoute
    spec:
      parentRefs: [{name: web}]
      hostnames: [n0.$NAME.test]
      rules: [{matches: [{method: {type: RegularExpression, service: "shop[0-9]n0"}}], backendRefs: [*web]}]
  tls-route:
    kind: TLSRoute
    spec: {parentRefs: [{name: streams}], hostnames: [n0.$NAME.test], rules: [{backendRefs: [*web]}]}
  tcp-route: {kind: TCPRoute, spec: {parentRefs: [{name: streams}], rules: [{backendRefs: [*web]}]}}
  udp-route: {kind: UDPRoute, spec: {parentRefs: [{name: streams}], rules: [{backendRefs: [*web]}]}}
  gateway:
    kind: Gateway
    spec:
      gatewayClassName: skep
      listeners: [{name: n0, port: 2000, protocol: HTTPS, tls: {certificateRefs: [{name: chain}]}}]
  listener-set:
    kind: ListenerSet
    spec: {parentRef: {name: streams}, listeners: [{name: n0, port: 2000, protocol: HTTP, hostname: n0.test}]}
  backend-tls:
    kind: BackendTLSPolicy
    spec:
      targetRefs: [{group: "", kind: Service, name: n0}]
      validation: {hostname: n0.test, wellKnownCACertificates: System}
  service:
    kind: Service
    metadata: {annotations: {service.skep.io/lb-algorithm: maglev}}
    spec: {selector: {app: web}, ports: [{name: n0, port: 80}]}
  load-balancer:
    kind: Service
    spec: {type: LoadBalancer, selector: {app: web}, ports: [{name: n0, port: 80}], loadBalancerSourceRanges: [198.19.0.1/32]}
  policy-blocks:
    kind: NetworkPolicy
    spec:
      podSelector: *pods
      ingress: [{from: [{ipBlock: {cidr: 198.19.0.1/32}}], ports: [{port: 8000, endPort: 8100}]}]
      egress: [{to: [{ipBlock: {cidr: "2001:db8::/32", except: ["2001:db8::1/128"]}}], ports: [{port: 80}]}]
  policy-pods:
    kind: NetworkPolicy
    spec: {podSelector: *pods, ingress: [{from: [{namespaceSelector: {}, podSelector: *others}], ports: [{port: 80}]}]}
  cluster-policy:
    kind: ClusterNetworkPolicy
    spec:
      tier: Admin
      priority: 1
      subject: {namespaces: *others}
      ingress: [{<<: *rule, from: [{pods: {namespaceSelector: *others, podSelector: *pods}}]}]
      egress: [{<<: *rule, to: [{nodes: *others}, {domainNames: ["*.n0.test"]}, {networks: [198.19.0.1/32]}]}]
  node-policy:
    kind: NodeNetworkPolicy
    spec:
      tier: Baseline
      priority: 1
      subject: {nodes: *others}
      ingress: [{<<: *rule, from: [{namespaces: *others}, {networks: ["2001:db8::1/128"]}]}]
  device-claim:
    kind: ResourceClaim
    spec: {devices: {requests: [{name: n0, exactly: {deviceClassName: a, selectors: [{cel: {expression: "device.driver == 'n0'"}}]}}]}}
  # The pod stays pending, since no node has its topology key.
  pending-pod:
    kind: Pod
    metadata: {labels: {n0: a}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: n0, image: "busybox:1"}]
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: n0, namespaceSelector: {}, labelSelector: *others}]
