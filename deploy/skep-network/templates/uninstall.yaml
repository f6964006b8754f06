{{- /* These objects exist only during `helm uninstall`. A Job that failed stays for its log. */}}
{{- define "skep.uninstall" -}}
name: skep-network-uninstall
annotations:
  helm.sh/hook: pre-delete
  helm.sh/hook-weight: {{ quote . }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "skep.uninstall" 0 | nindent 2 }}
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "skep.uninstall" 0 | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, patch]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
  {{- if include "skep.sleepingNamespaces" . }}
  - {apiGroups: [""], resources: [services], verbs: [list]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "skep.uninstall" 0 | nindent 2 }}
  namespace: {{ .Release.Namespace }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [skep-network], verbs: [get, patch]}
{{- range list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata:
  {{- include "skep.uninstall" 1 | nindent 2 }}
  {{- if eq . "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ . }}, name: skep-network-uninstall}
subjects:
  - {kind: ServiceAccount, name: skep-network-uninstall, namespace: {{ $.Release.Namespace }}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "skep.uninstall" 2 | nindent 2 }}
  namespace: {{ .Release.Namespace }}
spec:
  backoffLimit: 0
  template:
    spec:
      hostNetwork: true
      restartPolicy: Never
      serviceAccountName: skep-network-uninstall
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ include "skep.trustedNodes" . }}
      {{- /* Its token can remove Skep from all nodes. Managed clusters have no control plane nodes. */}}
      {{- $role := "node-role.kubernetes.io/control-plane" }}
      {{- $hasControlPlane := false }}
      {{- range (lookup "v1" "Node" "" "").items }}
      {{- $hasControlPlane = or $hasControlPlane (hasKey (.metadata.labels | default dict) $role) }}
      {{- end }}
      {{- if and $hasControlPlane (not .Values.trustedNodeSelector) }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: {{ $role }}, operator: Exists}]
      {{- end }}
      # Not every taint: the Job must not wait on a node that is down.
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        - {key: node-role.kubernetes.io/master, operator: Exists}
        - {key: node-role.kubernetes.io/etcd, operator: Exists}
        - {key: CriticalAddonsOnly, operator: Exists}
        - {key: node.kubernetes.io/not-ready, operator: Exists}
        - {key: node.kubernetes.io/network-unavailable, operator: Exists}
        - {key: node.kubernetes.io/unschedulable, operator: Exists}
        {{- range .Values.tolerations }}
        {{- if .key }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      containers:
        - name: uninstall
          image: {{ include "skep.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [skep, node, --only, {{ .Values.mode }}, --uninstall-chart]
          args:
            - --server={{ include "skep.server" . }}
            - --takeover={{ .Values.takeover }}
            - --drain-timeout={{ .Values.drainTimeout }}
          securityContext:
            runAsUser: 65534
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
