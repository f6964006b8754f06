#!/bin/bash
# Moves a Service under load from upstream's binaries to Skep and back, with the guide's commands. Then cuts one cluster off,
# and moves the clients of the old cluster with the chart.
#
# usage: multicluster.sh OLD NEW    a cluster of cluster.sh with a pod network and kube-proxy, and one of Skep.
#                                   `./x cluster --name NEW link OLD` must have connected their networks.
set -Eeuo pipefail
name=$1 new=$2
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR

. tests/upstream/docs.sh
guide=docs/guides/networking/multicluster.md
CHART=deploy/skep-network

# context CLUSTER NAME: a copy of a cluster's kubeconfig, with the name that the guide has.
context() {
    cp "/var/lib/skep/$1/admin.kubeconfig" "$work/$2"
    local KUBECONFIG=$work/$2 current
    export KUBECONFIG
    current=$(kubectl config current-context)
    [ "$current" = "$2" ] || kubectl config rename-context "$current" "$2" >/dev/null
}
k() { kubectl --context "$1" -n shop "${@:2}"; }
router() { ip netns exec "skep-$new-out" "$@"; }

# requests CONTEXT FLAG…: sends requests from a pod of a cluster to its Service web, and prints the counts.
requests() {
    k "$1" exec client -- /skep-echo load --target "$(k "$1" get service web -o 'jsonpath={.spec.clusterIP}'):80" "${@:2}"
}
# summary: the requests that have failed, and those that each cluster has answered, for each line of counts.
summary() {
    python3 -c 'import json, sys
for counts in map(json.loads, sys.stdin):
    old = sum(n for pod, n in counts["by_pod"].items() if pod.startswith("10.244."))
    print(counts["failed"], old, counts["requests"] - counts["failed"] - old)'
}
# is_served CONTEXT FAILED OLD NEW: the counts for 200 requests.
is_served() { [ "$(requests "$1" --count 200 | summary)" = "${*:2}" ]; }

context "$new" new
context "$name" old
export KUBECONFIG=$work/new:$work/old
skep cluster unlink new old --name "old=$name" --force

docs "Link two clusters"
docs "Export a Service"
for each in new old; do
    k $each run client --image skep-echo:v1 -- pause
    k $each wait --for=condition=Ready --timeout=2m pod/client
done

requests new --rate 200 --count 10000 --timeout-ms 10000 >"$work/counts" &
load=$!
docs "Move a Service in steps" 1
docs "Move a Service in steps" 2
wait $load
read -r failed by_old by_new < <(summary <"$work/counts")
echo "moved: $failed requests failed, $by_old were answered by old, $by_new by new"
[ "$failed" = 0 ] && [ "$by_old" -gt 0 ] && [ "$by_new" -gt 0 ]
is_served new 0 200 0

echo "== cut off"
requests new --rate 100 --count 1000 --open-loop --timeout-ms 900 >"$work/counts" &
load=$!
sleep 3
router nft 'table inet cut { chain forward { type filter hook forward priority 0; drop; }; }'
wait $load
read -r failed _ < <(summary <"$work/counts")
echo "connections failed for $((failed * 10)) ms"
is_served new 0 0 200
fails skep cluster status --context new
router nft delete table inet cut
eventually is_served new 0 200 0

(
    export KUBECONFIG=$work/old
    guide=
    docs "Skep's network"
    docs "Observe"
    docs "Take over" 1
    docs "Take over" 3
)
docs "With the chart"
k old annotate --overwrite service web "service.skep.io/clusters=local=0,$new=1"
eventually is_served old 0 0 200
skep net --context old service get shop/web | grep "in cluster $new"
skep cluster status --context old

docs "Unlink"
eventually is_served old 0 200 0
echo passed
