#!/bin/bash
# Checks who can reach the chart's daemons, and what a daemon's token can change. Checks the same for the uninstall Job, whose
# role exists meanwhile.
# Needs KUBECONFIG for a cluster of two nodes, with the chart in kube-system in any mode.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

# refused TEXT COMMAND…
refused() {
    if "${@:2}" >"$work/out" 2>&1 || ! grep -q "$1" "$work/out"; then
        echo "not refused with \"$1\": ${*:2}: $(cat "$work/out")" >&2
        exit 1
    fi
}

read -r pod own other <<<"$(kubectl -n kube-system get pods -l app.kubernetes.io/name=skep-network \
    -o 'jsonpath={.items[0].metadata.name} {.items[*].spec.nodeName}')"
mode=$(kubectl -n kube-system get daemonset skep-network -o 'jsonpath={.metadata.labels.network\.skep\.io/mode}')
token=$(kubectl -n kube-system create token skep-network --bound-object-kind Pod --bound-object-name "$pod")
kubectl config view --flatten >"$work/stolen"
stolen() { kubectl --kubeconfig "$work/stolen" "$@"; }
stolen config set-credentials stolen --token "$token"
stolen config set-context --current --user stolen

# patch PATH JSON. kubectl would get the Node first, which the role does not allow.
patch() {
    curl -sSk --fail-with-body --noproxy '*' -X PATCH -H "Authorization: Bearer $token" -d "$2" \
        -H 'Content-Type: application/strategic-merge-patch+json' \
        "$(stolen config view --minify -o 'jsonpath={..server}')/api/v1/nodes/$1?dryRun=All"
}
report='{"metadata": {"labels": {"network.skep.io/serving": "x"}},
    "status": {"conditions": [{"type": "SkepNetwork", "status": "Unknown"}]}}'
patch "$own/status" "$report" >/dev/null
refused "only its own Node" patch "$other/status" "$report"
refused "change to metadata.labels" patch "$own/status" '{"metadata": {"labels": {"trusted": "true"}}}'
refused "change to metadata.labels" patch "$own/status" '{"metadata": {"labels": null}}'
refused "change to metadata.annotations" patch "$own/status" '{"metadata": {"annotations": {"a": "b"}}}'
refused "change to metadata" patch "$own/status" '{"metadata": {"finalizers": ["example.com/keep"]}}'
refused "change to status" patch "$own/status" '{"status": {"addresses": [{"type": "ExternalIP", "address": "192.0.2.1"}]}}'
refused "no conditions but" patch "$own/status" '{"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}'
refused "change to spec\|cannot patch" patch "$own" '{"spec": {"unschedulable": true}}'

# lease NAME HOLDER [METADATA]
lease() {
    local owner="{apiVersion: v1, kind: Node, name: $own, uid: $(kubectl get node "$own" -o 'jsonpath={.metadata.uid}')}"
    local shape="labels: {skep.io/address-election: ''}, annotations: {skep.io/via: ''}"
    stolen -n kube-node-lease create --dry-run=server --validate=false -f - <<<"---
{apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {holderIdentity: $2},
 metadata: {name: $1, ownerReferences: [${OWNERS-$owner}], ${3-$shape}}}"
}
if [ "$mode" = network ]; then
    patch "$own" '{"metadata": {"annotations": {"network.skep.io/wireguard-key-0": "x"}}}' >/dev/null
    lease address.skep.io.192.0.2.1 "$own"
    refused "as the holder" lease address.skep.io.192.0.2.1 "$other"
    refused "only the label" lease address.skep.io.192.0.2.1 "$own" "annotations: {skep.io/via: ''}"
    OWNERS='' refused "the only owner" lease address.skep.io.192.0.2.1 "$own"
    refused "its own heartbeat" lease "heartbeat.skep.io.$other" "$own"
    refused "its own heartbeat" stolen -n kube-node-lease delete --dry-run=server lease "$other"
else
    refused "its own heartbeat" lease address.skep.io.192.0.2.1 "$own"
    refused "its own heartbeat" lease "heartbeat.skep.io.$other" "$own"
    refused "its own heartbeat" stolen -n kube-node-lease delete --dry-run=server lease "$other"
fi
activity="annotations: {service.skep.io/activity: '{}'}"
lease "activity.skep.io.$own" "$own" "$activity"
refused "its own heartbeat" lease "activity.skep.io.$other" "$own" "$activity"
refused "report must have only" lease "activity.skep.io.$own" "$own"

job() { kubectl --as system:serviceaccount:kube-system:skep-network-uninstall -n kube-system --dry-run=server "$@"; }
kubectl create clusterrolebinding uninstall-test --clusterrole cluster-admin --serviceaccount kube-system:skep-network-uninstall
trap 'rm -r "$work"; kubectl delete clusterrolebinding uninstall-test' EXIT
job set env daemonset/skep-network SKEP_REMOVE=true
job label node "$other" --overwrite network.skep.io/service-proxy=skep
refused "only set SKEP_REMOVE" job set env daemonset/skep-network OTHER=true
refused "change to spec.template.spec.containers" job set image daemonset/skep-network skep=other
refused "change to spec.template.spec" job set serviceaccount daemonset/skep-network other
refused "change to metadata.labels" job label node "$other" trusted=true
refused "may not claim" job label node "$other" --overwrite network.skep.io/serving=other
refused "change to spec" job taint node "$other" other=true:NoExecute
refused "only delete Skep's Leases" job -n kube-node-lease delete lease "$other"

skep net service list --cluster -A | grep 'default/kubernetes.* all$'
skep net --node "$other" status -o 'jsonpath={.node}' | grep -Fx "$other"
skep net flows --cluster --since 1m >/dev/null
refused "requires a Skep server" skep net lag
refused pods/exec skep net --kubeconfig "$work/stolen" status
echo "access: passed in mode $mode"
