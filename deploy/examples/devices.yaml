apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: large-gpu}
spec:
  spec:
    devices:
      requests:
        - name: gpu
          exactly:
            deviceClassName: gpu.example.com
            selectors:
              - cel: {expression: 'device.capacity["gpu.example.com"].memory.isGreaterThan(quantity("10Gi"))'}
---
apiVersion: v1
kind: Pod
metadata: {name: train}
spec:
  restartPolicy: Never
  resourceClaims: [{name: gpu, resourceClaimTemplateName: large-gpu}]
  containers:
    - name: train
      image: busybox:1
      command: [ls, /dev]
      resources: {claims: [{name: gpu}]}
