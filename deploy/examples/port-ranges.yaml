# A TURN server with 10,000 relay ports. It needs an address from a LoadBalancerIPPool, and a Secret:
#   kubectl create secret generic turn --from-literal=password=...
apiVersion: v1
kind: Service
metadata:
  name: turn
  annotations:
    service.skep.io/port-ranges: turn=50000-59999
    service.skep.io/load-balancer-ips: 192.0.2.20
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local # TURN checks the addresses of peers
  selector: {app: turn}
  ports: [{name: turn, port: 3478, protocol: UDP}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: turn}
spec:
  selector: {matchLabels: {app: turn}}
  template:
    metadata: {labels: {app: turn}}
    spec:
      containers:
        - name: coturn
          image: coturn/coturn:4.6
          command: [turnserver, -n, --log-file=stdout, --no-cli, --no-tls, --no-dtls, --realm=example.com]
          args:
            - --external-ip=192.0.2.20
            - --min-port=50000
            - --max-port=59999
            - --lt-cred-mech
            - --user=demo:$(PASSWORD)
          env: [{name: PASSWORD, valueFrom: {secretKeyRef: {name: turn, key: password}}}]
          readinessProbe: {tcpSocket: {port: 3478}, periodSeconds: 2}
