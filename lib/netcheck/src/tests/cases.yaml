cluster:
- {kind: Namespace, metadata: {name: shop, labels: {kubernetes.io/metadata.name: shop, team: sales}}}
- {kind: Namespace, metadata: {name: kube-system, labels: {kubernetes.io/metadata.name: kube-system}}}
- {kind: Node, metadata: {name: worker, labels: {role: edge}}}
- {kind: Secret, metadata: {namespace: shop, name: tls}}
- {kind: IngressClass, metadata: {name: skep}, spec: {controller: skep.io/gateway-controller}}
- {kind: IngressClass, metadata: {name: other}, spec: {controller: example.com/other}}
- {kind: Service, metadata: {namespace: kube-system, name: kube-dns}, spec: {clusterIP: 10.96.0.10, ports: [{port: 53}]}}

# Every case has the first three, unless it sets them to null.
base:
  Service:
    metadata: &meta {namespace: shop, name: NAME, labels: {app: NAME, tier: web}}
    spec: {selector: {app: NAME, tier: web}, ports: [{port: 80, targetPort: 8080}]}
  Pod:
    metadata: *meta
    spec:
      nodeName: worker
      containers: [{name: main, ports: [{name: http, containerPort: 8080}], readinessProbe: {httpGet: {path: /ok, port: 8081}}}]
    status: {podIPs: [{ip: 10.42.0.2}], conditions: [{type: Ready, status: "True"}]}
  EndpointSlice: {metadata: {namespace: shop, labels: {kubernetes.io/service-name: NAME}}, addressType: IPv4, endpoints: [{addresses: [10.42.0.2]}], ports: [{port: 8080}]}
  Deployment: {metadata: *meta, spec: {replicas: 1, template: {metadata: *meta}}}
  StatefulSet: {metadata: *meta, spec: {replicas: 0, template: {metadata: *meta}}}
  CronJob: {metadata: *meta, spec: {jobTemplate: {spec: {template: {metadata: *meta}}}}}
  Ingress:
    metadata: *meta
    spec:
      ingressClassName: skep
      rules: [{host: NAME.test, http: &http {paths: [{path: /, pathType: Prefix, backend: {service: {name: NAME, port: {number: 80}}}}]}}]
  NetworkPolicy: {metadata: *meta, spec: {podSelector: &own {matchLabels: {app: NAME}}, policyTypes: [Ingress]}}
  ClusterNetworkPolicy: {metadata: {name: NAME}, spec: {tier: Admin, priority: 1, subject: {pods: {namespaceSelector: {}, podSelector: *own}}}}
  NodeNetworkPolicy: {metadata: {name: NAME}, spec: {tier: Admin, priority: 1, subject: {nodes: {matchLabels: {role: edge}}}}}
  MutatingWebhookConfiguration: {metadata: {name: NAME}, webhooks: [{clientConfig: {url: "https://example.com"}}, &hook {clientConfig: &called {service: {namespace: shop, name: NAME}}}]}
  APIService: {metadata: {name: NAME}, spec: *called}
  CustomResourceDefinition: {metadata: {name: NAME}, spec: {conversion: {webhook: *hook}}}
  TCPRoute: {metadata: *meta, spec: {rules: [{backendRefs: [{name: NAME, port: 80}]}]}}

healthy:
  webhook: {MutatingWebhookConfiguration: {}, TCPRoute: {}}
  public: {Service: {spec: {type: LoadBalancer, externalIPs: [192.0.2.1], clusterIPs: [10.96.0.7]}}, Ingress: {spec: {tls: [{secretName: tls}]}}}
  canary:
    Ingress: {metadata: {annotations: {nginx.ingress.kubernetes.io/canary: "true"}}, spec: {rules: [{host: public.test, http: *http}]}}
  foreign: {Ingress: {metadata: &snippet {annotations: {nginx.ingress.kubernetes.io/server-snippet: "deny all;"}}, spec: {ingressClassName: other}}}
  idle: {Pod: null, EndpointSlice: {endpoints: null, ports: null}, Deployment: {spec: {replicas: 0}}, Ingress: {}, NetworkPolicy: {}}
  idle-member: {Pod: null, StatefulSet: {}, Service: {spec: {selector: {statefulset.kubernetes.io/pod-name: NAME-0}}}}
  asleep:
    Pod: null
    Deployment: &sleeper
      spec: {replicas: 0, template: {spec: &probed {containers: [{name: main, ports: [{name: http, containerPort: 8080}], readinessProbe: {}}]}}}
    Service: &asleep
      metadata: &sleeps {annotations: &idle {service.skep.io/idle-seconds: "60", service.skep.io/scale-target: deployment/NAME}}
      status: &slept {conditions: [{type: Asleep, status: "True", reason: Asleep, message: deployments.apps/NAME, lastTransitionTime: "2026-01-01T11:00:00Z"}]}
  awake:
    Pod: &owned {metadata: {labels: {pod-template-hash: x7}, ownerReferences: [{name: NAME-x7, controller: true}]}}
    Deployment: *sleeper
    Service: &awake
      metadata: {annotations: {<<: *idle, service.skep.io/ignored-ports: "9090", service.skep.io/ignored-sources: 0.0.0.0/1}}
      status: {conditions: [{type: Asleep, status: "False", reason: Awake, message: deployments.apps/NAME, lastTransitionTime: "2026-01-01T11:00:00Z"}]}
  media:
    Service: &media {metadata: {annotations: {service.skep.io/port-ranges: 80=9000-9999}}}
    NetworkPolicy: {spec: {ingress: [{ports: [{port: 8080}, {port: 9000, endPort: 9999}]}]}}
  relay:
    Service:
      metadata: &relay {annotations: {service.skep.io/port-ranges: 80=9000-9999}}
      spec: {type: LoadBalancer, externalTrafficPolicy: Local, ports: &udp [{port: 80, targetPort: 8080, protocol: UDP}]}
      status: &allocated {loadBalancer: {ingress: [{ip: 192.0.2.7}]}}
    Pod: &udp-pod {spec: {containers: [{name: main, ports: [{containerPort: 8080, protocol: UDP}]}]}}
    EndpointSlice: &udp-slice {ports: [{port: 8080, protocol: UDP}]}
  ranged:
    Service:
      spec: {type: LoadBalancer, loadBalancerSourceRanges: [198.51.100.0/24, "2001:db8:1::/48"]}
      status: &dual {loadBalancer: {ingress: [{ip: 192.0.2.8}, {ip: "2001:db8::8"}]}}
  backed: {Service: {metadata: &backed {annotations: {service.skep.io/backup: public}}}}
  linked:
    Pod: null
    Service: {metadata: {annotations: {service.skep.io/clusters: "local=0,old=1"}}}
    EndpointSlice: &imported
      metadata:
        labels:
          kubernetes.io/service-name: NAME-clusterset
          endpointslice.kubernetes.io/managed-by: multicluster-controller.skep.io
          multicluster.kubernetes.io/source-cluster: old
          network.skep.io/remote: "true"
  nightly: {Pod: null, CronJob: {}, NetworkPolicy: {}}
  recreating: {Pod: {metadata: {deletionTimestamp: &recent "2026-01-01T11:59:55Z"}}, Deployment: {}}
  starting: {Pod: {status: {conditions: [], containerStatuses: [{name: main, state: {running: {startedAt: *recent}}}]}}}
  one-of-two: {Service: null, Pod: {metadata: {labels: {app: public}}, status: {conditions: []}}}
  peers: {Service: {spec: {clusterIP: None, publishNotReadyAddresses: true, ports: [{port: 1}]}}, Pod: {status: {conditions: []}}}
  alias: {Service: {spec: {type: ExternalName, externalName: public.shop.svc.cluster.local}}, Pod: null}
  manual: {Service: {spec: {selector: null}}, Pod: null}
  undeclared: {Pod: {spec: {containers: [{name: main}, {name: sidecar, ports: [{containerPort: 9090}]}]}}}
  probed: {Service: {spec: {ports: [{port: 8081}]}}}
  default-deny: {NetworkPolicy: {spec: {policyTypes: [Ingress, Egress]}}}
  restricted:
    NetworkPolicy:
      spec:
        policyTypes: [Ingress, Egress]
        ingress: [{ports: [{port: http}, {port: 80}], from: [{podSelector: *own}, {podSelector: {matchLabels: {client: "true"}}}]}]
        egress:
        - to: [&dns {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}, podSelector: {matchLabels: {k8s-app: kube-dns}}}]
          ports: [{port: dns, protocol: UDP}]
  dns-by-admin:
    NetworkPolicy: &without-dns {spec: {policyTypes: [Egress], egress: [{to: [{podSelector: *own}]}]}}
    ClusterNetworkPolicy: {spec: {egress: [{action: Accept, to: [{pods: *dns}]}, {action: Deny, to: [{namespaces: {}}]}]}}
  firewall: {NodeNetworkPolicy: {spec: {ingress: [{action: Accept, from: [{nodes: {}}]}, {action: Deny, from: [{networks: [0.0.0.0/0]}]}]}}}

mistakes:
  wrong-target: {Service: *asleep, StatefulSet: {}, expect: {Error Service ScaleTargetMismatch: deployments.apps/wrong-target}}
  sleep-invalid:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: {annotations: {<<: *idle, service.skep.io/wake-timeout-seconds: "600"}}, status: *slept}
    expect: {Error Service InvalidScaleToZero: from 1 to 120}
  sleep-inactive:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: *sleeps}
    expect: {Warning Service ScaleToZeroInactive: no condition Asleep}
  sleep-stranger:
    Pod: {}
    Deployment: *sleeper
    Service: *awake
    expect: {Warning Service ScaleTargetMismatch: also selects pod sleep-stranger}
  sleep-shared:
    Pod: null
    Deployment: *sleeper
    CronJob: {}
    Service: *asleep
    expect: {Warning Service ScaleTargetMismatch: while CronJob sleep-shared has pods}
  sleep-partial:
    Pod: {metadata: {ownerReferences: [{name: NAME, controller: true}]}}
    StatefulSet: *sleeper
    Service: {metadata: {annotations: {service.skep.io/idle-seconds: "60", service.skep.io/scale-target: statefulset/NAME}}, spec: {selector: {statefulset.kubernetes.io/pod-name: NAME-0}}, status: {conditions: [{type: Asleep, status: "False", reason: Awake, message: statefulsets.apps/NAME, lastTransitionTime: "2026-01-01T11:00:00Z"}]}}
    expect: {Warning Service ScaleTargetMismatch: no Service that names it selects pod}
  sleep-backup:
    Pod: null
    Deployment: *sleeper
    Service: *asleep
    expect: {Warning Service ServiceIsBackup: backup of Service sleep-primary}
  sleep-primary: {Service: {metadata: {annotations: {service.skep.io/backup: sleep-backup}}}, expect: {}}
  sleep-unprobed:
    Pod: null
    Deployment: {spec: {replicas: 0, template: {spec: {containers: [{name: main}]}}}}
    Service: *asleep
    expect: {Warning Service ReadinessUnknown: container main of Deployment}
  sleep-unready:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: *sleeps, spec: {publishNotReadyAddresses: true}, status: *slept}
    expect: {Warning Service ReadinessUnknown: remove publishNotReadyAddresses}
  sleep-late:
    Pod: null
    Deployment: {spec: {replicas: 0, template: {spec: {containers: [{name: main, startupProbe: {initialDelaySeconds: 90}}]}}}}
    Service: *asleep
    expect: {Warning Service WakeTimeoutTooShort: begins after 90s}
  sleep-twin:
    Pod: null
    Deployment: *sleeper
    Service: *asleep
    expect: {Warning Service ServiceCannotWake: Service sleep-plain keeps}
  sleep-plain: {Pod: null, Service: {spec: {selector: {app: sleep-twin}}}, expect: {}}
  sleep-set:
    Pod: null
    StatefulSet: {spec: {serviceName: sleep-peers, template: {spec: *probed}}}
    Service: {metadata: {annotations: {service.skep.io/idle-seconds: "60", service.skep.io/scale-target: statefulset/NAME}}, status: {conditions: [{type: Asleep, status: "True", reason: Asleep, message: statefulsets.apps/NAME, lastTransitionTime: "2026-01-01T11:00:00Z"}]}}
    expect: {Note Service ServiceCannotWake: headless Service sleep-peers}
  sleep-peers: {Pod: null, Service: {spec: {clusterIP: None, selector: {app: sleep-set}}}, expect: {}}
  sleep-mesh:
    Pod: null
    Deployment: {spec: {replicas: 0, template: {metadata: {labels: {sidecar.istio.io/inject: "true"}}, spec: *probed}}}
    Service: *asleep
    expect: {Warning Service MeshCannotWake: sidecars}
  sleep-webhook: {Pod: null, Deployment: *sleeper, Service: *asleep, MutatingWebhookConfiguration: {}, expect: {Warning Service CallerCannotWake: MutatingWebhookConfiguration}}
  sleep-api: {Pod: null, Deployment: *sleeper, Service: *asleep, APIService: {}, expect: {Warning Service CallerCannotWake: APIService sleep-api}}
  sleep-converter: {Pod: null, Deployment: *sleeper, Service: *asleep, CustomResourceDefinition: {}, expect: {Warning Service CallerCannotWake: CustomResourceDefinition}}
  sleep-route: {Pod: null, Deployment: *sleeper, Service: *asleep, TCPRoute: {}, expect: {Warning Service CallerCannotWake: TCPRoute sleep-route}}
  sleep-ports:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: {annotations: {<<: *idle, service.skep.io/ignored-ports: 8000-8999}}, spec: {ports: [{port: 80, targetPort: http}]}, status: *slept}
    expect: {Error Service AllTrafficIgnored: every target port}
  sleep-sources:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: {annotations: {<<: *idle, service.skep.io/ignored-sources: "0.0.0.0/1,128.0.0.0/1"}}, status: *slept}
    expect: {Error Service AllTrafficIgnored: every client}
  sleep-snat:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: {annotations: {<<: *idle, service.skep.io/ignored-sources: 192.0.2.1}}, spec: {type: NodePort}, status: *slept}
    expect: {Warning Service IgnoredSourcesHidden: dsr}
  sleep-answer:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: {annotations: {<<: *idle, service.skep.io/empty-connections: answer}}, status: *slept}
    expect: {Warning Service EmptyConnectionsNotAnswered: no effect}
  sleep-named:
    Pod: null
    Deployment: *sleeper
    Service: {metadata: *sleeps, spec: {ports: [{port: 80, targetPort: web}]}, status: *slept}
    expect: {Error Service NamedPortNotFound: Deployment sleep-named}
  typo:
    Service: {spec: {selector: {app: tpyo}}}
    EndpointSlice: null
    Ingress: {}
    expect: {Error Service SelectorMatchesNothing: "pod typo, has app=typo: change app=tpyo to app=typo", Error Ingress NoEndpoints: Service typo}
  key:
    Service: {spec: {selector: {app: null, ap: NAME}}}
    expect: {Error Service SelectorMatchesNothing: change ap=key to app=key}
  extra:
    Service: {spec: {selector: {version: v2}}}
    expect: {Error Service SelectorMatchesNothing: "pod extra, has no label version"}
  quota:
    Pod: null
    Deployment: {status: {conditions: [{type: ReplicaFailure, message: exceeded quota}]}}
    expect: {Error Service NoPods: exceeded quota}
  evicted: {Pod: {status: {phase: Failed}}, expect: {Error Service NoPods: have finished}}
  probe:
    Pod: {status: {conditions: [], containerStatuses: [{name: main, state: {running: {startedAt: "2026-01-01T11:59:00Z"}}}]}}
    expect: {Error Service ProbeFails: "in probe, container main fails its readiness probe (GET /ok on port 8081)"}
  image:
    Pod: {status: {conditions: [], containerStatuses: [{name: main, state: {waiting: {reason: ImagePullBackOff}}}]}}
    expect: {Error Service ContainerFails: ImagePullBackOff}
  pending:
    Pod: {spec: {nodeName: null}, status: {conditions: [{type: PodScheduled, message: Insufficient cpu}]}}
    expect: {Error Service PodsNotScheduled: Insufficient cpu}
  gate: {Pod: {status: {conditions: [{type: Ready, message: readiness gate}]}}, expect: {Error Service PodsNotReady: readiness gate}}
  named: {Service: {spec: {ports: [{port: 80, targetPort: web}]}}, expect: {Error Service NamedPortNotFound: 8080/TCP (http)}}
  target: {Service: {spec: {ports: [{port: 80}]}}, expect: {Warning Service TargetPortNotDeclared: set targetPort to 8080}}
  udp: {Service: {spec: {ports: [{port: 8080, protocol: UDP}]}}, expect: {Warning Service ProtocolMismatch: set protocol to TCP}}
  family: {Service: {spec: {ipFamilies: [IPv6]}}, expect: {Error Service IPFamilyMismatch: IPv6}}
  linked-typo:
    Pod: null
    Service: {metadata: {annotations: {service.skep.io/clusters: "olf=1"}}}
    EndpointSlice: *imported
    expect: {Warning Service LinkedClusterUnused: imported from olf}
  linked-port:
    Pod: null
    Service: {metadata: {annotations: {service.skep.io/clusters: all}}, spec: {ports: [{name: web, port: 80}]}}
    EndpointSlice: *imported
    expect: {Warning Service LinkedClusterUnused: no linked cluster has the port}
  linked-nothing:
    Service: {metadata: {annotations: {service.skep.io/clusters: backup}}}
    expect: {Warning Service LinkedClusterUnused: export linked-nothing there}
  linked-policy:
    Pod: null
    Service: {metadata: {annotations: {service.skep.io/clusters: all}}, spec: {internalTrafficPolicy: Local}}
    EndpointSlice: *imported
    expect: {Warning Service LinkedClusterUnused: internalTrafficPolicy}
  web-clusterset:
    Pod: null
    EndpointSlice: null
    Service: {metadata: {labels: {multicluster.kubernetes.io/service-name: web}}, spec: {selector: null}}
    expect: {Error Service NoEndpoints: no cluster that exports web}
  backup-name:
    Service: {metadata: {annotations: {service.skep.io/backup: absent}}}
    expect: {Warning Service BackupUnusable: create it}
  backup-port:
    Service: {metadata: *backed, spec: {ports: [{name: web, port: 80, targetPort: 8080}]}}
    expect: {Warning Service BackupUnusable: has no port}
  stale: {EndpointSlice: null, expect: {Error Service NoEndpoints: pod stale is ready}}
  empty: {Service: {spec: {selector: null}}, EndpointSlice: null, expect: {Error Service NoEndpoints: no selector}}
  slice: {Service: {spec: {selector: null}}, EndpointSlice: {ports: [{name: sql, port: 5432}]}, expect: {Error Service EndpointPortMismatch: sql}}
  numberless: {Service: {spec: {selector: null}}, EndpointSlice: {ports: [{}]}, expect: {Error Service EndpointPortMismatch: has the port}}
  balancer: {Service: {spec: {type: LoadBalancer}}, expect: {Error Service NoLoadBalancerAddress: LoadBalancerIPPool}}
  half-open:
    Service:
      spec: {type: LoadBalancer, loadBalancerSourceRanges: [198.51.100.0/24]}
      status: *dual
    expect: {Warning Service AddressNotRestricted: "can reach 2001:db8::8"}
  overlap:
    Service:
      spec: {type: LoadBalancer}
      status: {conditions: [{type: Allocated, status: "False", reason: Failed, message: port range, lastTransitionTime: "2020-01-01T00:00:00Z"}]}
    expect: {Error Service NoLoadBalancerAddress: ports that overlap}
  taken: {Service: {spec: {externalIPs: [192.0.2.1]}}, expect: {Error Service AddressConflict: shop/public}}
  address: {Service: {spec: {type: ExternalName, externalName: 192.0.2.9}}, expect: {Error Service InvalidExternalName: 192.0.2.9}}
  dangling: {Service: {spec: {type: ExternalName, externalName: gone.shop.svc.cluster.local}}, expect: {Error Service ServiceNotFound: shop/gone}}
  backend: {Service: null, Ingress: {}, expect: {Error Ingress ServiceNotFound: Service backend}}
  backend-port: {Service: {spec: {ports: [{port: 8080}]}}, Ingress: {}, expect: {Error Ingress FieldRefused: no such TCP port}}
  class: {Ingress: {spec: {ingressClassName: nginx}}, expect: {Error Ingress IngressClassNotFound: "(skep, other)"}}
  secret: {Ingress: {spec: {tls: [{secretName: tsl}]}}, expect: {Error Ingress SecretNotFound: tsl}}
  snippet: {Ingress: {metadata: *snippet}, expect: {Error Ingress FieldRefused: server-snippet}}
  path: {Ingress: {spec: {rules: [{host: public.test, http: *http}]}}, expect: {Error Ingress PathConflict: shop/public}}
  subject:
    NetworkPolicy: {spec: {podSelector: {matchLabels: {app: subjct}}}}
    expect: {Error NetworkPolicy SelectorMatchesNothing: to app=subject}
  peer:
    NetworkPolicy: {spec: {ingress: [{from: [{namespaceSelector: {matchLabels: {name: shop}}}]}]}}
    expect: {Warning NetworkPolicy PeerMatchesNothing: has kubernetes.io/metadata.name=shop}
  peer-elsewhere:
    NetworkPolicy: {spec: {ingress: [{from: [{podSelector: {matchLabels: {k8s-app: kube-dns}}}]}]}}
    expect: {Warning NetworkPolicy PeerMatchesNothing: add a namespaceSelector for kubernetes.io/metadata.name=kube-system}
  pods-elsewhere:
    Pod: {metadata: {namespace: other}}
    EndpointSlice: null
    expect: {Error Service SelectorMatchesNothing: create the Service in namespace other}
  types: {NetworkPolicy: {spec: {egress: [{}]}}, expect: {Error NetworkPolicy RulesIgnored: add Egress}}
  range-policy:
    Service: *media
    NetworkPolicy: {spec: {ingress: [{ports: [{port: 8080}, {port: 9000}]}]}}
    expect: {Warning Service BlockedByPolicy: endPort 9999}
  range-snat:
    Service: {metadata: *relay, spec: {type: LoadBalancer, ports: *udp}, status: *allocated}
    Pod: *udp-pod
    EndpointSlice: *udp-slice
    expect: {Warning Service BackendCannotSendFirst: externalTrafficPolicy to Local}
  range-name:
    Service: {metadata: {annotations: {service.skep.io/port-ranges: rtp=all}}}
    expect: {Error Service InvalidPortRanges: a port in spec.ports}
  service-port:
    NetworkPolicy: {spec: {ingress: [{ports: [{port: 80}]}]}}
    expect: {Error NetworkPolicy ServicePortInPolicy: to 8080, Warning Service BlockedByPolicy: 8080/TCP}
  policy-port:
    NetworkPolicy: {spec: {ingress: [{ports: [{port: http}, {port: metrics}]}]}}
    expect: {Error NetworkPolicy NamedPortNotFound: named metrics}
  dns: {NetworkPolicy: *without-dns, expect: {Warning NetworkPolicy DNSBlocked: pod dns}}
  virtual:
    NetworkPolicy: {spec: {policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 10.96.0.7/32}}]}]}}
    expect: {Warning NetworkPolicy ClusterIPInPolicy: shop/public}
  host: {Pod: {spec: {hostNetwork: true}}, NetworkPolicy: {}, expect: {Warning NetworkPolicy HostNetwork: pod host}}
  audit: {NetworkPolicy: {metadata: {annotations: {network.skep.io/audit: "yes"}}}, expect: {Error NetworkPolicy InvalidField: true or false}}
  order:
    ClusterNetworkPolicy:
      spec: {ingress: [{action: Deny, from: [{namespaces: {}}]}, {action: Accept, from: [{namespaces: {matchLabels: {team: sales}}}]}]}
    expect: {Error ClusterNetworkPolicy RuleShadowed: "spec.ingress[1] is never reached"}
  domain:
    ClusterNetworkPolicy: {spec: {egress: [{action: Accept, to: [{domainNames: [example.com]}]}, {action: Deny, to: [{networks: [0.0.0.0/0]}]}]}}
    expect: {Warning ClusterNetworkPolicy DNSBlocked: pod domain}
  nodes:
    NodeNetworkPolicy: {spec: {subject: {nodes: {matchLabels: {role: egde}}}}}
    expect: {Error NodeNetworkPolicy SelectorMatchesNothing: to role=edge}
