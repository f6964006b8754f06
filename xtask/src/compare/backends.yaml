# The servers of `./x compare programs`. What a pod has served ends up in /out, in a file with its name.
apiVersion: apps/v1
kind: Deployment
metadata: {name: backends}
spec:
  replicas: 0
  selector: {matchLabels: {app: backends}}
  template:
    metadata: {labels: {app: backends}}
    spec:
      terminationGracePeriodSeconds: 15
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: backends}}}
      volumes: [{name: out, hostPath: {path: OUT_DIR}}]
      containers:
      - &server
        name: statsd
        image: debian-statsd:1
        command: [sh, -ec]
        volumeMounts: [{name: out, mountPath: /out}]
        lifecycle: {preStop: {sleep: {seconds: 13}}}
        startupProbe: {exec: {command: [sh, -c, "netstat -uln | grep -q :8125"]}, periodSeconds: 2, failureThreshold: 30}
        args:
        - |
          cat >/collectd.conf <<END
          Hostname backend
          Interval 0.2
          BaseDir "/work"
          LoadPlugin statsd
          LoadPlugin csv
          <Plugin statsd>
            Host "0.0.0.0"
            DeleteCounters true
          </Plugin>
          <Plugin csv>
            DataDir stderr
          </Plugin>
          END
          exec collectd -f -C /collectd.conf 2>>/out/$HOSTNAME
      - <<: *server
        name: syslog
        image: debian-syslog:1
        startupProbe: {exec: {command: [sh, -c, "netstat -uln | grep -q :514"]}, periodSeconds: 2, failureThreshold: 30}
        args:
        - |
          cat >/rsyslog.conf <<END
          global(net.enableDNS="off")
          module(load="imudp")
          input(type="imudp" port="514")
          *.* /out/$HOSTNAME
          END
          exec rsyslogd -n -f /rsyslog.conf -i NONE
      - <<: *server
        name: quic
        image: debian-quic:1
        startupProbe: {exec: {command: [sh, -c, "netstat -uln | grep -q :8443"]}, periodSeconds: 2, failureThreshold: 30}
        args:
        - |
          mkdir /www; hostname >/www/name
          openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=backends -keyout /key -out /cert
          exec gtlsserver --quiet --htdocs=/www 0.0.0.0 8443 /key /cert
      # A terminating pod first lets its connections finish. Then it becomes unready, so that lasting UDP flows move before
      # their server exits.
      - name: http
        image: busybox:1
        command: [sh, -ec, "mkdir /www; hostname | tee /www/name >/www/ready; exec httpd -f -p 8080 -h /www"]
        lifecycle: {preStop: {exec: {command: [sh, -c, "sleep 7; rm /www/ready"]}}}
        readinessProbe: {httpGet: {port: 8080, path: /ready}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 1}
---
apiVersion: v1
kind: Service
metadata: {name: backends}
spec:
  clusterIP: 10.96.0.80
  selector: {app: backends}
  ports:
  - {name: statsd, port: 8125, protocol: UDP}
  - {name: syslog, port: 514, protocol: UDP}
  - {name: quic, port: 443, targetPort: 8443, protocol: UDP}
  - {name: http, port: 80, targetPort: 8080}
