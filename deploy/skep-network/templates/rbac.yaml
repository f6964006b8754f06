apiVersion: v1
kind: ServiceAccount
metadata:
  name: skep-network
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: skep:network
rules:
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  {{- if or (ne .Values.mode "observe") .Release.IsUpgrade }}
  # For pods with sidecars, also while a node returns to kube-proxy.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
  {{- end }}
  # The condition SkepNetwork, and the label network.skep.io/serving.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: skep:network
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: skep:network
subjects:
  - kind: ServiceAccount
    name: skep-network
    namespace: {{ .Release.Namespace }}
