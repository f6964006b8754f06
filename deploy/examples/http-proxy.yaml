apiVersion: v1
kind: ConfigMap
metadata: {name: http-proxy}
data:
  HTTP_PROXY: http://proxy.example:3128
  HTTPS_PROXY: http://proxy.example:3128
  NO_PROXY: localhost,127.0.0.1,.svc,.cluster.local,10.42.0.0/16,10.96.0.0/16,192.0.2.0/24
