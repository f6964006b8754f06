apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: server
          image: skep-echo:v1
          args: [serve]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata:
  name: web
  annotations:
    service.skep.io/clusters: backup  # ignored where Skep does not serve the Service
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
