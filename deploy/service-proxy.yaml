# Runs Skep's service proxy as a kube-proxy replacement in any Kubernetes cluster. Requires kernel 6.6 or newer, cgroup v2 and bpffs.
#
# 1. Replace SERVER below with the control plane's address. The `kubernetes` Service works only once a proxy runs.
# 2. kubectl apply -f service-proxy.yaml
# 3. Stop kube-proxy (kubectl -n kube-system delete daemonset kube-proxy), and on each node run `skep node --cleanup-kube-proxy`,
#    which removes and prints its rules. This proxy handles all traffic from step 2 on, so the rules are unused.
#
# The datapath stays in the kernel when a pod exits, and the next pod adopts it, so an update drops no connections.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: skep-service-proxy
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: skep:service-proxy
rules:
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: skep:service-proxy
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: skep:service-proxy
subjects:
  - kind: ServiceAccount
    name: skep-service-proxy
    namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: skep-service-proxy
  namespace: kube-system
  labels:
    app.kubernetes.io/name: skep-service-proxy
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: skep-service-proxy
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 10%
  template:
    metadata:
      labels:
        app.kubernetes.io/name: skep-service-proxy
    spec:
      hostNetwork: true
      hostPID: true  # to reconnect UDP sockets whose backend was removed
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      serviceAccountName: skep-service-proxy
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      terminationGracePeriodSeconds: 10
      containers:
        - name: service-proxy
          image: localhost/skep:0.1.0  # from ./x package: import it on each node, or push it to your registry
          imagePullPolicy: IfNotPresent
          command: [skep, node, --only, service-proxy]
          args:
            - --name=$(NODE_NAME)
            - --node-ip=$(NODE_IPS)
            - --server=$(SERVER)
            - --cgroup-root=/host/cgroup
            - --netns-dir=/host/netns
            - --state-dir=/var/lib/skep/service-proxy
            - --keep
          env:
            - name: SERVER
              value: https://192.0.2.10:6443
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: NODE_IPS
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIPs
          securityContext:
            privileged: true
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
          startupProbe:
            httpGet:
              path: /livez
              port: 10256
              host: 127.0.0.1
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /livez
              port: 10256
              host: 127.0.0.1
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /healthz
              port: 10256
              host: 127.0.0.1
            periodSeconds: 5
          volumeMounts:
            - name: bpffs
              mountPath: /sys/fs/bpf
              mountPropagation: Bidirectional
            - name: cgroup
              mountPath: /host/cgroup
            - name: netns
              mountPath: /host/netns
              mountPropagation: HostToContainer
            - name: state
              mountPath: /var/lib/skep
      volumes:
        - name: bpffs
          hostPath:
            path: /sys/fs/bpf
            type: Directory
        - name: cgroup
          hostPath:
            path: /sys/fs/cgroup
            type: Directory
        - name: netns
          hostPath:
            path: /run/netns
            type: DirectoryOrCreate
        - name: state
          hostPath:
            path: /var/lib/skep
            type: DirectoryOrCreate
