{{- $name := printf "%s-nginx" .Release.Name }}
{{- $labels := include "labels" (list . "nginx") }}
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}, labels: {{ $labels }}}
data:
  nginx.conf: |
    load_module /usr/lib/nginx/modules/ngx_stream_module.so;
    daemon off;
    pid /tmp/nginx.pid;
    events {}
    http {
      access_log off;
      server {
        listen 8080;
        location / { return 200 "{{ .Values.nginx.greeting }}\n"; }
      }
    }
    stream {
      server { listen 5432; proxy_pass {{ .Release.Name }}-postgresql:5432; }
      server { listen 6379; proxy_pass {{ .Release.Name }}-redis:6379; }
    }
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  selector: {{ $labels }}
  ports:
  - {name: http, port: 80, targetPort: http}
  - {name: postgresql, port: 5432, targetPort: postgresql}
  - {name: redis, port: 6379, targetPort: redis}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  replicas: {{ .Values.nginx.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata:
      labels: {{ $labels }}
      # New pods for a new configuration.
      annotations: {greeting: {{ quote .Values.nginx.greeting }}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 33, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}
      containers:
      - name: nginx
        image: {{ .Values.images.nginx }}
        command: [nginx, -e, stderr]
        ports:
        - {name: http, containerPort: 8080}
        - {name: postgresql, containerPort: 5432}
        - {name: redis, containerPort: 6379}
        # No new connections arrive after that.
        lifecycle: {preStop: {sleep: {seconds: 3}}}
        readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1, timeoutSeconds: 30}
        livenessProbe: {httpGet: {path: /, port: http}, timeoutSeconds: 30}
        resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 128Mi}}
        securityContext: {{ include "restricted" . }}
        volumeMounts:
        - {name: configuration, mountPath: /etc/nginx/nginx.conf, subPath: nginx.conf}
        - {name: temporary, mountPath: /tmp}
        - {name: temporary, mountPath: /var/lib/nginx}
      volumes:
      - {name: configuration, configMap: {name: {{ $name }}}}
      - {name: temporary, emptyDir: {}}
