{{- /* All nodes share one service account. This limits a token to the node of its pod (ADR 352). */}}
{{- $daemon := printf "system:serviceaccount:%s:skep-network" .Release.Namespace }}
{{- $labels := list "network.skep.io/serving" }}
{{- $annotations := list }}
{{- $conditions := list "SkepNetwork" }}
{{- if eq .Values.mode "network" }}
{{- $annotations = list "network.skep.io/wireguard-key-0" "network.skep.io/wireguard-key-1" "network.skep.io/wireguard-rotate" }}
{{- $conditions = append $conditions "NetworkUnavailable" }}
{{- end }}
{{- range $resource := list "nodes" "leases" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-{{ $resource }}
spec:
  matchConditions:
    - name: daemon
      expression: request.userInfo.username in ['{{ $daemon }}'{{ if ne $.Values.mode "network" }}, '{{ $daemon }}-controller'{{ end }}]
  variables:
    - name: node
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([''])[0]
  {{- if eq $resource "leases" }}
    - name: isReport
      expression: request.name == 'activity.skep.io.' + variables.node
  {{- end }}
  {{- if eq $resource "nodes" }}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, nodes/status]}
  validations:
    # The controller withdraws the claim of any node, and makes none.
    - expression: >-
        request.userInfo.username == '{{ $daemon }}' ? object.metadata.name == variables.node :
        !('network.skep.io/serving' in object.metadata.?labels.orValue({}))
      message: a daemon may change only its own Node
    {{- range $path, $allowed := dict
      "spec" (list)
      "status" (list "conditions")
      "metadata" (list "labels" "annotations" "managedFields")
      "metadata.?labels" $labels
      "metadata.?annotations" $annotations }}
    - expression: >-
        [[object, oldObject].map(it, dyn(it).?{{ $path }}.orValue({}))].all(pair, pair.all(side, side.all(key,
        key in {{ toJson $allowed }} || key in pair[0] && key in pair[1] && pair[0][key] == pair[1][key])))
      message: a daemon may not make this change to {{ replace "?" "" $path }}
    {{- end }}
    - expression: >-
        [[object, oldObject].map(it, dyn(it).?status.?conditions.orValue([]))].all(pair, pair.all(side, side.all(one,
        one.type in {{ toJson $conditions }} || one in pair[0] && one in pair[1])))
      message: a daemon may change no conditions but {{ join " and " $conditions }}
  {{- else }}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: kube-node-lease}
    resourceRules:
      - {apiGroups: [coordination.k8s.io], apiVersions: [v1], operations: [CREATE, UPDATE, DELETE], resources: [leases]}
  validations:
    # Any node takes over the Lease of an address whose holder has failed.
    - expression: >-
        variables.node != '' && (request.name == 'heartbeat.skep.io.' + variables.node || variables.isReport ||
        {{ eq $.Values.mode "network" }} && request.name.startsWith('address.skep.io.'))
      message: a daemon may only write its own heartbeat and report, and the Leases of addresses
    - expression: >-
        request.operation == 'DELETE' ||
        object.spec.?holderIdentity.orValue('') == variables.node && !has(object.metadata.finalizers)
      message: a daemon's Lease must have its own node as the holder, and no finalizers
    # So it ends with the Node, and other nodes can see and replace it.
    - expression: >-
        request.operation == 'DELETE' ||
        object.metadata.?ownerReferences.orValue([]).map(it, [it.apiVersion, it.kind, it.name]) ==
        [['v1', 'Node', variables.node]]
      message: a daemon's Lease must have its own Node as the only owner
    - expression: >-
        request.operation == 'DELETE' || !variables.isReport ||
        size(object.metadata.?labels.orValue({})) == 0 && dyn(object.spec).all(key, key == 'holderIdentity') &&
        object.metadata.?annotations.orValue({}).map(key, key) == ['service.skep.io/activity']
      message: a daemon's report must have only a holder and the annotation service.skep.io/activity
    {{- if eq $.Values.mode "network" }}
    - expression: >-
        request.operation == 'DELETE' || variables.isReport ||
        object.metadata.?labels.orValue({}) == {'skep.io/address-election': ''} &&
        object.metadata.?annotations.orValue({}).map(key, key) == ['skep.io/via'] &&
        size(object.metadata.annotations['skep.io/via']) <= 80
      message: a daemon's Lease must have only the label skep.io/address-election and the annotation skep.io/via
    {{- end }}
  {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: skep-network-{{ $resource }}
spec:
  policyName: skep-network-{{ $resource }}
  validationActions: [Deny]
{{- end }}
