# A web server, and a client that calls it every two seconds.
# The image skep-echo is in no registry. It comes with `./x cluster up`.
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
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
