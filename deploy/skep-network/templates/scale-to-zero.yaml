{{- /* The controller's permissions in the namespaces that scale to zero (ADR 413). */}}
{{- $namespaces := (.Values.scaleToZero).namespaces | default list }}
{{- $extra := (.Values.scaleToZero).extraResources | default list }}

{{- /* A workload that the controller may no longer scale would sleep forever. */}}
{{- $former := list }}
{{- with lookup "apps/v1" "Deployment" .Release.Namespace "skep-network-controller" }}
{{- range (first .spec.template.spec.containers).args }}
{{- if hasPrefix "--scale-to-zero-namespaces=" . }}
{{- $former = splitList "=" . | last | splitList "," }}
{{- end }}
{{- end }}
{{- end }}
{{- $resources := concat (list "deployments.apps" "statefulsets.apps") $extra }}
{{- range $namespace := $former }}
{{- range $service := (lookup "v1" "Service" $namespace "").items }}
{{- range ($service.status).conditions }}
{{- if eq .type "Asleep" }}
{{- $resource := splitList "/" .message | first }}
{{- $advice := printf "the Service %s/%s scales to zero: first remove its annotations for that, such as service.skep.io/idle-seconds and service.skep.io/scale-target, and wait until its condition Asleep is gone" $namespace $service.metadata.name }}
{{- if not (has $namespace $namespaces) }}
{{- fail (printf "cannot remove %s from scaleToZero.namespaces, because %s" $namespace $advice) }}
{{- else if not (has $resource $resources) }}
{{- fail (printf "scaleToZero.extraResources must have %s, because %s" $resource $advice) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- if $namespaces }}
{{- if eq .Values.mode "observe" }}
{{- fail "scaleToZero.namespaces must be empty in the mode observe, in which no connection can wake a workload" }}
{{- end }}
# The uninstall Job renews it to have all workloads woken. In the chart, so that it outlives the controller and is not left behind.
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata:
  name: scale-to-zero.skep.io
  namespace: kube-node-lease
{{- end }}
{{- range $namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: skep:scale-to-zero
  namespace: {{ quote . }}
rules:
  - {apiGroups: [""], resources: [services/status], verbs: [update]}
  {{- range $resources }}
  {{- $parts := splitn "." 2 . }}
  - {apiGroups: [{{ $parts._1 }}], resources: [{{ $parts._0 }}], verbs: [get, patch]}
  - {apiGroups: [{{ $parts._1 }}], resources: [{{ $parts._0 }}/scale], verbs: [get, update]}
  {{- end }}
  # To start the previous release while a new one is not ready.
  - {apiGroups: [apps], resources: [replicasets], verbs: [list, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: skep:scale-to-zero
  namespace: {{ quote . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "skep:scale-to-zero"}
subjects:
  - {kind: ServiceAccount, name: skep-network-controller, namespace: {{ $.Release.Namespace }}}
{{- end }}
