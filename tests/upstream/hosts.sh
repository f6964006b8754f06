#!/bin/bash
# Takes over on a node with an unusual host, and checks that it serves what kube-proxy served.
#
# usage: hosts.sh NAME    a cluster of cluster.sh with two nodes, a pod network and kube-proxy
set -Eeuo pipefail
name=$1
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR

. tests/upstream/docs.sh
. tests/upstream/services.sh

step() { echo "$(date +%T) == $1"; }
answers() { on outside curl --noproxy '*' -sfm3 -o /dev/null "$1/name"; }
# The node port 30071 has a backend on the first node, and 30072 on the second.
is_open() { answers "$1:30071" && answers "$1:30072"; }
is_closed() { ! answers "$1:30071" && ! answers "$1:30072"; }

# plug NUMBER: connects the second node, 192.168.NUMBER.2, with the outside.
plug() {
    on outside sh -ec "ip link add nic$1 up type veth peer eth$1 netns $(<"/var/lib/skep/$name/2/pid")
        ip addr add 192.168.$1.1/24 dev nic$1"
    on 2 sh -ec "ip addr add 192.168.$1.2/24 dev eth$1; ip link set eth$1 up"
}

docs "Skep's network"
address=$(get "node/$NODE" '.status.addresses[0].address')
for node in 1 2; do
    kubectl run "web$node" --image skep-echo:v1 -l "app=web$node" --overrides "{\"spec\": {\"nodeName\": \"$name-$node.example\"}}" -- serve
    kubectl create service nodeport "web$node" --tcp 80:8080 --node-port "3007$node"
done

step "The default route is on an interface that kube-proxy's nodePortAddresses leaves out"
plug 1
plug 2
on 2 ip route replace default via 192.168.1.1
kubectl -n kube-system get configmap kube-proxy -o yaml |
    sed -E "s|^( +nodePortAddresses:).*|\1 [$address/32, 192.168.2.0/23]|" | kubectl replace -f -
docs Observe
docs "Take over" 1
check_addresses() {
    eventually is_open "$address"
    eventually is_open 192.168.2.2
    is_closed 192.168.1.2
}
# The restarted kube-proxy is ready before it has replaced its rules. A request that the old ones served would count as a path in use.
has_new_rules() { on 2 nft list ruleset 2>/dev/null | grep 192.168.2.2 >/dev/null; }
eventually has_new_rules
check_addresses
docs "Take over" 2
check_addresses

step "A new daemon remembers the setting, and serves later interfaces and addresses"
kubectl -n kube-system rollout restart daemonset skep-network
kubectl -n kube-system rollout status daemonset skep-network
check_addresses
plug 3
eventually is_open 192.168.3.2
on 2 ip addr add 192.168.3.9/32 dev lo
eventually is_open 192.168.3.9

step "Strict reverse path filtering is reported"
on 2 sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth2.rp_filter=1
skep net preflight | grep 'strict rp_filter at .*eth2'
on 2 sysctl -qw net.ipv4.conf.eth2.rp_filter=0

step "A firewall sends the node back to kube-proxy, where its rule applies"
on 2 nft 'table ip guard { chain early { type filter hook prerouting priority raw; iifname eth2 tcp dport 30071-30072 drop; }; }'
eventually is_closed 192.168.2.2
is_open "$address"
reaches "$NODE" Unfit
get "node/$NODE" '.status.conditions[?(@.type=="SkepNetwork")].message' | grep 'guard/early (nft ip: drop)'
(skep net preflight || true) | grep guard/early
docs "Host firewalls"
reaches "$NODE" Serving
is_open 192.168.2.2

step "A pod forwards to cluster IPs"
kubectl apply -f - <<END
{apiVersion: v1, kind: Pod, metadata: {name: forwarder}, spec: {nodeName: $NODE, containers: [{name: c, image: "busybox:1",
 command: [sleep, "86398"], securityContext: {capabilities: {add: [NET_ADMIN]}},
 ports: [{containerPort: 81, hostPort: 8071}, {containerPort: 82, hostPort: 8072}]}]}}
END
kubectl wait pod forwarder --for=condition=Ready --timeout=3m
in_pod() { on 2 nsenter --net --target "$(on 2 pgrep -xf 'sleep 86398')" "$@"; }
in_pod sysctl -qw net.ipv4.ip_forward=1
for node in 1 2; do
    in_pod nft "table ip t$node { chain in { type nat hook prerouting priority dstnat; tcp dport 8$node dnat to $(get "service/web$node" .spec.clusterIP):80; }
        chain out { type nat hook postrouting priority srcnat; masquerade; }; }"
    eventually answers "$address:807$node"
done

switch_off() {
    kubectl label node "$NODE" network.skep.io/service-proxy-
    reaches "$NODE" Observing
}
message() { get "node/$NODE" '.status.conditions[?(@.type=="SkepNetwork")].message'; }
goes_back() {
    kubectl label node "$NODE" network.skep.io/service-proxy=skep
    reaches "$NODE" Unfit
    message | grep "$1"
}

step "An uplink that looks like a pod's interface keeps the node with kube-proxy"
on 2 nft delete table ip guard
kubectl -n kube-system get configmap kube-proxy -o yaml |
    sed -E "s|^( +nodePortAddresses:).*|\1 [$address/32, 192.168.0.0/16]|" | kubectl replace -f -
set_values drainTimeout=5s
on outside sh -ec "ip link add nic9 up type veth peer eth9 netns $(<"/var/lib/skep/$name/2/pid")
    ip addr add 192.168.9.1 peer 192.168.9.2 dev nic9"
on 2 sh -ec "ip addr add 192.168.9.2/32 dev eth9; ip link set eth9 up; ip route add 192.168.9.1 dev eth9"
# kube-proxy lists the node's addresses when it starts.
switch_off
eventually is_open 192.168.9.2
goes_back 'from 192.168.9.1 at eth9'
is_open 192.168.9.2
switch_off
on 2 ip link delete eth9

step "So does an address that only kube-proxy's rules have served"
set_values 'nodePortAddresses={primary}'
goes_back 'failed with Skep (192.168.[123]'
eventually is_open 192.168.2.2
set_values probePaths=false
reaches "$NODE" Serving
is_closed 192.168.2.2

step "A kube-proxy that returns unasked is reported"
kubectl -n kube-system patch daemonset kube-proxy --patch '{"spec": {"template": {"spec": {"affinity": null}}}}'
is_reported() { message | grep 'kube-proxy (pod kube-proxy-'; }
eventually is_reported
is_open "$address"

step "Skep serves alongside kube-proxy, also while that restarts"
docs "Keep kube-proxy running"
kubectl -n kube-system rollout restart daemonset kube-proxy
kubectl -n kube-system rollout status daemonset kube-proxy
has_kube_proxy() { on 2 curl -s 127.0.0.1:10249/proxyMode | grep -q tables; }
eventually has_kube_proxy
reaches "$NODE" Alongside
is_open "$address"
skep net --node "$NODE" ct list | grep -q "$address:30071"
switch_off
is_open "$address"

echo "all hosts were served"
