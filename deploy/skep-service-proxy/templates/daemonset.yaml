apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: skep-service-proxy
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: skep-service-proxy
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: skep-service-proxy
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: {{ .Values.maxUnavailable }}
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
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      terminationGracePeriodSeconds: 10
      containers:
        - name: service-proxy
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [skep, node, --only, service-proxy]
          args:
            - --name=$(NODE_NAME)
            - --node-ip=$(NODE_IPS)
            - --server=$(SERVER)
            - --cgroup-root=/host/cgroup
            - --netns-dir=/host/netns
            - --state-dir=/var/lib/skep/service-proxy
            - --keep
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: SERVER
              value: {{ required "set server to the API server's address, e.g. --set server=https://192.0.2.10:6443" .Values.server | quote }}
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
          resources: {{ toJson .Values.resources }}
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
