apiVersion: batch/v1
kind: Job
metadata: {name: list-logs}
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: list
          image: busybox:1
          command: [ls, /var/log/pods]
          volumeMounts: [{name: logs, mountPath: /var/log, readOnly: true}]
      volumes: [{name: logs, hostPath: {path: /var/log}}]
