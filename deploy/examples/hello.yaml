apiVersion: apps/v1
kind: Deployment
metadata: {name: hello}
spec:
  replicas: 2
  selector: {matchLabels: {app: hello}}
  template:
    metadata: {labels: {app: hello}}
    spec:
      containers:
        - name: hello
          image: busybox:1
          command: [sh, -c, "hostname > /tmp/index.html; exec httpd -f -v -p 8080 -h /tmp"]
          readinessProbe: {httpGet: {port: 8080}}
      terminationGracePeriodSeconds: 5
---
apiVersion: v1
kind: Service
metadata: {name: hello}
spec:
  selector: {app: hello}
  ports: [{port: 80, targetPort: 8080}]
