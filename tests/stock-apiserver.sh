#!/bin/sh
# Starts upstream's kube-apiserver on Skep's store, works with it through kubectl, kills the store in between, and
# reports. Exits with 1 on failure.
#
# usage: tests/stock-apiserver.sh SKEP KUBE_APISERVER KUBECTL
set -eu
[ $# = 3 ] || { sed -n '2,5s/^# \{0,1\}//p' "$0"; exit 2; }
skep=$(realpath "$1") apiserver=$(realpath "$2") kubectl=$(realpath "$3")
work=$(mktemp -d /var/tmp/skep-stock.XXXXXX) store='' api='' failed=0
pki=$work/state/pki

finish() {
    for pid in $api $store; do
        kill "$pid" || true
        wait "$pid" || true
    done
    echo "logs: $work"
}
trap finish EXIT
trap 'exit 1' INT TERM

serve() {
    "$skep" store serve --state-dir "$work/state" --listen 127.0.0.1:23790 --history 0s >>"$work/store" 2>&1 &
    store=$!
    until "$skep" store status --state-dir "$work/state" >/dev/null 2>&1; do
        kill -0 $store || { cat "$work/store"; exit 1; }
        sleep 0.1
    done
}

kubectl() {
    "$kubectl" --server https://127.0.0.1:16443 --insecure-skip-tls-verify --token stock "$@"
}

check() {
    what=$1 result=pass
    shift
    echo "== $what" >>"$work/checks"
    "$@" >>"$work/checks" 2>&1 || result=fail failed=1
    echo "$result: $what"
}

serve
openssl genrsa -out "$work/sa.key" 2048 2>/dev/null
echo 'stock,admin,admin,system:masters' >"$work/tokens"
"$apiserver" --etcd-servers https://127.0.0.1:23790 --etcd-cafile "$pki/etcd-ca.crt" \
    --etcd-certfile "$pki/etcd-client.crt" --etcd-keyfile "$pki/etcd-client.key" \
    --secure-port 16443 --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --cert-dir "$work" \
    --token-auth-file "$work/tokens" --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16 \
    --service-account-issuer https://stock --service-account-signing-key-file "$work/sa.key" \
    --service-account-key-file "$work/sa.key" --disable-admission-plugins ServiceAccount >"$work/kube-apiserver" 2>&1 &
api=$!
ready() {
    for _ in $(seq 300); do
        kubectl get --raw /readyz >/dev/null 2>&1 && return
        kill -0 $api || break
        sleep 0.2
    done
    tail -n 20 "$work/kube-apiserver"
    return 1
}
check "the API server becomes ready" ready

create() { kubectl create configmap "$1" --from-literal=key=value; }
check "objects are created" create first
check "objects are listed in pages" kubectl get clusterroles --chunk-size 5
watched() {
    kubectl get configmaps --watch --output name >"$work/watched" &
    watcher=$!
    create second && kubectl patch configmap second --patch '{"data": {"key": "other"}}' && kubectl delete configmap second
    for _ in $(seq 100); do
        [ "$(grep -c configmap/second "$work/watched")" != 3 ] || break
        sleep 0.1
    done
    kill $watcher
    [ "$(grep -c configmap/second "$work/watched")" = 3 ]
}
check "a watch sees each change" watched
check "a deployment is stored" kubectl create deployment web --image web --replicas 2
check "a conflict is noticed" sh -c "! '$kubectl' --server https://127.0.0.1:16443 --insecure-skip-tls-verify --token stock \
    create configmap first"
# Kubernetes keeps events with a lease.
check "events are kept for a time" kubectl create --filename - <<END
{apiVersion: v1, kind: Event, metadata: {name: e, namespace: default}, involvedObject: {kind: Pod, namespace: default, name: p}}
END
leases() { "$skep" store status --state-dir "$work/state" --output json && kubectl get events; }
check "events are listed" leases
again() {
    kill -9 $store
    wait $store || true
    serve
    for _ in $(seq 100); do
        ! create third || return 0
        sleep 0.2
    done
    return 1
}
check "the store is killed, and work goes on" again
check "nothing was lost" kubectl get configmap first third
exit $failed
