#!/bin/sh
# Starts Skep's API server and two of its nodes with upstream's scheduler and controllers, applies every kind of
# workload, and reports. As root. Exits with 1 on failure.
#
# usage: tests/stock-controllers.sh KUBE_SCHEDULER KUBE_CONTROLLER_MANAGER
set -eu
[ $# = 2 ] || { sed -n '2,5s/^# \{0,1\}//p' "$0"; exit 2; }
scheduler=$(realpath "$1") manager=$(realpath "$2")
cd "$(dirname "$0")/.."
name=stock state=/var/lib/skep/stock
logs=$(mktemp -d /var/tmp/skep-stock.XXXXXX) pids='' failed=0
export KUBECONFIG="$state/admin.kubeconfig"

finish() {
    # shellcheck disable=SC2086
    [ -z "$pids" ] || kill $pids || true
    ./x cluster --name "$name" down
    echo "logs: $logs"
}
trap finish EXIT
trap 'exit 1' INT TERM

check() {
    what=$1 start=$(date +%s) result=pass
    shift
    echo "== $what" >>"$logs/checks"
    "$@" >>"$logs/checks" 2>&1 || result=fail failed=1
    echo "$result: $what, $(($(date +%s) - start)) s"
}

./x cluster --name "$name" down
./x cluster --name "$name" up --nodes 2 --server-arg=--without=scheduler,controllers >"$logs/cluster" 2>&1 &
up=$!
until [ -e "$KUBECONFIG" ]; do
    kill -0 $up || { cat "$logs/cluster"; exit 1; }
    sleep 0.2
done

credentials() {
    echo "--kubeconfig=$1 --authentication-kubeconfig=$1 --authorization-kubeconfig=$1 --secure-port=0"
}
# shellcheck disable=SC2046
"$scheduler" $(credentials $state/kube-scheduler.kubeconfig) >"$logs/kube-scheduler" 2>&1 &
pids=$!
pki=$state/server/pki
# shellcheck disable=SC2046
"$manager" $(credentials $state/kube-controller-manager.kubeconfig) --use-service-account-credentials \
    --controllers='*,bootstrap-signer-controller,token-cleaner-controller' \
    --allocate-node-cidrs --cluster-cidr=10.42.0.0/16 --service-cluster-ip-range=10.96.0.0/16 \
    --root-ca-file=$pki/ca.crt --service-account-private-key-file=$pki/sa.key \
    --cluster-signing-kube-apiserver-client-cert-file=$pki/ca.crt --cluster-signing-kube-apiserver-client-key-file=$pki/ca.key \
    --cluster-signing-kubelet-client-cert-file=$pki/ca.crt --cluster-signing-kubelet-client-key-file=$pki/ca.key \
    --cluster-signing-kubelet-serving-cert-file=$pki/node-ca.crt --cluster-signing-kubelet-serving-key-file=$pki/node-ca.key \
    >"$logs/kube-controller-manager" 2>&1 &
pids="$pids $!"
check "two nodes join and become Ready" wait $up

kubectl=$(command -v kubectl || ls "${SKEP_CACHE_DIR:-/var/cache/skep}"/tools/kubectl-*/kubectl | tail -n 1)
within=--timeout=120s
check "every namespace gets a ServiceAccount" "$kubectl" wait $within --for=create serviceaccount/default
"$kubectl" apply -f deploy/demo/echo.yaml -f tests/stock-controllers.yaml >>"$logs/checks"
for workload in deployment/echo statefulset/ordered daemonset/everywhere; do
    check "$workload" "$kubectl" rollout status $within $workload
done
check "job/once" "$kubectl" wait $within --for=condition=complete job/once
check "cronjob/every-minute" "$kubectl" wait $within --for=jsonpath='{.status.lastSuccessfulTime}' cronjob/every-minute
check "a Service leads to its pods" "$kubectl" get --raw /api/v1/namespaces/default/services/echo:http/proxy/
"$kubectl" delete --wait=false deployment/echo >>"$logs/checks"
check "pods go with their Deployment" "$kubectl" wait $within --for=delete pods -l app=echo
"$kubectl" create namespace brief >>"$logs/checks"
check "a namespace ends" "$kubectl" delete $within namespace/brief
exit $failed
