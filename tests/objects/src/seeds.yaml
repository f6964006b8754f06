# A small valid object of each namespaced kind, which the generator changes. Kinds without one start from their required fields.
#
# When the generator repeats a list item, it counts up the item's addresses, ports, and numbers after an `n`.
# `large`, `tls`, `chain` and `web` name the fixtures of each namespace.
pod: &pod
  terminationGracePeriodSeconds: 1
  containers:
    - name: n0
      image: busybox:1
      command: [sh, -c, "trap exit TERM; sleep 600 & wait"]
      env: [{name: n0, value: first}, {name: n1, value: "$(n0) $(n0)"}]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, emptyDir: {}}]
template: &template
  metadata: {labels: {app: web}}
  spec: *pod
job: &job
  template: {spec: {<<: *pod, restartPolicy: Never}}
claim: &claim
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
devices: &devices
  devices:
    requests: [{name: n0, exactly: {deviceClassName: a, selectors: [{cel: {expression: "true"}}]}}]
backend: &backend {service: {name: web, port: {number: 80}}}
selector: &selector {matchLabels: {app: web}}
term: &term {topologyKey: n0, labelSelector: *selector}
kinds:
  ConfigMap: [{data: {n0: value}}]
  ControllerRevision: [{revision: 1, data: {a: b}}]
  CronJob: [{spec: {schedule: "* * * * *", jobTemplate: {spec: *job}}}]
  CSIStorageCapacity: [{storageClassName: a}]
  DaemonSet: [{spec: {selector: *selector, template: *template}}]
  Deployment: [{spec: {replicas: 1, selector: *selector, template: *template}}]
  Endpoints: [{subsets: [{addresses: [{ip: 198.19.0.1}], ports: [{name: n0, port: 80}]}]}]
  EndpointSlice:
    - metadata: {labels: {kubernetes.io/service-name: web}}
      addressType: IPv4
      endpoints: [{addresses: [198.19.0.1]}]
      ports: [{name: n0, port: 80}]
  Event:
    - {involvedObject: {kind: Pod, name: a, namespace: $NAMESPACE}, reason: a}
    - {eventTime: "2030-01-01T00:00:00.000000Z", reportingController: a, reportingInstance: a, action: a, reason: a, type: Normal,
       regarding: {kind: Pod, name: a, namespace: $NAMESPACE}}
  Gateway:
    - spec:
        gatewayClassName: skep
        listeners: [{name: n0, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: chain}]}}]
  HorizontalPodAutoscaler:
    - {spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, maxReplicas: 2}}
  HTTPRoute:
    - spec:
        parentRefs: [{name: web}]
        hostnames: [n0.test]
        rules: [{matches: [{path: {value: /n0}}], backendRefs: [{name: web, port: 80}]}]
  Ingress:
    - spec:
        ingressClassName: skep
        tls: [{secretName: chain}]
        rules: [{host: n0.test, http: {paths: [{path: /n0, pathType: Prefix, backend: *backend}]}}]
    - {spec: {ingressClassName: skep, defaultBackend: *backend, tls: [{secretName: tls, hosts: [n0.test]}]}}
  Job:
    - {spec: *job}
    - {spec: {<<: *job, completionMode: Indexed, completions: 2, parallelism: 2, activeDeadlineSeconds: 60}}
  Lease: [{spec: {holderIdentity: a}}]
  LimitRange: [{spec: {limits: [{type: Container, defaultRequest: {example.test/n0: "0"}, default: {example.test/n0: "0"}}]}}]
  NetworkPolicy:
    - spec:
        podSelector: *selector
        ingress:
          - from: [{podSelector: *selector}, {ipBlock: {cidr: 198.19.0.0/16, except: [198.19.0.1/32]}}]
            ports: [{port: 80}]
  PersistentVolumeClaim: [{spec: *claim}]
  Pod:
    - {metadata: {labels: {app: web}}, spec: *pod}
    - spec:
        terminationGracePeriodSeconds: 1
        securityContext: {fsGroup: 1000}
        containers:
          # Nests directories in its volume, 1,000 levels for each argument.
          - name: n0
            image: busybox:1
            command:
              - sh
              - -c
              - cd /data && mkdir -p tree && levels=$(yes d | head -n 1000 | tr '\n' /) && set -- $(echo "$@" | cut -c -150) &&
                for _; do mkdir -p top/$levels && mv tree top/$levels && mv top tree; done; trap exit TERM; sleep 600 & wait
              - sh
            args: [n0]
            volumeMounts: [{name: data, mountPath: /data}]
            readinessProbe: {exec: {command: ["true"]}, timeoutSeconds: 1}
            lifecycle: {preStop: {exec: {command: ["true"]}}}
        volumes: [{name: data, emptyDir: {sizeLimit: 1Gi}}]
    - spec:
        terminationGracePeriodSeconds: 1
        containers:
          - name: n0
            image: busybox:1
            command: ["true"]
            envFrom: [{prefix: n0, configMapRef: {name: large}}]
            volumeMounts: [{name: data, mountPath: /data}]
        volumes: [{name: data, configMap: {name: large, items: [{key: key, path: n0}]}}]
    - metadata: {labels: {app: web}}
      spec:
        <<: *pod
        affinity:
          podAffinity:
            requiredDuringSchedulingIgnoredDuringExecution: [{<<: *term, topologyKey: kubernetes.io/hostname}]
        topologySpreadConstraints: [{<<: *term, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}]
        tolerations: [{key: n0, operator: Exists, effect: NoExecute, tolerationSeconds: 1}]
  PodDisruptionBudget: [{spec: {selector: *selector, maxUnavailable: 1}}]
  PodTemplate: [{template: *template}]
  ReferenceGrant: [{spec: {from: [{group: "", kind: Service, namespace: a}], to: [{group: "", kind: Service}]}}]
  ReplicaSet: [{spec: {replicas: 1, selector: *selector, template: *template}}]
  ReplicationController: [{spec: {replicas: 1, selector: {app: web}, template: *template}}]
  ResourceClaim: [{spec: *devices}]
  ResourceClaimTemplate: [{spec: {spec: *devices}}]
  ResourceQuota: [{spec: {hard: {count/n0.example.test: "1"}}}]
  Role: [{rules: [{apiGroups: [""], resources: [pods], verbs: [get], resourceNames: [n0]}]}]
  RoleBinding:
    - {roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}, subjects: [{kind: User, name: n0}]}
  Secret: [{data: {n0: dmFsdWU=}}]
  Service:
    - {spec: {selector: {app: web}, ports: [{name: n0, port: 80}], externalIPs: [198.19.0.1]}}
    - {spec: {type: LoadBalancer, ports: [{name: n0, port: 80}], loadBalancerSourceRanges: [198.19.0.1/32]}}
    - {spec: {clusterIP: None, selector: {app: web}}}
  ServiceAccount: [{secrets: [{name: n0}]}]
  StatefulSet:
    - spec:
        replicas: 1
        podManagementPolicy: Parallel
        selector: *selector
        template: *template
        volumeClaimTemplates: [{metadata: {name: n0}, spec: *claim}]
  ValidatingAdmissionPolicy:
    - spec:
        matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}
        validations: [{expression: "true"}]
