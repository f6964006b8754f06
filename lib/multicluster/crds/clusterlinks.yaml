apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusterlinks.skep.io
spec:
  group: skep.io
  scope: Cluster
  names: {kind: ClusterLink, plural: clusterlinks, singular: clusterlink}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Server, type: string, jsonPath: .spec.server}
        - {name: Path, type: string, jsonPath: .spec.path}
        - {name: Connected, type: string, jsonPath: '.status.conditions[?(@.type=="Connected")].status'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          description: Imports the exported Services of the cluster with this name. `skep cluster link` creates it, and its credentials.
          required: [spec]
          x-kubernetes-validations:
            - rule: self.metadata.name != 'local'
              message: the name local is reserved for a Service's own cluster
          properties:
            metadata:
              type: object
              properties:
                name: {type: string, maxLength: 63, pattern: "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"}
            spec:
              type: object
              required: [server, addresses]
              properties:
                server:
                  description: The URL of the linked cluster's API server, as this cluster's controller reaches it.
                  type: string
                  maxLength: 512
                  pattern: "^https://"
                path:
                  description: >-
                    How connections reach the backends. Routed goes straight to pods, Tunnel through the tunnel between two Skep clusters,
                    and LoadBalancer to the load balancer address of each Service.
                  type: string
                  enum: [Routed, Tunnel, LoadBalancer]
                  default: Routed
                addresses:
                  description: The CIDRs in which the backends may be. Those of its pods, or of its load balancers. Other endpoints are skipped.
                  type: array
                  minItems: 1
                  maxItems: 64
                  items: {type: string, format: cidr}
                nodeAddresses:
                  description: For the path Tunnel, the CIDRs in which the addresses of its nodes may be.
                  type: array
                  maxItems: 64
                  items: {type: string, format: cidr}
                namespaces:
                  description: The namespaces that import from it. `*` stands for all whose names do not begin with `kube-`.
                  type: array
                  maxItems: 1000
                  items: {type: string, maxLength: 63, pattern: '^(\*|[a-z0-9]([-a-z0-9]*[a-z0-9])?)$'}
                maxServices:
                  description: The Services that are imported from it. Further ones are skipped.
                  type: integer
                  minimum: 0
                  maximum: 100000
                  default: 10000
                maxEndpoints:
                  description: The endpoints that are imported from it. Further ones are skipped.
                  type: integer
                  minimum: 0
                  maximum: 1000000
                  default: 100000
            status:
              type: object
              properties:
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string}
                      message: {type: string}
                      observedGeneration: {type: integer, format: int64}
                      lastTransitionTime: {type: string, format: date-time}
                nodes:
                  description: For the path Tunnel, the nodes at which the tunnel ends.
                  type: array
                  items:
                    type: object
                    properties:
                      name: {type: string}
                      addresses: {type: array, items: {type: string}}
                      podCIDRs: {type: array, items: {type: string}}
                      keys: {type: array, items: {type: string}}
