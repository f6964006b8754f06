# The clients of `./x compare programs`. Each sends the messages `CLIENT@1`, `CLIENT@2` and so on, and is never restarted.
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Pod
  metadata: {name: pod, labels: {app: clients}}
  spec: &pod
    restartPolicy: Never
    terminationGracePeriodSeconds: 0
    dnsPolicy: ClusterFirstWithHostNet
    volumes: [{name: out, hostPath: {path: OUT_DIR}}]
    containers:
    - &client
      name: statsd
      image: debian-statsd:1
      command: [python3, -c]
      env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      volumeMounts: [{name: out, mountPath: /out}]
      args:
      - |
        import aiodogstatsd, asyncio, itertools, os, statsd
        async def main():
            pod, unconnected = os.environ["POD"], statsd.StatsClient("backends", 8125)
            async with aiodogstatsd.Client(host="backends", port=8125) as connected:
                for number in itertools.count(1):
                    unconnected.incr(f"{pod}.statsd@{number}")
                    connected.increment(f"{pod}.aiodogstatsd@{number}")
                    await asyncio.sleep(0.1)
        asyncio.run(main())
    - <<: *client
      name: syslog
      image: debian-syslog:1
      command: [sh, -c]
      args: ["while sleep 0.1; do echo $POD.logger@$((++n)); done | /usr/bin/logger --udp --server backends --port 514"]
    # Connections overlap, and each waits before its request. Some are therefore open whenever a backend begins to terminate.
    - <<: *client
      name: quic
      image: debian-quic:1
      command: [sh, -c]
      args:
      - |
        get() {
          mkdir /$1
          gtlsclient --quiet --delay-stream=3s --timeout=10s --exit-on-all-streams-close --download=/$1 backends 443 https://backends/name
          [ -s /$1/name ] && echo $POD.quic@$1 >>/out/$(cat /$1/name)
        }
        while sleep 0.7; do n=$((n + 1)); get $n & done
- apiVersion: v1
  kind: Pod
  metadata: {name: host, labels: {app: clients}}
  spec: {<<: *pod, hostNetwork: true}
# A sidecar as in a service mesh. It accepts only connections to the cluster IP, and only it knows the right path.
- apiVersion: v1
  kind: Pod
  metadata: {name: mesh, labels: {app: clients}, annotations: {sidecar.istio.io/status: "{}"}}
  spec:
    <<: *pod
    initContainers:
    - name: redirect
      image: debian-proxy:1
      securityContext: {capabilities: {add: [NET_ADMIN]}}
      command: [sh, -c, "iptables-nft -t nat -A OUTPUT -p tcp -m owner ! --uid-owner 1337 -j REDIRECT --to-ports 15001"]
    containers:
    - name: haproxy
      image: debian-proxy:1
      command: [sh, -ec]
      args:
      - |
        cat >/haproxy.cfg <<END
        global
          uid 1337
          maxconn 100
        listen outbound
          mode http
          bind 127.0.0.1:15001
          timeout connect 5s
          timeout client 10s
          timeout server 10s
          retries 0
          http-request deny unless { dst 10.96.0.80 }
          http-request set-path /name
          server original 0.0.0.0
        END
        exec haproxy -f /haproxy.cfg
    - <<: *client
      name: http
      image: busybox:1
      command: [sh, -c]
      args: ["while sleep 0.2; do n=$((n + 1)); name=$(wget -qO- http://backends/) && echo $POD.haproxy@$n >>/out/$name; done"]
