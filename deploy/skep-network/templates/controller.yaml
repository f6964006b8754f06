{{- $network := eq .Values.mode "network" }}
{{- $sleeping := include "skep.sleepingNamespaces" . }}
{{- $multicluster := and (.Values.multicluster).enabled (ne .Values.mode "observe") }}
{{- /* After an upgrade to the mode observe, nodes may still have to return to kube-proxy. */}}
{{- if or (ne .Values.mode "observe") .Release.IsUpgrade }}
# In the mode network, creates the CRDs, and assigns the addresses of LoadBalancerIPPools. Otherwise, returns the nodes whose daemon is
# away to kube-proxy. In the mode chained, it also creates the CRD of ClusterNetworkPolicy. In all three, it scales to zero and imports Services.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: skep-network-controller
  namespace: {{ .Release.Namespace }}
spec:
  {{- if not $network }}
  # It is needed when a node fails, and when a new image does not start.
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  minReadySeconds: 5
  {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: skep-network-controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: skep-network-controller
    spec:
      hostNetwork: true  # the pod network may wait for the CRDs, or for a service proxy
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      serviceAccountName: skep-network-controller
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ include "skep.trustedNodes" . }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: skep-network-controller}
          matchLabelKeys: [pod-template-hash]
      {{- if $network }}
      # Its token can set any Service's address.
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      {{- end }}
      # Not all taints, or the pod would stay on a node that is drained or unreachable.
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists}
        - {key: node.kubernetes.io/network-unavailable, operator: Exists}
        - {key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists}
        - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        - {key: CriticalAddonsOnly, operator: Exists}
      containers:
        - name: skep
          image: {{ include "skep.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [skep, node, --only, {{ .Values.mode }}, --controller]
          args:
            - --name=$(POD_NAME)
            - --server={{ include "skep.server" . }}
            {{- if not $network }}
            - --takeover={{ .Values.takeover }}
            - --claim-timeout={{ .Values.claimTimeout | default "1m" }}
            {{- end }}
            {{- with $sleeping }}
            - --scale-to-zero-namespaces={{ . }}
            {{- end }}
            {{- if $multicluster }}
            - --multicluster
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65534
            runAsGroup: 65534
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: skep-network-controller
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: skep:network-controller
rules:
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  {{- if not $network }}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list]}
  {{- if eq .Values.mode "chained" }}
  - {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [create]}
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [clusternetworkpolicies.policy.networking.k8s.io]
    verbs: [get, patch]
  {{- end }}
  {{- else }}
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [services]
    verbs: [get]
  - apiGroups: [""]
    resources: [services/status]
    verbs: [update]
  - apiGroups: [skep.io]
    resources: [loadbalancerippools]
    verbs: [list, watch]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [create]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [clusternetworkpolicies.policy.networking.k8s.io, nodenetworkpolicies.skep.io]
    verbs: [get, patch]
  {{- end }}
  {{- if or $network $sleeping $multicluster }}
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [skep-network-controller]
    verbs: [get, list, watch, update]
  {{- end }}
  {{- if $multicluster }}
  - {apiGroups: [""], resources: [namespaces, nodes], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list, watch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [skep-clusterset], verbs: [list, watch]}
  - {apiGroups: [""], resources: [services], verbs: [list, watch, create, update, delete]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, create, update, delete]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, watch, create, update, delete]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [list, watch]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status, serviceimports/status], verbs: [update]}
  - {apiGroups: [skep.io], resources: [clusterlinks], verbs: [list, watch]}
  - {apiGroups: [skep.io], resources: [clusterlinks/status], verbs: [update]}
  {{- end }}
  {{- if $sleeping }}
  - {apiGroups: [""], resources: [services, pods, nodes], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [apps], resources: [deployments, statefulsets], verbs: [list, watch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list, watch]}
  {{- if ne .Values.mode "service-proxy" }}
  # A client that the policies deny wakes nothing.
  - {apiGroups: [""], resources: [namespaces], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
  - {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}
  {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: skep:network-controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: skep:network-controller
subjects:
  - kind: ServiceAccount
    name: skep-network-controller
    namespace: {{ .Release.Namespace }}
{{- end }}
{{- if or $network $sleeping $multicluster }}
---
# In the chart, so that the controller may create no Lease, and none is left behind.
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata:
  name: skep-network-controller
  namespace: kube-system
{{- end }}
