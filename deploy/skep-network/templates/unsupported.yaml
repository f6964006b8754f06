{{- /* Refuses, or warns of, the objects that need Skep's own kubelet or server. */}}
{{- if ne .Values.mode "observe" }}
{{- $actions := dict "pods" "Warn" "classes" "Warn" }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-unsupported-pods
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: ["", apps, batch]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [pods, deployments, statefulsets, daemonsets, jobs]
  variables:
    - name: pod
      expression: "request.kind.kind == 'Pod' ? dyn(object) : dyn(object).spec.template"
    - name: annotations
      expression: "has(variables.pod.metadata) && has(variables.pod.metadata.annotations) ? variables.pod.metadata.annotations : {}"
  validations:
    - expression: "!('service.skep.io/weight' in variables.annotations)"
      message: service.skep.io/weight has no effect without Skep's server; set service.skep.io/weights on an EndpointSlice of your own
    - expression: "!('network.skep.io/wait-for-nodes' in variables.annotations)"
      message: network.skep.io/wait-for-nodes has no effect without Skep's kubelet; use minReadySeconds and a preStop hook
    - expression: >-
        !has(variables.pod.spec.readinessGates) ||
        variables.pod.spec.readinessGates.all(gate, gate.conditionType != 'network.skep.io/Reachable')
      message: only Skep's kubelet sets network.skep.io/Reachable, so this pod never becomes ready
    - expression: >-
        !has(variables.pod.spec.runtimeClassName) || !variables.pod.spec.runtimeClassName.matches('kata|gvisor|runsc') ||
        'network.skep.io/service-translation' in variables.annotations
      message: a pod with its own kernel reaches Services only with the annotation network.skep.io/service-translation=packet
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-unsupported-classes
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [networking.k8s.io, gateway.networking.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [ingressclasses, gatewayclasses, ingresses]
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [services]
  variables:
    - name: spec
      expression: dyn(object).spec
  validations:
    - expression: >-
        !['controller', 'controllerName'].exists(field, field in variables.spec && variables.spec[field].startsWith('skep.io/')) &&
        !(has(object.metadata.annotations) && object.metadata.annotations.exists(key, key.startsWith('ingress.skep.io/')))
      message: Skep's ingress proxy runs only on Skep's own nodes; use another ingress controller
    - expression: >-
        !('service.skep.io/idle-seconds' in object.metadata.?annotations.orValue({})) ||
        request.namespace in {{ include "skep.sleepingNamespaces" . | splitList "," | toJson }}
      message: this namespace is not in the chart's scaleToZero.namespaces, so the workload is neither scaled to zero nor woken
    {{- if ne .Values.mode "network" }}
    - expression: "!has(variables.spec.loadBalancerClass) || variables.spec.loadBalancerClass != 'skep.io/load-balancer'"
      message: Skep assigns load balancer addresses only in the mode network
    {{- end }}
{{- if has .Values.mode (list "chained" "network") }}
{{- $_ := set $actions "domain-names" "Deny" }}
{{- $api := "policy.networking.k8s.io/v1alpha2" }}
{{- if .Capabilities.APIVersions.Has (print $api "/ClusterNetworkPolicy") }}
{{- range (lookup $api "ClusterNetworkPolicy" "" "").items }}
{{- if contains "\"domainNames\":[" (toJson .spec) }}
{{- fail (printf "the ClusterNetworkPolicy %s has domainNames, which requires Skep's own DNS server: use networks instead" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: skep-network-unsupported-domain-names
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [policy.networking.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [clusternetworkpolicies]
  validations:
    - expression: "!has(object.spec.egress) || object.spec.egress.all(rule, rule.to.all(peer, !has(peer.domainNames)))"
      message: domainNames requires Skep's own DNS server, and would allow nothing in this cluster; use networks instead
{{- end }}
{{- range $name, $action := $actions }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: skep-network-unsupported-{{ $name }}
spec:
  policyName: skep-network-unsupported-{{ $name }}
  validationActions: [{{ $action }}]
{{- end }}
{{- end }}
