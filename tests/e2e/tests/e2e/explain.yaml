apiVersion: v1
kind: List
items:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web}
  spec:
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web}}
      spec:
        nodeName: NODE_TWO
        terminationGracePeriodSeconds: 0
        containers:
        - name: web
          image: skep-echo:v1
          args: [serve]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
- apiVersion: v1
  kind: Pod
  metadata: {name: client, labels: {role: client}}
  spec:
    nodeName: NODE_ONE
    terminationGracePeriodSeconds: 0
    hostAliases: [{ip: 127.0.0.1, hostnames: [sidecar.test]}]
    containers: [{name: client, image: "skep-echo:v1", args: [serve]}]
- apiVersion: v1
  kind: Pod
  metadata: {name: custom}
  spec:
    nodeName: NODE_ONE
    terminationGracePeriodSeconds: 0
    dnsPolicy: None
    dnsConfig: {nameservers: [10.96.0.10], searches: [cluster.local], options: [{name: ndots, value: "3"}]}
    containers: [{name: client, image: "skep-echo:v1", args: [serve]}]
- {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}}
- {apiVersion: v1, kind: Service, metadata: {name: typo}, spec: {selector: {app: wbe}, ports: [{port: 80, targetPort: http}]}}
- {apiVersion: v1, kind: Service, metadata: {name: peers}, spec: {selector: {app: web}, clusterIP: None, ports: [{port: 8080}]}}
- {apiVersion: v1, kind: Service, metadata: {name: alias}, spec: {type: ExternalName, externalName: web.default.svc.cluster.local}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: shop}
  spec:
    rules:
    - host: shop.test
      http:
        paths:
        - {path: /cart, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}
        - {path: /typo, pathType: Prefix, backend: {service: {name: typo, port: {number: 80}}}}
