apiVersion: v1
kind: Pod
metadata: {name: report}
spec:
  nodeSelector: {example.com/disk: ssd}
  containers:
    - name: report
      image: skep-echo:v1
      args: [serve]
      resources: {requests: {memory: 1Ti}}
