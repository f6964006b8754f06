# The client cannot reach the web server, because of three deliberate mistakes.
# The image skep-echo is in no registry. It comes with `./x cluster up`.
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: wbe}
  ports: [{name: http, port: 80, targetPort: 80}]
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers: [{name: web, image: "skep-echo:v1", args: [serve]}]
---
apiVersion: v1
kind: Pod
metadata: {name: client, labels: {app: client}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: busybox:1
      command: [sh, -c, "while sleep 2; do timeout 2 wget -qO- http://web/; done"]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: frontends-only}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {role: frontend}}}]}]
