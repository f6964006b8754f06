apiVersion: apps/v1
kind: Deployment
metadata: {name: wiki}
spec:
  selector: {matchLabels: {app: wiki}}
  template:
    metadata: {labels: {app: wiki, tier: web}}
    spec:
      containers:
        - name: server
          image: skep-echo:v1
          args: [serve]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata:
  name: wiki
  annotations:
    service.skep.io/idle-seconds: "60"
    service.skep.io/scale-target: deployment/wiki
spec:
  selector: {app: wiki}
  ports: [{name: http, port: 80, targetPort: http}]
