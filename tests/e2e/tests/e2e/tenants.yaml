# A client, a server that only it may reach, and their Service. NAME is replaced.
apiVersion: v1
kind: Pod
metadata: {name: NAME-web, labels: {app: NAME-web}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: web, image: "skep-echo:v1", args: [serve]}]
---
apiVersion: v1
kind: Pod
metadata: {name: NAME-client, labels: {app: NAME-client}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: client, image: "busybox:1", command: [sleep, "3600"]}]
---
apiVersion: v1
kind: Service
metadata: {name: NAME-web}
spec:
  selector: {app: NAME-web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: NAME-policy}
spec:
  podSelector: {matchLabels: {app: NAME-web}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: NAME-client}}}]
  # This rule makes rows for the pods of other namespaces.
  - from: [{namespaceSelector: {}, podSelector: {matchExpressions: [{key: app, operator: Exists}]}}]
    ports: [{port: 9}]
