# Sends 3,000 requests to the Service, each on a new connection, and prints the number of responses per pod.
apiVersion: v1
kind: Pod
metadata:
  name: client
spec:
  restartPolicy: Never
  containers:
    - name: client
      image: busybox:1
      command: [/bin/sh, -c]
      args:
        - |
          url=http://$ECHO_SERVICE_HOST:$ECHO_SERVICE_PORT/name
          i=0
          while [ $i -lt 3000 ]; do
            timeout 5 wget -q -O - $url || echo FAILED
            i=$((i+1))
          done | sort | uniq -c
