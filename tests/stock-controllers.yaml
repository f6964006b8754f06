# Workloads for tests/stock-controllers.sh, besides the demo's Deployment and Services.
apiVersion: v1
kind: Service
metadata: {name: ordered}
spec:
  clusterIP: None
  selector: {app: ordered}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ordered}
spec:
  replicas: 2
  serviceName: ordered
  selector:
    matchLabels: {app: ordered}
  template:
    metadata:
      labels: {app: ordered}
    spec:
      containers: [{name: echo, image: "skep-echo:v1", args: [serve]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: everywhere}
spec:
  selector:
    matchLabels: {app: everywhere}
  template:
    metadata:
      labels: {app: everywhere}
    spec:
      containers: [{name: echo, image: "skep-echo:v1", args: [serve]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  completions: 3
  parallelism: 2
  template:
    spec:
      restartPolicy: Never
      containers: [{name: "true", image: "busybox:1", command: ["true"]}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: every-minute}
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: "true", image: "busybox:1", command: ["true"]}]
