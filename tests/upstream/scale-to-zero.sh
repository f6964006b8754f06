#!/bin/bash
# Scales workloads to zero with the documented commands, and wakes them in every way. Checks who may have a workload scaled.
#
# usage: scale-to-zero.sh NAME [MODE…]    a cluster of cluster.sh with two nodes. With a pod network and kube-proxy, the modes
#                                         are service-proxy and chained. Without both, the mode is network.
set -Eeuo pipefail
name=$1 modes=("${@:2}")
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR

. tests/upstream/docs.sh

CONTROLLER=system:serviceaccount:kube-system:skep-network-controller
# Each has a workload and a Service of its name, on node 2. Its client is on the node with that number.
CALLERS=(pod-1 pod-2 udp-1 udp-2 new-1 new-2 host-1 host-2 outside-1 outside-2)
step() { echo "$(date +%T) == $mode: $1"; }
k() { kubectl -n shop "$@"; }
field() { k get "$1" -o "jsonpath={$2}"; }
has_replicas() { [ "$(field "$1" .spec.replicas)" = "$2" ]; }
has_no_state() { [ -z "$(kubectl get "$@" -o 'jsonpath={..conditions}')" ]; }
# says TEXT COMMAND…: the API server or Helm warns, or refuses.
says() { local out; out=$("${@:2}" 2>&1) || true; grep -q "$1" <<<"$out" || { echo "not \"$1\": $out" >&2; false; }; }
# run POD NODE FLAG…
run() { k run "$1" --image busybox:1 --overrides "{\"spec\": {\"nodeName\": \"$name-$2.example\", \"terminationGracePeriodSeconds\": 0}}" "${@:3}"; }
calls() { k exec "$1" -- timeout "${3:-60}" wget -qO- "http://$(field "service/$2" .spec.clusterIP)/name" | grep "^$2"; }

# workload NAME [KIND [REPLICAS]]
workload() {
    echo "---
{apiVersion: apps/v1, kind: ${2:-Deployment}, metadata: {name: $1}, spec: {replicas: ${3:-1}, selector: {matchLabels: {app: $1}},
 template: {metadata: {labels: {app: $1}}, spec: {nodeName: $name-2.example, terminationGracePeriodSeconds: 1, containers: [
  {name: echo, image: 'skep-echo:v1', args: [serve], env: [{name: POD_NAME, value: $1}],
   readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1, timeoutSeconds: 5}}]}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: $1}, spec: {type: NodePort, selector: {app: $1},
 ports: [{name: tcp, port: 80, targetPort: 8080}, {name: udp, port: 80, targetPort: 8080, protocol: UDP}]}}"
}

# sleeper NAME [KIND [FLAG…]]
sleeper() { k annotate --overwrite service "$1" service.skep.io/idle-seconds=8 "service.skep.io/scale-target=${2:-deployment}/$1" "${@:3}"; }

asleep() {
    local each
    k wait --for=condition=Asleep --timeout=3m "${@/#/service/}" >/dev/null
    for each; do k wait --for=delete --timeout=1m pods -l "app=$each"; done
}

# wakes CALLER: its one attempt must be answered.
wakes() {
    local node=${1#*-} address
    address=$(field "service/$1" .spec.clusterIP)
    case $1 in
    pod-*) calls "client-$node" "$1" ;;
    udp-*)
        on "$node" nsenter --net --target "$(on "$node" pgrep -xf "sleep 8639$node")" python3 -c "import socket
it = socket.socket(type=socket.SOCK_DGRAM); it.settimeout(60); it.connect(('$address', 80)); it.send(b'?'); print(it.recv(999))" | grep -o "$1"
        ;;
    new-*)
        run "first-$node" "$node" -l role=client --restart Never -- wget -qO- "http://$address/name" >/dev/null
        k wait "pod/first-$node" --for='jsonpath={.status.phase}=Succeeded' --timeout=90s
        ;;
    host-*) on "$node" curl -sSfm60 "$address/name" | grep "^$1" ;;
    outside-*)
        address=$(get "node/$name-$node.example" '.status.addresses[0].address'):$(field "service/$1" '.spec.ports[0].nodePort')
        on outside curl --noproxy '*' -sSfm60 "$address/name" | grep "^$1"
        ;;
    esac || { echo "$1 got no answer" >&2; false; }
}

install() {
    if [ "$mode" = network ]; then
        docs "Run the pod network"
    else
        docs Observe
        docs "Take over" 1
        [ "$mode" = service-proxy ] || docs "Network policies for your CNI plugin's pods"
        docs "Take over" 3
    fi
    kubectl create namespace shop
    docs "Scale to zero" 1
}

check_access() {
    local token=(k --as "$CONTROLLER" --dry-run=server) editor=(--as editor --dry-run=server) set
    set=$(k get replicasets -l app=web -o name)
    set=/apis/apps/v1/namespaces/shop/replicasets/${set#*/}
    as_controller PATCH "$set" '{"spec": {"replicas": 5}}' >/dev/null
    "${token[@]}" annotate --overwrite deployment/web service.skep.io/before-sleep=x
    says "may change only" "${token[@]}" set image deployment/web echo=other
    says "may change only" "${token[@]}" annotate deployment/web other=x
    says "may change only" "${token[@]}" label deployment/web other=x
    says "may change only" as_controller PATCH "$set" '{"spec": {"minReadySeconds": 5}}'
    says forbidden as_controller PUT /apis/apps/v1/namespaces/default/deployments/unlisted/scale "$(kubectl get deployment unlisted --subresource scale -o json)"
    [ "$mode" = network ] || says "may change only" as_controller PUT /api/v1/namespaces/shop/services/web/status \
        "$(k get service web -o json | sed 's/"300"/"1"/')"

    k create role editor --verb get,patch --resource services,services/status
    k create rolebinding editor --role editor --user editor
    eventually k "${editor[@]}" label service web other=x
    says "cannot update its subresource scale" sleeper web deployment "${editor[@]}"
    says "cannot update its subresource scale" k "${editor[@]}" annotate service web service.skep.io/{idle-seconds,scale-target}-
    says "cannot update its subresource scale" k "${editor[@]}" patch service web -p '{"spec": {"selector": {"app": "other"}}}'
    says "cannot update its subresource scale" k "${editor[@]}" patch service pod-1 --subresource status \
        -p '{"metadata": {"annotations": {"service.skep.io/scale-target": "deployment/web"}}}'
    says "only Skep's controller" k "${editor[@]}" patch service web --subresource status \
        -p '{"status": {"conditions": [{"type": "Asleep", "message": "deployments.apps/other"}]}}'
    says extraResources sleeper web rollouts.example.com --dry-run=server
    k create role scaler --verb patch --resource deployments/scale --resource-name web
    k create rolebinding scaler --role scaler --user editor
    eventually sleeper web deployment "${editor[@]}"
}

# as_controller METHOD PATH JSON. kubectl would get the object first, which the role does not allow.
as_controller() {
    local type=json
    [ "$1" = PUT ] || type=merge-patch+json
    curl -sSk --fail-with-body --noproxy '*' -X "$1" -d "$3" -H "Content-Type: application/$type" \
        -H "Authorization: Bearer $(kubectl -n kube-system create token skep-network-controller)" "$SERVER$2?dryRun=All"
}

check_policies() {
    k apply -f - <<<"---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
 spec: {podSelector: {matchLabels: {app: closed}}, ingress: [{from: [{podSelector: {matchLabels: {role: client}}}]}]}}"
    asleep closed
    fails calls stranger closed 8
    has_replicas deployment/closed 0
    calls client-1 closed
}

check_uninstall() {
    local node
    asleep web store
    docs Uninstall
    has_replicas deployment/web 2
    has_replicas statefulset/store 1
    has_no_state services -A
    fails grep before-sleep <<<"$(k get deployments,statefulsets -o yaml)"
    fails grep skep <<<"$(kubectl get leases,roles,rolebindings,validatingadmissionpolicies -A -o name)"
    for node in 1 2; do on $node test ! -e /sys/class/net/skep-wait -a ! -e /sys/fs/bpf/skep; done
    [ "$mode" = network ] || eventually calls client-1 web 2
}

test_mode() {
    local each waking=()
    install
    {
        for each in "${CALLERS[@]}" closed spoiled; do workload "$each"; done
        workload web Deployment 2
        workload store StatefulSet
    } | k apply --server-side -f - >/dev/null
    workload unlisted | kubectl apply -f -
    for each in 1 2; do run "client-$each" $each -l role=client -- sleep "8639$each"; done
    run stranger 1 -- sleep 86397
    k wait deployments --all --for=condition=Available --timeout=3m >/dev/null
    k wait pods --all --for=condition=Ready --timeout=3m >/dev/null
    docs "Scale to zero" 2
    k wait service/web --for=condition=Asleep=False

    step "Only who may scale a workload has it scaled, and the controller can do nothing else"
    check_access
    says "not in the chart's scaleToZero.namespaces" sleeper unlisted deployment -n default

    step "Workloads sleep despite their probes, but not while they are used"
    k exec client-1 -- sh -c "touch /used; while [ -e /used ]; do wget -qO /dev/null $(field service/web .spec.clusterIP)/name && touch /called; sleep 1; done" &
    eventually k exec client-1 -- rm /called
    for each in web "${CALLERS[@]}" closed spoiled; do sleeper "$each" >/dev/null; done
    sleeper store statefulset
    asleep "${CALLERS[@]}" spoiled store
    events=$(k get events --field-selector involvedObject.name=web)
    fails grep ScaledToZero <<<"$events"
    k exec client-1 -- rm /used
    wait $!
    [ "$(get deployment/unlisted .spec.replicas)" = 1 ]
    has_no_state service/unlisted

    step "Each kind of client wakes a workload, on its own node and on another"
    for each in "${CALLERS[@]}"; do
        wakes "$each" &
        waking+=($!)
    done
    for each in "${waking[@]}"; do wait "$each"; done
    calls client-1 store

    step "A server-side apply with replicas has no conflict"
    asleep web
    workload web Deployment 2 | k apply --server-side -f -

    step "After a bad release during the sleep, the previous one serves"
    k set image deployment/spoiled echo=localhost/absent:1
    calls client-1 spoiled
    fails k rollout status deployment/spoiled --timeout=3s

    if [ "$mode" != service-proxy ]; then
        step "A client that a policy denies wakes nothing"
        check_policies
    fi

    step "A namespace stays listed while it has such a Service, and a Service without the annotations wakes"
    says "cannot remove shop" helm upgrade skep "$CHART" -n kube-system --reset-then-reuse-values --set-json 'scaleToZero.namespaces=[]'
    asleep pod-1
    k annotate service pod-1 service.skep.io/{idle-seconds,scale-target}-
    eventually has_no_state -n shop service/pod-1
    has_replicas deployment/pod-1 1
    k delete deployments,services "${CALLERS[@]}" --wait=false >/dev/null

    if [ "$mode" != network ]; then
        step "Workloads wake when a node returns to kube-proxy"
        asleep web
        docs "Go back to kube-proxy"
        # A node has 10 minutes from its creation to switch to Skep.
        k wait deployment/web --for='jsonpath={.spec.replicas}=2' --timeout=11m
        eventually calls client-2 web 2
        docs "Take over" 3
    fi

    step "Uninstalling wakes all workloads, and leaves nothing"
    check_uninstall
    workload unlisted | kubectl delete -f -
    [ "$mode" = network ] || kubectl delete namespace shop --timeout=3m
}

docs "Skep's network"
if [ ${#modes[@]} = 0 ]; then
    if kubectl -n kube-system get daemonset kube-proxy &>/dev/null; then modes=(service-proxy chained); else modes=(network); fi
fi
for mode in "${modes[@]}"; do test_mode; done
echo "scale to zero: passed in ${modes[*]}"
