#!/bin/bash
# Runs the commands of docs/getting-started/existing-clusters.md under load, from observing to uninstalling. Fails if one request is lost.
#
# usage: service-proxy.sh NAME    a cluster of cluster.sh with two nodes, a pod network and kube-proxy
set -Eeuo pipefail
name=$1 work=$(mktemp -d) loads=()
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
trap 'tell end; wait "${loads[@]}" || true; rm -r "$work"' EXIT
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed: $BASH_COMMAND" >&2' ERR

reaches() { kubectl wait node "$1" --timeout=3m --for='jsonpath={.status.conditions[?(@.type=="SkepNetwork")].reason}'="$2"; }

. tests/upstream/docs.sh

# Both proxies answer the health checks of load balancers, and name themselves.
is_served_by() {
    for port in 10256 "$(get service/load-local .spec.healthCheckNodePort)"; do
        on "$1" curl -sfo /dev/null "$(get "node/$name-$1.example" ".status.addresses[0].address"):$port/healthz" || return
    done
    on "$1" curl -s 127.0.0.1:10249/proxyMode | grep -q "$2"
}

# A Service that the former proxy has never seen.
serves_changes() {
    kubectl expose service load --name late --port 80 --target-port 8080 --protocol TCP >/dev/null
    for node in 1 2; do eventually on $node curl -sfm2 -o /dev/null "$(get service/late .spec.clusterIP)/name"; done
    kubectl delete service late >/dev/null
}

traces() {
    for node in 1 2; do
        on $node sh -c 'find /sys/fs/bpf /var/lib/skep /etc/cni /opt/cni 2>/dev/null; ip route; ip rule; ls /sys/class/net; nft list tables'
    done | sort
    kubectl get nodes,daemonsets,jobs,serviceaccounts,clusterroles -A -o yaml | grep -ciE 'skep-?network|^ *network.skep.io' || true
}

start_load() {
    local ports='[{name: tcp, port: 80, targetPort: 8080, nodePort: @}, {name: udp, port: 80, targetPort: 8080, nodePort: @, protocol: UDP}]'
    kubectl apply -f - >/dev/null <<END
---
{apiVersion: v1, kind: Service, metadata: {name: load}, spec: {type: NodePort, selector: {app: load}, ports: ${ports//@/30070}}}
---
{apiVersion: v1, kind: Service, metadata: {name: load-local},
 spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {app: load}, ports: ${ports//@/30071}}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: load}, spec: {selector: {matchLabels: {app: load}},
 template: {metadata: {labels: {app: load}}, spec: {containers: [{name: echo, image: "skep-echo:v1", args: [serve]}]}}}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: client}, spec: {selector: {matchLabels: {app: client}},
 template: {metadata: {labels: {app: client}}, spec: {containers: [{name: client, image: "busybox:1", command: [sleep, "86399"]}]}}}}
END
    for each in load client; do kubectl rollout status --timeout=3m daemonset/$each >/dev/null; done
    serves_changes
    local client=$PWD/tests/upstream/load.py service address
    service=$(get service/load .spec.clusterIP):80
    tell open
    for node in 1 2; do
        address=$(get "node/$name-$node.example" '.status.addresses[0].address')
        load "host $node" $node "$client" "$service"
        load "pod $node" $node nsenter --net --target "$(on $node pgrep -xf 'sleep 86399')" "$client" "$service"
        load "outside $node" outside "$client" "$address:30070" "$address:30071"
    done
}

# hand_back NODE COMMAND…: Skep must keep its open connections until they are closed.
hand_back() {
    "${@:2}" &
    local command=$!
    reaches "$1" Draining
    serves_changes
    sleep 5
    reaches "$1" Draining
    tell close
    wait $command
    [ -z "$(kubectl get events --field-selector reason=DrainTimeout -o name)" ]
}

docs "Skep's network"
start_load
before=$(traces)

docs Observe
tests/upstream/access.sh
docs "Take over" 1
eventually is_served_by 2 tables

echo "== A node on which Skep cannot start keeps kube-proxy"
set_values 'extraArgs={--interface=lo},maxUnavailable=100%'
reaches "$NODE" Unfit
kubectl label node "$NODE" network.skep.io/service-proxy=skep
serves_changes
eventually is_served_by 2 tables
kubectl get events --field-selector reason=Unfit | grep 'not a valid external interface'

echo "== So does a node with IPVS, even while no kube-proxy answers"
on 2 ip link add kube-ipvs0 type bridge
set_values 'extraArgs={--healthz-bind-address=127.0.0.1:10999}'
eventually sh -c 'kubectl get events --field-selector reason=Unfit | grep kube-ipvs0'
kubectl label node "$NODE" network.skep.io/service-proxy-
# A drain waits for idle UDP flows to expire.
set_values 'extraArgs={--conntrack-timeouts=udp-stream=30s}'
on 2 ip link delete kube-ipvs0
reaches "$NODE" Observing

docs "Take over" 2
tell open
eventually is_served_by 2 ebpf
eventually is_served_by 1 tables
docs "Take over" 3
tell open
serves_changes

docs Upgrade
echo "== New pods take over, and an uninstall without kube-proxy is refused"
fails helm upgrade skep "$CHART" -n kube-system --reset-then-reuse-values --set mode=network
set_values maxUnavailable=1,drainTimeout=2m
kubectl -n kube-system rollout status daemonset/skep-network
kubectl -n kube-system patch daemonset kube-proxy --patch 'spec: {template: {spec: {nodeSelector: {absent: "true"}}}}'
fails helm uninstall skep -n kube-system
kubectl -n kube-system logs job/skep-network-uninstall | grep 'refusing to uninstall'
docs Uninstall 2
docs Upgrade
kubectl wait nodes --all --for=condition=SkepNetwork
kubectl -n kube-system patch daemonset kube-proxy --patch 'spec: {template: {spec: {nodeSelector: {absent: null}}}}'
serves_changes

hand_back "$NODE" docs "Go back"
eventually is_served_by 2 tables
tell open
kubectl cordon "$name"-{1,2}.example
hand_back "$name-1.example" docs Uninstall
kubectl -n kube-system wait pods -l app.kubernetes.io/name=skep-network --for=delete
eventually is_served_by 1 tables
serves_changes
diff <(echo "$before") <(traces)

tell end
for each in "${loads[@]}"; do wait "$each"; done
echo "no request was lost, and nothing is left"
