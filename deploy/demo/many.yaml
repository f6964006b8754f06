# The backend of the demo's 2,000 Services, and their client on the other node.
apiVersion: v1
kind: Namespace
metadata:
  name: many
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: backend
  namespace: many
spec:
  selector:
    matchLabels: {app: backend}
  template:
    metadata:
      labels: {app: backend}
    spec:
      nodeSelector: {kubernetes.io/hostname: demo-2}
      containers:
        - name: echo
          image: skep-echo:v1
          args: [serve, --pod, backend]
---
apiVersion: v1
kind: Pod
metadata:
  name: client
spec:
  nodeSelector: {kubernetes.io/hostname: demo-1}
  containers:
    - name: client
      image: skep-echo:v1
      args: [pause]
