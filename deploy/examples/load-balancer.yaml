apiVersion: skep.io/v1alpha1
kind: LoadBalancerIPPool
metadata: {name: example}
spec:
  addresses: [192.0.2.16/28]
  serviceSelector: {matchLabels: {pool: example}}
---
apiVersion: skep.io/v1alpha1
kind: L2Announcement
metadata: {name: example}
spec:
  addresses: [192.0.2.16/28]
---
apiVersion: v1
kind: Service
metadata:
  name: front
  labels: {pool: example}
spec:
  type: LoadBalancer
  selector: {app: front}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: front}
spec:
  replicas: 1
  selector: {matchLabels: {app: front}}
  template:
    metadata: {labels: {app: front}}
    spec:
      containers:
        - name: server
          image: skep-echo:v1
          args: [serve]
