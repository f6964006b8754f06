#!/bin/bash
# Runs the commands of docs/getting-started/existing-clusters.md for the mode network. Fails if an upgrade loses one request.
#
# usage: network.sh NAME    a cluster of cluster.sh with two nodes, without a pod network and kube-proxy
set -Eeuo pipefail
name=$1 work=$(mktemp -d) loads=()
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
trap 'tell end; wait "${loads[@]}" || true; rm -r "$work"' EXIT
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed: $BASH_COMMAND" >&2' ERR

. tests/upstream/docs.sh

address() { get "node/$name-$1.example" '.status.addresses[0].address'; }
# answers POD NODE|outside|client-NUMBER HOST:PORT
answers() {
    case $2 in
    client-*) kubectl exec "$2" -- sh -c "timeout 3 wget -qO- http://$3/name" 2>/dev/null ;;
    *) on "$2" curl -sm3 "$3/name" ;;
    esac | grep -q "^$1"
}
is_encrypted() { [ "$(skep net node encryption --cluster | grep -cw encrypted)" = 2 ]; }
is_unfit() { kubectl get events --field-selector reason=Unfit | grep "$1"; }

traces() {
    for node in 1 2; do
        on $node sh -c 'find /sys/fs/bpf /var/lib/skep /etc/cni /opt/cni 2>/dev/null; ip -4 route list table all; ip rule; ls /sys/class/net'
        on $node sysctl net.ipv4.{ip_forward,ip_forward_use_pmtu,conf.{all,default,eth0}.rp_filter}
    done | sort
    kubectl get nodes,leases,daemonsets,jobs,roles,clusterroles -A -o yaml | grep -ciE 'skep.?network|skep\.io|SkepIsUp' || true
}

start_pods() {
    for node in 1 2; do
        kubectl apply -f - >/dev/null <<END
---
{apiVersion: v1, kind: Pod, metadata: {name: echo-$node, labels: {app: echo}}, spec: {nodeName: $name-$node.example, terminationGracePeriodSeconds: 1,
 containers: [{name: echo, image: "skep-echo:v1", args: [serve], env: [{name: POD_NAME, value: echo-$node}], ports: [{containerPort: 8080, hostPort: 8070}]}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: client-$node, labels: {app: client-$node}}, spec: {nodeName: $name-$node.example,
 terminationGracePeriodSeconds: 1, containers: [{name: client, image: "busybox:1", command: [sleep, "86399"]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: echo}, spec: {type: NodePort, selector: {app: echo},
 ports: [{name: tcp, port: 80, targetPort: 8080, nodePort: 30070}, {name: udp, port: 80, targetPort: 8080, nodePort: 30070, protocol: UDP}]}}
END
    done
    kubectl wait pods {echo,client}-{1,2} --for=condition=Ready --timeout=3m >/dev/null
}

all_paths_work() {
    for node in 1 2; do
        for from in client-1 client-2 1 2; do eventually answers echo-$node $from "$(get pod/echo-$node .status.podIP):8080"; done
        eventually answers echo-$node client-1 echo.default.svc.cluster.local
        eventually answers echo-$node outside "$(address 1):30070"
        answers echo-$node outside "$(address $node):8070"
        # The gateway has no route to pods, so this needs masquerading.
        kubectl exec client-$node -- ping -c1 -W3 "$(address 1 | sed 's/1$/254/')" >/dev/null
    done
    skep net verify --cluster
}

docs "Skep's network"
before=$(traces)

echo "== A node with another CNI plugin waits"
on 2 touch /etc/cni/net.d/20-other.conflist
docs "Run the pod network" &
installing=$!
eventually is_unfit 20-other.conflist
on 2 test ! -e /opt/cni/bin/skep-cni
on 2 rm /etc/cni/net.d/20-other.conflist
wait $installing
kubectl wait nodes --all --for=condition=NetworkUnavailable=False
kubectl -n kube-system rollout status --timeout=3m deployment/coredns
start_pods
all_paths_work

echo "== NetworkPolicy"
server=$(get pod/echo-2 .status.podIP):8080
kubectl apply -f - <<END
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: echo},
 spec: {podSelector: {matchLabels: {app: echo}}, ingress: [{from: [{podSelector: {matchLabels: {app: client-1}}}]}]}}
END
eventually fails answers echo-2 client-2 "$server"
answers echo-2 client-1 "$server"
(skep net explain client-2 "$server" || true) | grep 'ingress_policy, by default/echo'
kubectl label pod client-1 --overwrite app=other
eventually fails answers echo-2 client-1 "$server"
kubectl delete networkpolicy echo
eventually answers echo-2 client-1 "$server"
eventually answers echo-1 client-2 echo

echo "== New pods take over under load"
client=$PWD/tests/upstream/load.py service=$(get service/echo .spec.clusterIP):80
tell open
load host 1 "$client" "$service"
load pod 1 nsenter --net --target "$(on 1 pgrep -xf 'sleep 86399')" "$client" "$service" "$server"
load outside outside "$client" "$(address 2):30070"
docs Upgrade
set_values probePort=10268
kubectl -n kube-system rollout status daemonset/skep-network
all_paths_work
tell end
for each in "${loads[@]}"; do wait "$each"; done
loads=()

tests/upstream/access.sh
tests/upstream/network-cluster.sh "$name"

echo "== Native routing"
set_values network.routing=native
kubectl -n kube-system rollout status daemonset/skep-network
all_paths_work
if on 1 sh -c 'ip link add probe type wireguard 2>/dev/null && ip link delete probe'; then
    docs "Run the pod network" 2
    eventually is_encrypted
    docs "Run the pod network" 3
    all_paths_work
else
    echo "== Encryption is NOT TESTED: this kernel has no WireGuard"
    set_values network.routing=vxlan
    kubectl -n kube-system rollout status daemonset/skep-network
fi

docs Uninstall
kubectl -n kube-system wait pods -l app.kubernetes.io/name=skep-network --for=delete
diff <(echo "$before") <(traces)
echo "no request was lost, and nothing is left"
