#!/bin/bash
# A part of network.sh, with its release and its pods: the custom resources, CoreDNS, the warnings and the tunnel's port.
#
# usage: network-cluster.sh NAME
set -Eeuo pipefail
name=$1
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR

. tests/upstream/docs.sh

apply() { printf -- '---\n%s\n' "$1" | kubectl apply -f - "${@:2}"; }
# says TEXT OBJECT: the API server warns of the object, or refuses it.
says() { (apply "$2" --dry-run=server 2>&1 || true) | grep "$1"; }
from_pod() { kubectl exec "$1" -- sh -c "timeout 3 wget -qO- http://$2/name" >/dev/null 2>&1; }
from_outside() { on outside curl -fsm3 "$1/name" >/dev/null; }
pings() { kubectl exec "$1" -- ping -c1 -W2 "$2" >/dev/null 2>&1; }
policy() {
    echo "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, metadata: {name: test}, spec: {tier: Admin, priority: 1,
 subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: client-2}}}}, egress: [$1]}}"
}

docs "Skep's network"
first=$(get "node/$name-1.example" '.status.addresses[0].address') server=$(get pod/echo-1 .status.podIP):8080
net=${first%.*}

echo "== ClusterNetworkPolicy, with a peer that selects nodes"
apply "$(policy '{action: Deny, to: [{pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: echo}}}}, {nodes: {matchLabels: {edge: "1"}}}]}')"
eventually fails from_pod client-2 "$server"
from_pod client-1 "$server"
pings client-2 "$first"
kubectl label node "$name-1.example" edge=1
eventually fails pings client-2 "$first"
kubectl delete clusternetworkpolicy test
eventually from_pod client-2 "$server"

echo "== Load balancer addresses"
ADDRESSES=$net.100/32 docs "Cluster policies"
kubectl expose pod echo-2 --name balanced --type LoadBalancer --port 80 --target-port 8080
kubectl wait service/balanced --for="jsonpath={.status.loadBalancer.ingress[0].ip}=$net.100" --timeout=2m
eventually from_outside "$net.100"
kubectl delete service/balanced loadbalancerippool/default l2announcement/default

echo "== A Service with times that k8s-openapi cannot read"
has_odd() { skep net service list | grep "^default/odd.*:$1 " >/dev/null; }
kubectl create service clusterip odd --tcp 80
kubectl patch service odd --subresource status -p '{"status": {"conditions": [{"type": "A", "status": "True", "reason": "A"}]}}'
kubectl patch service odd --type json -p '[{"op": "replace", "path": "/spec/ports/0/port", "value": 81},
 {"op": "replace", "path": "/metadata/managedFields/0/time", "value": "9999-12-31T23:59:59Z"}]'
eventually has_odd 81
kubectl delete service odd
eventually fails has_odd 81

echo "== The Corefile is in effect"
kubectl -n kube-system get configmap coredns -o yaml |
    sed 's/^\( *\)ready$/&\n\1rewrite name alias.example echo.default.svc.cluster.local/' | kubectl replace -f -
kubectl -n kube-system delete pods -l k8s-app=kube-dns --wait=false
eventually from_pod client-2 alias.example.

echo "== Objects that need Skep's kubelet or server"
says 'denied.*own DNS server' "$(policy '{action: Accept, to: [{domainNames: [example.com]}]}')"
spec='containers: [{name: a, image: a}], restartPolicy: Never'
fails says Warning "{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {$spec}}"
fails says Warning "{apiVersion: batch/v1, kind: Job, metadata: {name: a}, spec: {template: {spec: {$spec}}}}"
says 'weight has no effect' "{apiVersion: v1, kind: Pod, metadata: {name: a, annotations: {service.skep.io/weight: '5'}}, spec: {$spec}}"
says 'own kernel' "{apiVersion: batch/v1, kind: Job, metadata: {name: a}, spec: {template: {spec: {runtimeClassName: kata, $spec}}}}"
says 'ingress proxy' '{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: a}, spec: {controller: skep.io/gateway-controller}}'

echo "== NodeNetworkPolicy, which leaves another port of the tunnel open"
apply '{apiVersion: skep.io/v1alpha1, kind: NodeNetworkPolicy, metadata: {name: test}, spec: {tier: Admin, priority: 1,
 subject: {nodes: {matchLabels: {edge: "1"}}}, ingress: [{action: Deny, from: [{networks: ['"$net"'.0/24]}]}]}}'
eventually fails from_outside "$first:30070"
eventually from_outside "$net.2:30070"
set_values network.tunnelPort=4789
kubectl -n kube-system rollout status daemonset/skep-network
on 1 ip -details link show type vxlan | grep -o 'dstport 4789'
eventually from_pod client-2 "$server"
skep net verify --cluster
(skep net explain client-2 "$net.254:4789/UDP" || true) | grep tunnel_port
kubectl label node "$name-1.example" edge-
eventually from_outside "$first:30070"
kubectl delete nodenetworkpolicy test
