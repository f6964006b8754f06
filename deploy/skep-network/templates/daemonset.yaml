{{- $former := dig "metadata" "labels" "network.skep.io/mode" .Values.mode (lookup "apps/v1" "DaemonSet" .Release.Namespace "skep-network") }}
{{- $hasPlugin := has .Values.mode (list "chained" "network") }}
{{- if and (ne $former .Values.mode) (or (has $former (list "chained" "network")) (eq .Values.mode "network")) }}
{{- fail (printf "the mode cannot change from %s to %s: keep it with --set mode=%s, or uninstall the chart first" $former .Values.mode $former) }}
{{- end }}
{{- if lookup "apps/v1" "DaemonSet" .Release.Namespace "skep-service-proxy" }}
{{- if not (and .Release.IsUpgrade (eq .Values.mode "service-proxy") (eq .Values.takeover "always")) }}
{{- fail "the chart skep-service-proxy is installed: upgrade its release, with --set mode=service-proxy,takeover=always" }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: skep-network
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: skep-network
    network.skep.io/mode: {{ .Values.mode }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: skep-network
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: {{ .Values.maxUnavailable }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: skep-network
    spec:
      hostNetwork: true
      hostPID: true  # to reconnect UDP sockets whose backend was removed, and for the stand-in to outlive the pod
      dnsPolicy: Default  # the API server's name must resolve before Services work
      priorityClassName: system-node-critical
      serviceAccountName: skep-network
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      terminationGracePeriodSeconds: 10
      containers:
        - name: skep
          image: {{ include "skep.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [skep, node, --only, {{ .Values.mode }}]
          args:
            - --name=$(NODE_NAME)
            - --node-ip=$(NODE_IPS)
            - --server={{ include "skep.server" . }}
            - --cgroup-root=/host/cgroup
            - --netns-dir=/host/netns
            - --state-dir=/var/lib/skep/skep-network
            - --probe-address=127.0.0.1:{{ .Values.probePort }}
            - --keep
            {{- with .Values.nodePortRange }}
            - --node-port-range={{ . }}
            {{- end }}
            {{- if eq (toString .Values.routedClusterIPs) "false" }}
            - --routed-cluster-ips=false
            {{- end }}
            {{- if ne .Values.mode "network" }}
            - --takeover={{ .Values.takeover }}
            - --drain-timeout={{ .Values.drainTimeout }}
            {{- if eq (toString .Values.probePaths) "false" }}
            - --probe-paths=false
            {{- end }}
            {{- with .Values.ignoreChains }}
            - {{ printf "--ignore-chains=%s" (join "," .) | quote }}
            {{- end }}
            {{- with .Values.nodePortAddresses }}
            - --node-port-addresses={{ join "," . }}
            {{- end }}
            - --claim-timeout={{ .Values.claimTimeout | default "1m" }}
            {{- with .Values.algorithm }}
            - --lb-algorithm={{ . }}
            {{- end }}
            {{- else if .Values.algorithm }}
            {{- fail "the mode network has no default algorithm: annotate each Service" }}
            {{- end }}
            {{- if eq .Values.mode "network" }}
            - --routing={{ .Values.network.routing }}
            - --tunnel-port={{ .Values.network.tunnelPort }}
            {{- with .Values.network.mtu }}
            - --mtu={{ . }}
            {{- end }}
            - --encryption={{ .Values.network.encryption }}
            - --service-cidr={{ join "," .Values.network.serviceCIDRs }}
            {{- if or .Values.network.clusterCIDRs (eq .Values.network.encryption "wireguard") }}
            - --cluster-cidr={{ join "," .Values.network.clusterCIDRs | required "encryption needs network.clusterCIDRs" }}
            {{- end }}
            {{- end }}
            {{- if eq .Values.mode "chained" }}
            - --bypass={{ .Values.chained.bypass }}
            {{- with .Values.network.clusterCIDRs }}
            - --cluster-cidr={{ join "," . }}
            {{- end }}
            {{- else if ne .Values.chained.bypass "none" }}
            {{- fail "chained.bypass needs the mode chained" }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: SKEP_SOCKET
              value: /var/lib/skep/skep-network/run/skep.sock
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
              port: {{ .Values.probePort }}
              host: 127.0.0.1
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /livez
              port: {{ .Values.probePort }}
              host: 127.0.0.1
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: {{ .Values.probePort }}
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
            {{- if $hasPlugin }}
            # Runtimes pass either path to the CNI plugin.
            - {name: netns, mountPath: /run/netns, mountPropagation: HostToContainer}
            - {name: netns, mountPath: /var/run/netns, mountPropagation: HostToContainer}
            - {name: cni-bin, mountPath: /opt/cni/bin}
            - {name: cni-conf, mountPath: /etc/cni/net.d}
            {{- end }}
            {{- if eq .Values.mode "chained" }}
            - {name: cni-cache, mountPath: /var/lib/cni, readOnly: true}
            {{- end }}
            {{- if ne .Values.mode "network" }}
            - {name: xtables-lock, mountPath: /run/xtables.lock}
            {{- end }}
      volumes:
        {{- if $hasPlugin }}
        - {name: cni-bin, hostPath: {path: {{ quote .Values.network.cniBinDir }}, type: DirectoryOrCreate}}
        - {name: cni-conf, hostPath: {path: {{ quote .Values.network.cniConfDir }}, type: DirectoryOrCreate}}
        {{- end }}
        {{- if eq .Values.mode "chained" }}
        - {name: cni-cache, hostPath: {path: {{ quote .Values.chained.cniCacheDir }}, type: DirectoryOrCreate}}
        {{- end }}
        {{- if ne .Values.mode "network" }}
        - {name: xtables-lock, hostPath: {path: /run/xtables.lock, type: FileOrCreate}}
        {{- end }}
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
