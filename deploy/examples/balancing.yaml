apiVersion: v1
kind: Service
metadata:
  name: api
  annotations:
    service.skep.io/lb-algorithm: least-connections
    service.skep.io/slow-start-seconds: "60"
spec:
  selector: {app: api}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: api}
spec:
  replicas: 2
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      containers:
        - name: server
          image: skep-echo:v1
          args: [serve]
