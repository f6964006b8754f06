#!/bin/bash
# Compares what skep net shows beside kube-proxy with real connections, and then as a service proxy.
#
# usage: observe.sh NAME    a cluster of cluster.sh with two nodes, a pod network and kube-proxy
set -Eeuo pipefail
name=$1
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR

. tests/upstream/docs.sh

k() { kubectl -n observe "$@"; }
net() { skep net --cluster "$@"; }
field() { k get "$1" -o "jsonpath={$2}"; }
# run POD NODE COMMAND…
run() { k run "$1" --image busybox:1 --overrides "{\"spec\": {\"nodeName\": \"$name-$2.example\", \"terminationGracePeriodSeconds\": 0}}" -- "${@:3}"; }
serve() { run "$1" "$2" sh -c "echo $1 >/tmp/index.html; exec httpd -f -p $3 -h /tmp"; }
connects() { k exec client -- timeout 5 wget -qO- "http://$1/"; }

# shows PATTERN ARGUMENT…
shows() { net "${@:2}" | grep -E "$1"; }

# refuses TEXT ARGUMENT…: the command fails, with one line.
refuses() {
    local out
    if out=$(net "${@:2}" 2>&1); then false; fi
    echo "$out"
    [ "$(wc -l <<<"$out")" = 1 ] && grep -q "$1" <<<"$out"
}

# The rules, qdiscs and programs at the interfaces of the first node.
packet_path() { on 1 sh -c 'nft --stateless list ruleset; tc qdisc; bpftool net | grep -v "^ *$"' 2>/dev/null; }

# Records the packet path once kube-proxy has written the last of the Services.
is_settled() {
    packet_path >"$work/before"
    sleep 3
    grep -q "dnat to $(field pod/loopback .status.podIP):" "$work/before" && packet_path | cmp -s "$work/before" -
}

# What both modes show.
check_names() {
    connects near
    connects far
    fails connects loopback
    fails connects typo
    connects "$(field pod/other .status.podIP):8080"

    local client='observe/client \([0-9.]+\) ->'
    for each in near far other; do shows "forwarded +TCP +$client observe/$each " flows --since 1m; done
    shows "refused +TCP +$client observe/loopback .* service observe/loopback +reason reset" flows --since 1m
    shows "refused +TCP +$client .* service observe/typo.* reason no_backend" flows --since 1m --pod observe/client
    shows "$client observe/other " flows --since 1m --pod observe/other
    shows "^no_backend +[1-9]" drops
    shows "^observe/typo[^ ]* +0 +[1-9]" service stats
    eventually shows "^observe/client +observe/far +observe/far " traffic --by pair
    eventually shows "^observe/client +observe/echo +observe/echo +1 +[0-9.]+ KiB" traffic --by pair

    fails net check svc/observe/balancer >"$work/check"
    grep "has a load balancer controller" "$work/check"
    refuses "the mode chained or network" endpoint list
    refuses "the mode chained or network" policy get observe/client
    refuses "another CNI plugin" node ipcache list
    refuses "does not work with the chart" lag
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
docs "Skep's network"
kubectl create namespace observe
eventually k get serviceaccount default
run client 1 sleep 86396
run echo 2 nc -ll -p 7 -e cat
serve near 1 8080
serve far 2 8080
serve other 2 8080
serve loopback 1 127.0.0.1:8080
for each in near far loopback; do k expose pod $each --type NodePort --port 80 --target-port 8080; done
k expose pod echo --port 7
k create service clusterip typo --tcp 80:8080
k create service loadbalancer balancer --tcp 80:8080
k wait pods --all --for=condition=Ready --timeout=3m
for each in near far; do eventually connects $each; done
eventually k exec client -- nc -w 1 echo 7
# A connection that is older than the daemon.
k exec client -- sh -c 'setsid sh -c "while :; do head -c 1000 /dev/zero; sleep 1; done | nc echo 7" >/dev/null 2>&1 &'

eventually is_settled
docs Observe
set_values "extraArgs={--flow-export-file=/var/lib/skep/flows.jsonl}"
kubectl -n kube-system rollout status daemonset skep-network
packet_path | diff "$work/before" -
shows "kube-proxy serves 2 of 2 nodes" status
check_names
eventually on 1 grep -q observe/loopback /var/lib/skep/flows.jsonl
shows "^observe/far +1 +0 +0 " service stats
shows "UDP +observe/client .* -> kube-system/coredns" flows --since 1m

node=$(get "node/$name-1.example" '.status.addresses[0].address')
on outside curl --noproxy '*' -sSfm5 "$node:$(field service/far '.spec.ports[0].nodePort')"
shows "^observe/far +2 +0 +0 " service stats
fails shows ingress_policy drops
refuses "use conntrack" ct list
docs "Watch traffic"

# The catalog expects no other faults.
k delete service typo balancer
SKEP_UPSTREAM=$name ./x test faults_are_found_beside_kube_proxy
k create service clusterip typo --tcp 80:8080
k create service loadbalancer balancer --tcp 80:8080

docs "Take over" 1
docs "Take over" 3
fails shows observe_ prog list
check_names

docs Uninstall
kubectl delete namespace observe
echo "observe: passed"
