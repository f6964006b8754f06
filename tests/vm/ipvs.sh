#!/bin/bash
# Takes a booted node over from kube-proxy in IPVS mode and gives it back, under load. Fails if one request is lost.
# `./x compare chart` runs this. The API server, an external client and a remote backend are outside the machine, and this script
# stands in for the DaemonSets.
#
# usage: tests/vm/ipvs.sh CACHE_DIRECTORY bookworm|trixie PACKAGES rr|lc|sh|mh nft|legacy
#   PACKAGES is the prefix of upstream's binaries. skep, skep-echo and kubectl must be on the PATH.
. "$(dirname "$0")/diskless.sh"
# The kernel is fetched first. All later processes end with this script.
[ $$ = 1 ] || { unshare --net --pid --fork --kill-child --mount-proc "$0" "$@"; exit; }
set -Eo pipefail
packages=$3 scheduler=$4 backend=$5 loads=()
PATH=$PATH:/usr/sbin KUBECONFIG=$root/kubeconfig
export KUBECONFIG SLOWDOWN=5
trap '[ $BASH_SUBSHELL != 0 ] || { echo "failed: $BASH_COMMAND"; guest "tail -n 25 /*.log; ipvsadm -Ln; ip address"; } >&2' ERR

node=192.0.2.1 outside=192.0.2.254 external=192.0.2.80
declare -A algorithms=([rr]=round-robin [lc]=least-connections [sh]=source-hash [mh]=maglev)

step() { echo "$(date +%T) == $1"; }
fails() { ! "$@"; }
eventually() { for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return; sleep 1; done; false; }
tell() { echo "$1" >>"$work/commands"; }
reaches() { kubectl wait node vm --timeout=10m --for='jsonpath={.status.conditions[?(@.type=="SkepNetwork")].reason}'="$1"; }

# session COMMAND: runs a command in the machine, with this input. The last line of the output is its status.
session() { { echo "$1"; cat; } | busybox nc $node 23; }
guest() { session "$1" </dev/null | awk '/^status [0-9]+$/ { status = $2; next } { print } END { exit status != "0" }'; }
has_server() { guest "ipvsadm -Ln | grep -qF ' $1 '"; }
has_address() { guest "ip address show dev kube-ipvs0 | grep -qF ' $1/'"; }
answers() { guest "timeout 10 wget -qO- http://$1/name" >/dev/null; }
has_algorithm() { guest "skep net --socket /state/run/skep.sock service list -o wide | grep -F 10.96.0.80: | grep -q $1"; }

build_machine() {
    local tool module
    add_binary "$(command -v skep)" skep
    add_binary "$(command -v skep-echo)" skep-echo
    add_binary "$packages/bin/kube-proxy" kube-proxy
    add_binary /usr/bin/python3 python3
    for tool in ip ipset ipvsadm "xtables-$backend-multi"; do add_binary "$(command -v "$tool")" "$tool"; done
    for tool in ip{,6}tables{,-save,-restore}; do ln -s "xtables-$backend-multi" "$root/bin/$tool"; done
    cp --parents --recursive --preserve=timestamps /usr/lib/*/xtables /etc/protocols "$(/usr/bin/python3 -c 'import os; print(os.path.dirname(os.__file__))')" "$root"
    cp "$(dirname "$0")/../upstream/load.py" "$root"
    mkdir "$root/var" "$root/tmp" && ln -s /run "$root/var/run"
    for module in crc32c_generic virtio_pci virtio_net veth dummy br_netfilter sch_ingress cls_bpf inet_diag tcp_diag udp_diag \
        nf_conntrack_netlink nft_{chain_nat,compat,ct,nat,masq,fib_inet,reject_inet,meta_bridge} ip{,6}table_{filter,nat,mangle} ip{,6}t_REJECT \
        xt_{addrtype,comment,conntrack,mark,MASQUERADE,nat,physdev,set,tcpudp} \
        ip_set_{bitmap_port,hash_ip,hash_ipport,hash_ipportip,hash_ipportnet} ip_vs_rr "ip_vs_$scheduler"; do
        add_module "$module"
    done

    cat >"$root/session" <<'END'
read -r command
sh -c "$command" 2>&1
echo "status $?"
END
    # Two pods on a bridge: a backend and a client. The other backend is outside.
    cat >"$root/node" <<END
set -e
/busybox --install -s /bin
# This shell prefers its own.
ip() { /bin/ip "\$@"; }
mount -t bpf bpf /sys/fs/bpf
mount -t cgroup2 cgroup2 /sys/fs/cgroup
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0
ip link set lo up
ip link set eth0 up
ip address add $node/24 dev eth0
ip address add 2001:db8::1/64 dev eth0 nodad
ip route add default via $outside
ip route add default via 2001:db8::254
ip link add cni0 up type bridge
ip address add 10.244.0.1/24 dev cni0
for pod in 2 3; do
    ip netns add pod\$pod
    ip link add veth\$pod up master cni0 type veth peer eth0 netns pod\$pod
    ip -n pod\$pod address add 10.244.0.\$pod/24 dev eth0
    ip -n pod\$pod link set eth0 up
    ip -n pod\$pod route add default via 10.244.0.1
done
nsenter -n/run/netns/pod2 skep-echo serve --pod local >/dev/null &
nc -ll -p 23 -e sh /session
END
}

start_outside() {
    ip link set lo up
    ip tuntap add tap0 mode tap
    ip link set tap0 up
    ip address add $outside/24 dev tap0
    ip address add 2001:db8::254/64 dev tap0 nodad
    ip address add 10.244.1.2/32 dev lo
    ip route add 10.244.0.0/24 via $node
    # The backend listens at all addresses, and must answer datagrams from its own.
    ip route add default via $node src 10.244.1.2 table 80
    ip rule add ipproto udp sport 8080 table 80
    skep-echo serve --pod remote >/dev/null &

    openssl ecparam -genkey -name prime256v1 -out "$work/key"
    echo 'secret,admin,admin,system:masters' >"$work/tokens"
    "$packages/bin/etcd" --data-dir "$work/etcd" 2>"$work/etcd.log" &
    "$packages/bin/kube-apiserver" --etcd-servers http://127.0.0.1:2379 --cert-dir "$work/certs" --token-auth-file "$work/tokens" \
        --advertise-address $outside --service-cluster-ip-range 10.96.0.0/16,fd00:96::/112 --service-account-issuer none \
        --service-account-key-file "$work/key" --service-account-signing-key-file "$work/key" 2>"$work/apiserver.log" &
    cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: it
clusters: [{name: it, cluster: {server: "https://$outside:6443", insecure-skip-tls-verify: true}}]
users: [{name: it, user: {token: secret}}]
contexts: [{name: it, context: {cluster: it, user: it}}]
END
}

# service NAME CLUSTER_IP [SPEC [NODE_PORT]]
service() {
    local family=IPv4 endpoints='[{addresses: [10.244.0.2], nodeName: vm}, {addresses: [10.244.1.2], nodeName: other}]'
    [[ $2 != *:* ]] || family=IPv6 endpoints='[{addresses: ["2001:db8::254"]}]'
    kubectl apply -f - >/dev/null <<END
---
{apiVersion: v1, kind: Service, metadata: {name: $1}, spec: {clusterIP: "$2", ipFamilies: [$family], ${3:+$3,}
 ports: [{name: tcp, port: 80, nodePort: ${4:-0}}, {name: udp, port: 80, nodePort: ${4:-0}, protocol: UDP}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: $1, labels: {kubernetes.io/service-name: $1}},
 addressType: $family, endpoints: $endpoints, ports: [{name: tcp, port: 8080}, {name: udp, port: 8080, protocol: UDP}]}
END
}

start_kube_proxy() {
    guest "kube-proxy --kubeconfig /kubeconfig --hostname-override vm --cluster-cidr 10.244.0.0/16 --proxy-mode ipvs \
        --ipvs-scheduler $scheduler --ipvs-exclude-cidrs 192.0.2.99/32 --ipvs-udp-timeout 1m </dev/null >>/kube-proxy.log 2>&1 & echo \$! >/kube-proxy.pid"
}

start_skep() {
    guest "skep node --only service-proxy --name vm --kubeconfig /kubeconfig --state-dir /state --node-ip $node,2001:db8::1 --keep \
        --takeover label --claim-timeout 10m --drain-timeout 10m --conntrack-timeouts udp-stream=30s </dev/null >>/skep.log 2>&1 & \
        echo \$! >/skep.pid"
}

stop() { guest "kill \$(cat /$1.pid); while [ -e /proc/\$(cat /$1.pid)/exe ]; do sleep 1; done"; }

# load LABEL COMMAND…
load() {
    (tail -n+1 -f "$work/commands" || true) | "${@:2}" 2>&1 | sed -u "s/^/$1: /" | tee "$work/load.$1" &
    loads+=("$1")
}

# ask_from_ports ADDRESS PORT: each of some fixed client ports must get an answer.
ask_from_ports() {
    /usr/bin/python3 -c 'import socket, sys
for port in range(20000, 20008):
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.settimeout(30)
    client.bind(("", port))
    client.connect((sys.argv[1], int(sys.argv[2])))
    client.send(b"ping")
    client.recv(99)' "$@"
}

take_over() {
    kubectl label node vm network.skep.io/service-proxy=skep
    reaches TakingOver
    tell open
    sleep 5
    stop kube-proxy
    reaches Serving
    tell open
}

step "Boot"
build_machine
start_outside
trap 'exit 1' TERM
(boot "/busybox sh /node" -m 3072 -cpu max -netdev tap,id=net,ifname=tap0,script=no -device virtio-net-pci,romfile=,netdev=net || kill $$) &
eventually kubectl get namespace kube-node-lease
kubectl create -f - <<<"{\"apiVersion\": \"v1\", \"kind\": \"Node\", \"metadata\": {\"name\": \"vm\"}, \"status\": {\"addresses\": [
    {\"type\": \"InternalIP\", \"address\": \"$node\"}, {\"type\": \"InternalIP\", \"address\": \"2001:db8::1\"}]}}"
service load 10.96.0.80 "type: NodePort, externalIPs: [$external]" 30080
service local 10.96.0.81 "type: NodePort, externalTrafficPolicy: Local" 30081
service idle 10.96.0.82 "type: NodePort" 30082
service six fd00:96::80
eventually guest uname -r

step "kube-proxy serves, beside a virtual server of someone else"
start_kube_proxy
guest "ipvsadm -A -t 192.0.2.99:6443 -s rr"
eventually answers 10.96.0.80
eventually answers "[fd00:96::80]"
eventually curl --noproxy '*' -sfm5 $node:30081/name
start_skep
reaches Observing
has_algorithm "${algorithms[$scheduler]}"
tell open
load host session "SLOWDOWN=$SLOWDOWN python3 /load.py 10.96.0.80:80"
load pod session "SLOWDOWN=$SLOWDOWN nsenter -n/run/netns/pod3 python3 /load.py 10.96.0.80:80"
load outside /usr/bin/python3 "$root/load.py" $node:30080 $node:30081 $external:80
# A connected UDP socket of the host has the cluster IP as its source.
guest "mkfifo /later; python3 -uc 'import socket; idle = socket.socket(type=socket.SOCK_DGRAM); idle.connect((\"10.96.0.82\", 80)); \
    print(idle.getsockname()); open(\"/later\").read(); idle.send(bytes(1)); idle.recv(99); print(\"answered\")' </dev/null >/idle.log 2>&1 &"
eventually guest "grep -qF 10.96.0.82 /idle.log"
for client in 10.96.0.80 10.244.0.3 $outside; do
    eventually guest "[ \$(ipvsadm -Lnc | grep -c 'ESTABLISHED $client:') -ge 2 ]"
done
sleep 10

step "Skep takes over, and IPVS keeps only what has connections"
# These flows must outlast the takeover, also on a slow machine.
guest "ipvsadm --set 0 0 240"
ask_from_ports $node 30080
guest "ipvsadm --set 0 0 60"
take_over
# IPVS still has those flows, and must not take the replies to new ones with the same ports.
ask_from_ports $node 30081
guest "ipvsadm -Ln"
has_server 10.96.0.80:80
has_address 10.96.0.80
has_server 192.0.2.99:6443
# The takeover has tried this Service, and IPVS keeps a closed connection for two minutes.
eventually fails has_server 10.96.0.82:80
eventually fails has_server $node:30082
eventually fails has_address 10.96.0.82
guest "! ipvsadm -Ln | grep -E 'Masq +[1-9]'"
answers 10.96.0.82
answers "[fd00:96::80]"
guest "echo ping >/later"
eventually guest "grep -qx answered /idle.log"
service late 10.96.0.83
eventually answers 10.96.0.83

step "The algorithm outlasts kube-proxy and the daemon"
stop skep
start_skep
eventually has_algorithm "${algorithms[$scheduler]}"
sleep 10

step "kube-proxy returns"
kubectl label node vm network.skep.io/service-proxy-
reaches HandingBack
start_kube_proxy
reaches Draining
guest "! ipvsadm -Ln | grep -E 'Masq +0'"
sleep 10
tell close
reaches Observing
answers 10.96.0.82
answers 10.96.0.83
answers "[fd00:96::80]"
sleep 5

tell end
for each in "${loads[@]}"; do
    eventually grep -q requests, "$work/load.$each"
    grep -q ' 0 failed' "$work/load.$each"
done

step "Without connections, only the address that the node answers ARP for is left"
take_over
eventually guest "[ \"\$(ipvsadm -Ln | grep -c '^[TU]')\" = 1 ]" || eventually guest "[ \"\$(ipvsadm -Ln | grep -c '^[TU]')\" = 1 ]"
fails has_address 10.96.0.80
ip neighbor flush dev tap0
curl --noproxy '*' -sfm10 -o /dev/null $external/name

step "With strict ARP, the interface goes too"
guest "sysctl -qw net.ipv4.conf.all.arp_ignore=1"
eventually fails guest "ip link show kube-ipvs0"
has_server 192.0.2.99:6443
answers 10.96.0.80
echo "no request was lost"
