{{- /* The Job of `helm uninstall` runs on a node, so its token may do nothing but uninstall (ADR 408). */}}
{{- $job := printf "system:serviceaccount:%s:skep-network-uninstall" .Release.Namespace }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-uninstall
spec:
  matchConditions:
    - name: job
      expression: request.userInfo.username == '{{ $job }}'
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, nodes/status]}
      - {apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [daemonsets]}
      - {apiGroups: [coordination.k8s.io], apiVersions: [v1], operations: [CREATE, UPDATE, DELETE], resources: [leases]}
  variables:
    - name: pair
      expression: "[dyn(object), dyn(oldObject)]"
  validations:
    - expression: >-
        request.resource.resource != 'leases' || request.operation == 'DELETE' &&
        ['address', 'heartbeat', 'activity'].exists(kind, request.name.startsWith(kind + '.skep.io.')) ||
        request.operation == 'UPDATE' && request.name == 'scale-to-zero.skep.io'
      message: the uninstall Job may only delete Skep's Leases, and suspend scale to zero
    - expression: >-
        request.resource.resource != 'leases' || request.operation != 'UPDATE' ||
        [variables.pair.map(it, it.metadata)].all(pair, pair.all(side, side.all(key,
        key == 'managedFields' || key in pair[0] && key in pair[1] && pair[0][key] == pair[1][key])))
      message: the uninstall Job may not change a Lease's metadata
    {{- $wireguard := list "network.skep.io/wireguard-key-0" "network.skep.io/wireguard-key-1" "network.skep.io/wireguard-rotate" }}
    {{- range $resource, $fields := dict
      "nodes" (dict
        "spec" (list)
        "status" (list "conditions")
        "metadata" (list "labels" "annotations" "managedFields")
        "metadata.?labels" (list "network.skep.io/serving" "network.skep.io/service-proxy")
        "metadata.?annotations" $wireguard)
      "daemonsets" (dict
        "metadata" (list "annotations" "generation" "managedFields")
        "metadata.?annotations" (list "deprecated.daemonset.template.generation")
        "spec" (list "template" "updateStrategy")
        "spec.template" (list "spec")
        "spec.template.spec" (list "containers")
        "spec.template.spec.containers[?0]" (list "env")) }}
    {{- range $path, $allowed := $fields }}
    - expression: >-
        request.resource.resource != '{{ $resource }}' ||
        [variables.pair.map(it, it.?{{ $path }}.orValue({}))].all(pair, pair.all(side, side.all(key,
        key in {{ toJson $allowed }} || key in pair[0] && key in pair[1] && pair[0][key] == pair[1][key])))
      message: the uninstall Job may not make this change to {{ replace "?" "" $path }}
    {{- end }}
    {{- end }}
    - expression: >-
        request.resource.resource != 'nodes' ||
        variables.pair[0].?status.?conditions.orValue([]).all(one, one in variables.pair[1].status.conditions) &&
        variables.pair[1].?status.?conditions.orValue([]).all(one,
        one.type in ['SkepNetwork', 'NetworkUnavailable'] || one in variables.pair[0].status.conditions) &&
        variables.pair[0].metadata.?annotations.orValue({}).all(key,
        variables.pair[0].metadata.annotations[key] == variables.pair[1].metadata.annotations[key])
      message: the uninstall Job may only remove Skep's conditions and annotations
    - expression: >-
        request.resource.resource != 'nodes' ||
        [variables.pair.map(it, it.metadata.?labels[?'network.skep.io/serving'].orValue('-'))].all(pair, pair[0] in ['-', pair[1]])
      message: the uninstall Job may not claim that Skep serves a node
    - expression: >-
        request.resource.resource != 'daemonsets' ||
        [variables.pair.map(it, it.spec.template.spec.containers)].all(pair,
        size(pair[0]) == size(pair[1]) && pair[0].all(one, one == pair[0][0] || one in pair[1]) &&
        pair[0][0].env.filter(one, one != {'name': 'SKEP_REMOVE', 'value': 'true'}) ==
        pair[1][0].env.filter(one, one.name != 'SKEP_REMOVE'))
      message: the uninstall Job may only set SKEP_REMOVE in the DaemonSet
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: skep-network-uninstall
spec:
  policyName: skep-network-uninstall
  validationActions: [Deny]
