# The objects of `./x compare node layout`. NAMESPACE keeps the two sides' PersistentVolumes apart. Skep's own CSI driver serves both nodes.
- {apiVersion: v1, kind: ConfigMap, metadata: {name: layout}, data: {a: one}}
- {apiVersion: v1, kind: Secret, metadata: {name: layout}, stringData: {a: hidden}}

- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: NAMESPACE-local}
  spec:
    storageClassName: NAMESPACE
    capacity: {storage: 1Mi}
    accessModes: [ReadWriteOnce]
    local: {path: OUT_DIR/local}
    nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: NAMESPACE-host}
  spec: {storageClassName: NAMESPACE, capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: OUT_DIR/local}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: local}
  spec: {storageClassName: NAMESPACE, volumeName: NAMESPACE-local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: host}
  spec: {storageClassName: NAMESPACE, volumeName: NAMESPACE-host, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: csi, annotations: {volume.kubernetes.io/selected-node: DRIVER_NODE}}
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: block, annotations: {volume.kubernetes.io/selected-node: DRIVER_NODE}}
  spec: {volumeMode: Block, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}

- apiVersion: v1
  kind: Pod
  metadata: {name: best-effort}
  spec:
    nodeName: NODE_NAME
    terminationGracePeriodSeconds: 1
    volumes:
    - {name: disk, emptyDir: {}}
    - {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
    - {name: map, configMap: {name: layout}}
    - {name: secret, secret: {secretName: layout}}
    - {name: downward, downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
    - {name: host, hostPath: {path: OUT_DIR}}
    initContainers: [{name: init, image: "busybox:1", command: ["true"]}]
    containers:
    - name: main
      image: busybox:1
      command: [sleep, "100000"]
      volumeMounts:
      - {name: disk, mountPath: /v/disk}
      - {name: memory, mountPath: /v/memory}
      - {name: map, mountPath: /v/map}
      - {name: secret, mountPath: /v/secret}
      - {name: downward, mountPath: /v/downward}
      - {name: host, mountPath: /v/host}
      - {name: map, mountPath: /v/file, subPath: a}
      - {name: disk, mountPath: /v/part, subPath: part}
- apiVersion: v1
  kind: Pod
  metadata: {name: burstable}
  spec:
    nodeName: NODE_NAME
    terminationGracePeriodSeconds: 1
    volumes:
    - {name: a, persistentVolumeClaim: {claimName: local}}
    - {name: b, persistentVolumeClaim: {claimName: host}}
    - {name: c, persistentVolumeClaim: {claimName: csi}}
    containers:
    - name: main
      image: busybox:1
      command: [sleep, "100000"]
      resources: {requests: {cpu: 150m}, limits: {memory: 64Mi}}
      volumeMounts:
      - {name: a, mountPath: /v/a}
      - {name: b, mountPath: /v/b}
      - {name: c, mountPath: /v/c}
      - {name: c, mountPath: /v/part, subPath: part}
- apiVersion: v1
  kind: Pod
  metadata: {name: guaranteed}
  spec:
    nodeName: NODE_NAME
    terminationGracePeriodSeconds: 1
    volumes: [{name: raw, persistentVolumeClaim: {claimName: block}}]
    containers:
    - name: main
      image: busybox:1
      command: [sleep, "100000"]
      resources: {limits: {cpu: 200m, memory: 64Mi}}
      volumeDevices: [{name: raw, devicePath: /dev/raw}]
