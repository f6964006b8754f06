{{- /* Limits the controller's token to the Services and EndpointSlices of imports (ADR 425). */}}
{{- if and (.Values.multicluster).enabled (ne .Values.mode "observe") }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-imports
spec:
  matchConditions:
    - name: controller
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:skep-network-controller'
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE, DELETE], resources: [services]}
      - {apiGroups: [discovery.k8s.io], apiVersions: [v1], operations: [CREATE, UPDATE, DELETE], resources: [endpointslices]}
  variables:
    - name: isService
      expression: request.resource.resource == 'services'
    - name: versions
      expression: "[dyn(object), dyn(oldObject)].filter(it, it != null)"
  validations:
    - expression: >-
        variables.versions.all(it, (variables.isService ? it.metadata.name :
        it.metadata.?labels[?'kubernetes.io/service-name'].orValue('')).endsWith('-clusterset'))
      message: the controller may write only the Services whose names end with -clusterset, and their EndpointSlices
    - expression: >-
        !variables.isService || request.operation == 'DELETE' ||
        variables.versions[0].spec.type == 'ClusterIP' &&
        variables.versions[0].spec.?externalIPs.orValue([]).all(ip, oldObject != null && ip in dyn(oldObject).spec.?externalIPs.orValue([]))
      message: the controller may give a Service only a cluster IP
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: skep-network-imports
spec:
  policyName: skep-network-imports
  validationActions: [Deny]
{{- end }}
