# Clients of web get a backend in their own zone, as far as that overloads none. While web has no
# healthy backend, they get one of web-backup.
apiVersion: v1
kind: Service
metadata:
  name: web
  annotations:
    service.skep.io/prefer: zone
    service.skep.io/backup: web-backup
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: web-backup}
spec:
  selector: {app: web-backup}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 11
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      # Nodes need this label.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: web}}
      containers:
        - name: web
          image: skep-echo:v1
          args: [serve]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web-backup}
spec:
  selector: {matchLabels: {app: web-backup}}
  template:
    metadata: {labels: {app: web-backup}}
    spec:
      containers:
        - name: web
          image: skep-echo:v1
          args: [serve]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2}
