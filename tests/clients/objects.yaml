# An object of each kind, which the typed clients create, read, replace, patch and delete. NAME is the namespace's name.
{apiVersion: v1, kind: ConfigMap, metadata: {name: NAME}, data: {a: b}, binaryData: {c: "aG\nk=\n"}}
---
{apiVersion: v1, kind: Secret, metadata: {name: NAME}, data: {a: "aGk=\n"}, stringData: {b: c}}
---
{apiVersion: v1, kind: Service, metadata: {name: NAME}, spec: {ports: [{port: 80, targetPort: http}]}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: NAME}, subsets: [{addresses: [{ip: 192.0.2.9}], ports: [{port: 80}]}]}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: NAME}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: NAME}, spec: {hard: {count/roles.rbac.authorization.k8s.io: "9"}}}
---
{apiVersion: v1, kind: LimitRange, metadata: {name: NAME}, spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 1Ti}}]}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: NAME-other}}
---
{apiVersion: v1, kind: Pod, metadata: {name: NAME}, spec: {schedulerName: none, containers: [{name: c, image: "busybox:1"}]}}
---
{apiVersion: v1, kind: PodTemplate, metadata: {name: NAME}, template: {spec: {containers: [{name: c, image: "busybox:1"}]}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: NAME}
spec: {storageClassName: NAME, capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: NAME}
spec: {storageClassName: none, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: NAME}
spec: {replicas: 0, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: "busybox:1"}]}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: NAME}
spec: {replicas: 0, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: "busybox:1"}]}}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: NAME}
spec: {replicas: 0, selector: {matchLabels: {a: c}}, template: {metadata: {labels: {a: c}}, spec: {containers: [{name: c, image: "busybox:1"}]}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: NAME}
spec: {replicas: 0, serviceName: a, selector: {matchLabels: {a: d}}, template: {metadata: {labels: {a: d}}, spec: {containers: [{name: c, image: "busybox:1"}]}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: NAME}
spec: {selector: {matchLabels: {a: e}}, template: {metadata: {labels: {a: e}}, spec: {nodeSelector: {a: e}, containers: [{name: c, image: "busybox:1"}]}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: NAME}
spec: {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: c, image: "busybox:1"}]}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: NAME}
spec: {suspend: true, schedule: "@daily", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: "busybox:1"}]}}}}}
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {name: NAME}
spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: none}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: NAME-2}
spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: none}}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: NAME}, spec: {minAvailable: 50%, selector: {matchLabels: {a: b}}}}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: NAME}, spec: {holderIdentity: a, renewTime: "2026-01-02T03:04:05.000006Z"}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: NAME}, addressType: IPv4, endpoints: [{addresses: [192.0.2.9]}]}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: NAME}, spec: {ingressClassName: none, defaultBackend: {service: {name: a, port: {number: 80}}}}}
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: NAME}, spec: {controller: example.com/none}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: NAME}, spec: {podSelector: {matchLabels: {a: b}}}}
---
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: NAME}, handler: none}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: NAME}, rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: NAME}, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: NAME}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: NAME}}
---
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: NAME}, value: 0}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: NAME}, provisioner: example.com/none}
---
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: NAME}, spec: {}}
---
{apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: NAME}, spec: {drivers: [{name: none.example.com, nodeID: a}]}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: NAME}
spec: {attacher: none.example.com, nodeName: none, source: {persistentVolumeName: none}}
---
{apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: NAME}, driverName: none.example.com, parameters: {a: b}}
---
{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: NAME}, spec: {}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: NAME}, spec: {devices: {requests: [{name: a, exactly: {deviceClassName: NAME}}]}}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, metadata: {name: NAME}, spec: {spec: {}}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: NAME}
webhooks: [{name: none.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: "https://example.com", caBundle: aGk=}}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: bees.NAME.example.com}
spec:
  group: NAME.example.com
  scope: Namespaced
  names: {plural: bees, kind: Bee}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
