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
  # For the names in flows, and for pods with sidecars.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
  {{- if has .Values.mode (list "chained" "network") }}
  - {apiGroups: [""], resources: [namespaces], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
  - {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}
  {{- end }}
  {{- if eq .Values.mode "network" }}
  - {apiGroups: [skep.io], resources: [nodenetworkpolicies, l2announcements, bgppeers, egressaddresses, clusterlinks], verbs: [list, watch]}
  # To publish and withdraw the node's WireGuard keys and SNAT addresses.
  - {apiGroups: [""], resources: [nodes], verbs: [patch]}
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
