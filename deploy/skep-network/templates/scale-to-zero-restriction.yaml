{{- /* Limits the controller's token to scaling, and lets only those who may scale a workload have it scaled (ADR 413). */}}
{{- with (.Values.scaleToZero).namespaces }}
{{- $controller := printf "system:serviceaccount:%s:skep-network-controller" $.Release.Namespace }}
{{- $resources := concat (list "deployments.apps" "statefulsets.apps") ($.Values.scaleToZero.extraResources | default list) }}
{{- $conditions := list "Asleep" "WakeRequested" "ReadinessUnknown" }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-scaling
spec:
  matchConditions:
    - name: controller
      expression: request.userInfo.username == '{{ $controller }}'
  matchConstraints:
    resourceRules:
      {{- range append $resources "replicasets.apps" }}
      {{- $parts := splitn "." 2 . }}
      - {apiGroups: [{{ $parts._1 }}], apiVersions: ["*"], operations: [UPDATE], resources: [{{ $parts._0 }}]}
      {{- end }}
      {{- /* In the mode network, it also assigns load balancer addresses. */}}
      {{- if ne $.Values.mode "network" }}
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [services/status]}
      {{- end }}
  variables:
    - name: pair
      expression: "[dyn(object), dyn(oldObject)]"
    - name: kind
      expression: >-
        request.resource.group == '' ? 'service' :
        request.resource.group == 'apps' && request.resource.resource == 'replicasets' ? 'replicaSet' : 'workload'
  validations:
    {{- $metadata := list "annotations" "generation" "managedFields" }}
    {{- range $kind, $fields := dict
      "workload" (dict
        "" (list "metadata")
        ".metadata" $metadata
        ".metadata.?annotations.orValue({})" (list "service.skep.io/before-sleep"))
      "replicaSet" (dict
        ".spec" (list "replicas")
        ".metadata" $metadata
        ".metadata.?annotations.orValue({})" (list "deployment.kubernetes.io/desired-replicas" "deployment.kubernetes.io/max-replicas"))
      "service" (dict
        ".metadata" (list "managedFields")
        ".status" (list "conditions")) }}
    {{- range $path, $allowed := $fields }}
    - expression: >-
        variables.kind != '{{ $kind }}' ||
        [variables.pair.map(it, it{{ $path }})].all(pair, pair.all(side, side.all(key,
        key in {{ toJson $allowed }} || key in pair[0] && key in pair[1] && pair[0][key] == pair[1][key])))
      message: the controller may change only {{ join ", " $allowed }} here
    {{- end }}
    {{- end }}
    - expression: >-
        variables.kind != 'service' ||
        [variables.pair.map(it, it.status.?conditions.orValue([]))].all(pair, pair.all(side, side.all(one,
        one.type in {{ toJson $conditions }} || one in pair[0] && one in pair[1])))
      message: the controller may change no conditions but {{ join ", " $conditions }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-scale-target
spec:
  matchConditions:
    - name: others
      expression: request.userInfo.username != '{{ $controller }}'
  matchConstraints:
    namespaceSelector:
      matchExpressions: [{key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}]
    resourceRules:
      # A write of the status can change annotations too.
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [services, services/status]}
  variables:
    # Each list has a value for the new Service, and one for the old, which is the last.
    - name: both
      expression: "oldObject == null ? [dyn(object)] : [dyn(object), dyn(oldObject)]"
    - name: annotations
      expression: variables.both.map(it, it.metadata.?annotations.orValue({}))
    - name: states
      expression: variables.both.map(it, it.?status.?conditions.orValue([]).filter(one, one.type in {{ toJson $conditions }}))
    # A Service with other ports or addresses gets other connections, or none.
    - name: isSame
      expression: >-
        oldObject != null && dyn(object).spec == dyn(oldObject).spec && variables.states[0] == variables.states[1] &&
        [variables.annotations].all(pair, pair.all(side, side.all(key,
        !key.startsWith('service.skep.io/') || key in pair[0] && key in pair[1] && pair[0][key] == pair[1][key])))
    # The workload that the Service names, and the one that the controller scales so far, as [RESOURCE.GROUP, NAME].
    - name: targets
      expression: >-
        [string(variables.annotations[0][?'service.skep.io/scale-target'].orValue('')),
        oldObject == null ? '' : string(variables.states[1].filter(one, one.type == 'Asleep')[?0].?message.orValue(''))]
        .map(text, text.split(',')[0].split('/')).filter(parts, size(parts) == 2)
        .map(parts, [parts[0].matches('^(deployment|statefulset)([.]apps)?$') ? parts[0].split('.')[0] + 's.apps' : parts[0], parts[1]])
  validations:
    - expression: "oldObject == null || variables.states[0].all(one, one in variables.states[1])"
      message: only Skep's controller may set the conditions {{ join ", " $conditions }}
      reason: Forbidden
    - expression: >-
        variables.isSame || !('service.skep.io/scale-target' in variables.annotations[0]) ||
        variables.annotations[0]['service.skep.io/scale-target'].contains('/') && size(variables.targets) > 0 &&
        variables.targets[0][0] in {{ toJson $resources }}
      message: service.skep.io/scale-target must be deployment/NAME, statefulset/NAME, or RESOURCE.GROUP/NAME for one of the chart's scaleToZero.extraResources
    {{- /* An expression may ask the authorizer only twice. */}}
    {{- range until 2 }}
    - expression: >-
        variables.isSame || size(variables.targets) <= {{ . }} ||
        [variables.targets[{{ . }}]].all(target, [target[0].split('.', 2)].all(kind, ['update', 'patch'].exists(verb,
        authorizer.group(kind[?1].orValue('')).resource(kind[0]).subresource('scale')
        .namespace(request.namespace).name(target[1]).check(verb).allowed())))
      messageExpression: >-
        'the Service scales ' + variables.targets[{{ . }}].join('/') + ' to zero, and you cannot update its subresource scale'
      reason: Forbidden
    {{- end }}
{{- range list "scaling" "scale-target" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: skep-network-{{ . }}
spec:
  policyName: skep-network-{{ . }}
  validationActions: [Deny]
{{- end }}
{{- end }}
