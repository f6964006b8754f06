# The Leases with which nodes elect the announcer of an address, renew their claim to serve, or report the use of Services.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: skep:network
  namespace: kube-node-lease
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: skep:network
  namespace: kube-node-lease
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "skep:network"}
subjects:
  - {kind: ServiceAccount, name: skep-network, namespace: {{ .Release.Namespace }}}
  - {kind: ServiceAccount, name: skep-network-uninstall, namespace: {{ .Release.Namespace }}}
