#!/bin/bash
# Compares skep net explain with real connections, beside another CNI plugin.
#
# usage: explain.sh NAME    a cluster of cluster.sh with two nodes, a pod network and kube-proxy
set -Eeuo pipefail
name=$1
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR

. tests/upstream/docs.sh

k() { kubectl -n explain "$@"; }
field() { k get "$1" -o "jsonpath={$2}"; }
# run POD NODE COMMAND…
run() { k run "$1" --image busybox:1 --overrides "{\"spec\": {\"nodeName\": \"$name-$2.example\", \"terminationGracePeriodSeconds\": 0}}" -- "${@:3}"; }
serve() { run "$1" "$2" sh -c "echo $1 >/tmp/index.html; exec httpd -f -p $3 -h /tmp"; }
connects() { k exec client -- timeout 5 wget -qO- "http://$(field "service/$1" .spec.clusterIP)/"; }

# explains CODE TEXT ARGUMENT…
explains() {
    local code=0 out
    out=$(skep net --cluster -n explain explain "${@:3}" 2>&1) || code=$?
    echo "$out"
    [ $code = "$1" ] && grep -q "$2" <<<"$out" && ! grep -q "not attached\|leaves the cluster\|masquerades\|to outside" <<<"$out"
}

check() {
    local node port
    for each in near far; do
        eventually connects $each
        explains 0 "Service explain/$each" client svc/$each

        node=$(get "node/$name-1.example" '.status.addresses[0].address')
        port=$(field service/$each '.spec.ports[0].nodePort')
        on outside curl --noproxy '*' -sSfm5 "$node:$port"
        explains 0 "Service explain/$each" "${node%.*}.254" "$node:$port"
    done

    fails connects loopback
    explains 1 "listens only on 127.0.0.1:8080" client svc/loopback
    fails connects typo
    explains 1 no_backend client svc/typo

    explains 0 "forwarded to explain/near" client http://near/
    fails k exec client -- timeout 5 wget -qO- http://fra/
    explains 1 "the nearest is far" client http://fra/
}

docs "Skep's network"
kubectl create namespace explain
eventually k get serviceaccount default
run client 1 sleep 86396
serve near 1 8080
serve far 2 8080
serve loopback 1 127.0.0.1:8080
for each in near far loopback; do k expose pod $each --type NodePort --port 80 --target-port 8080; done
k create service clusterip typo --tcp 80:8080
k wait pods --all --for=condition=Ready --timeout=3m

docs Observe
explains 1 "kube-proxy serves this node" client svc/near
docs "Take over" 1
docs "Take over" 3
check
docs "Network policies for your CNI plugin's pods"
docs "Take over" 3
check

docs Uninstall
kubectl delete namespace explain
echo "explain: passed"
