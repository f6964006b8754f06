# The kernel's own NFS, SCTP and tunnels, which build hosts may lack. A network namespace is the host outside.
. tests/vm/lib.sh

vm up c --kernel debian-12
install_package c
on c "modprobe --all sctp nfsd nfsv4; skep install server $images --yes"
on c 'ip netns add far; ip link add storage up type veth peer name eth0 netns far; ip address add 198.51.100.1/24 dev storage
    ip -n far address add 198.51.100.2/24 dev eth0; ip link set eth2 netns far; ip -n far address add 192.0.2.99/24 dev eth2
    for link in lo eth0 eth2; do ip -n far link set $link up; done'
far='nsenter --net=/run/netns/far'
# The pods run the machine's binaries.
for name in one two; do
    vm ssh c 'kubectl apply -f -' <<POD
{apiVersion: v1, kind: Pod, metadata: {name: $name, labels: {app: $name}}, spec: {
  volumes: [{name: host, hostPath: {path: /}}],
  containers: [{name: c, image: "busybox:1", securityContext: {privileged: true}, volumeMounts: [{name: host, mountPath: /host}],
    command: [chroot, /host, socat, "SCTP4-LISTEN:9000,fork", PIPE]}]}}
POD
done
vm ssh c 'kubectl apply -f -' <<SERVICE
{apiVersion: v1, kind: Service, metadata: {name: sctp}, spec: {type: NodePort, clusterIP: 10.96.0.99, selector: {app: two},
  ports: [{protocol: SCTP, port: 80, targetPort: 9000, nodePort: 30099}]}}
SERVICE
on c 'kubectl wait --for=condition=Ready --timeout=10m pod/one pod/two'

step "pods mount an export that admits only privileged ports of the node's second interface"
on c "mkdir /srv/export; echo '/srv/export 198.51.100.1(rw,secure,no_root_squash,no_subtree_check,fsid=0)' >/etc/exports
    head -c 4M /dev/urandom >/srv/data
    systemd-run $far unshare --mount sh -ec 'mount -t nfsd nfsd /proc/fs/nfsd; exportfs -r; rpc.nfsd -N 3 -G 10; rpc.mountd -F -N 2 -N 3'"
for name in one two; do
    # Both pods use one port, so the second gets another.
    on c 'sysctl -q sunrpc.min_resvport=801 sunrpc.max_resvport=801'
    eventually on c "kubectl exec $name -- chroot /host mount -t nfs4 -o retry=0 198.51.100.2:/ /media"
    on c "kubectl exec $name -- cp /host/srv/data /host/media/$name; cmp /srv/data /srv/export/$name"
done
on c "$far ss -Htn sport = 2049"

step "SCTP associations through a cluster IP, to the client's own pod, through a node port, and to the outside"
on c "systemd-run $far socat SCTP4-LISTEN:9000,fork,bind=192.0.2.99 PIPE; head -c 30000 /srv/data >/srv/message"
echoed() { eventually on c "$1 sh -c '(cat /srv/message; sleep 5) | timeout 30 socat - $2 | cmp /srv/message'"; }
echoed 'kubectl exec one -- chroot /host' SCTP4:10.96.0.99:80
echoed 'kubectl exec two -- chroot /host' SCTP4:10.96.0.99:80
echoed "$far" SCTP4:192.0.2.12:30099,bind=192.0.2.99
echoed 'kubectl exec one -- chroot /host' SCTP4:192.0.2.99:9000

step "pods are masqueraded in the host's tunnels"
on c "systemd-run $far socat TCP4-LISTEN:9000,fork PIPE
    ip address add 2001:db8::1/64 dev storage nodad; ip -n far address add 2001:db8::2/64 dev eth0 nodad"
for tunnel in 'ipip 198.51.100.' 'gre 198.51.100.' 'sit mode any 198.51.100.' 'ip6tnl mode any 2001:db8::'; do
    type=${tunnel% *} host=${tunnel##* }
    on c "ip link add vpn up type $type local ${host}1 remote ${host}2; ip address add 172.31.0.1/24 dev vpn
        ip -n far link add vpn up type $type local ${host}2 remote ${host}1; ip -n far address add 172.31.0.2/24 dev vpn"
    for client in 'kubectl exec one -- chroot /host' ''; do echoed "$client" TCP4:172.31.0.2:9000; done
    on c 'ip link delete vpn; ip -n far link delete vpn'
done
on c 'skep net ct list; skep net verify'
vm down c
