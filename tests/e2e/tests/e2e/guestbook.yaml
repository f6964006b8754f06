# A guestbook: frontends write to the primary, and read from replicas, which query the primary.
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Service, metadata: {name: primary}, spec: {selector: {role: primary}, ports: [{port: 80, targetPort: 8080}]}}
- {apiVersion: v1, kind: Service, metadata: {name: replica}, spec: {selector: {role: replica}, ports: [{port: 80, targetPort: 8080}]}}
- {apiVersion: v1, kind: Service, metadata: {name: frontend}, spec: {selector: {role: frontend}, ports: [{port: 80, targetPort: 8080}]}}
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: book}
  data:
    set: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      case $ROLE in
      primary) echo "$QUERY_STRING" >> /tmp/entries ;;
      *) wget -q -O - "http://$PRIMARY_SERVICE_HOST/cgi-bin/set?$QUERY_STRING" ;;
      esac
    get: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      case $ROLE in
      primary) cat /tmp/entries ;;
      replica) wget -q -O - "http://$PRIMARY_SERVICE_HOST/cgi-bin/get" ;;
      frontend) wget -q -O - "http://$REPLICA_SERVICE_HOST/cgi-bin/get" ;;
      esac
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: TIER}
spec:
  replicas: SIZE
  selector: {matchLabels: {role: TIER}}
  template:
    metadata: {labels: {role: TIER}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: book, configMap: {name: book, defaultMode: 0755}}]
      containers:
      - name: c
        image: busybox:1
        command: [httpd, -f, -p, "8080", -h, /www]
        env: [{name: ROLE, value: TIER}]
        volumeMounts: [{name: book, mountPath: /www/cgi-bin}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
