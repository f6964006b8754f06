#!/bin/bash
# Runs `skep bench cluster` with kube-proxy, with its smallest minSyncPeriod, and after Skep has taken over. Prints a table of medians.
#
# usage: speed.sh NAME DIR SERVICES [FLAG…]    a new cluster of cluster.sh with kube-proxy; the flags are for skep bench cluster
# A run that already has a report in DIR is not repeated.
set -euo pipefail
name=$1 out=$(realpath -m "$2") flags=(--services "${@:3}")
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
. tests/upstream/docs.sh
docs "Skep's network"
image=localhost/skep:$(sed -n 's/^appVersion: //p' "$CHART/Chart.yaml")

# kube-proxy takes 0s for its default of one second.
sync_period() {
    kubectl -n kube-system get configmap kube-proxy -o json | sed "s/minSyncPeriod: [0-9a-z]*/minSyncPeriod: $1/g" | kubectl replace -f -
    for verb in restart status; do kubectl -n kube-system rollout $verb daemonset kube-proxy; done
}

take_over() {
    docs Observe
    docs "Take over" 1
    docs "Take over" 3
    kubectl -n kube-system wait pods -l k8s-app=kube-proxy --for=delete --timeout=5m
}

# measure RUN COMMAND…
measure() {
    [ ! -e "$out/$1/report.html" ] || return 0
    "${@:2}"
    skep bench cluster --yes --image "$image" --out "$out/$1" "${flags[@]}"
}

measure kube-proxy sync_period 0s
measure kube-proxy-1ns sync_period 1ns
measure skep take_over

python3 - "$out"/{kube-proxy,kube-proxy-1ns,skep}/results.json <<'END'
import json, statistics, sys

runs = [json.load(open(path))["rows"] for path in sys.argv[1:]]
print("\n| | kube-proxy | with `minSyncPeriod: 1ns` | Skep | Skep over each |\n|---|---|---|---|---|")
for title, *key in [
    ("A changed endpoint answers", "service", "changed_endpoint", None),
    ("`connect()`, same node", "service", "connect_p50", "same-node"),
    ("The same without a Service", "direct", "connect_p50", "same-node"),
    ("`connect()`, other node", "service", "connect_p50", "other-node"),
    ("The same without a Service", "direct", "connect_p50", "other-node"),
    ("The daemon's RSS", "service", "proxy_rss", None),
    ("Its container's working set", "service", "proxy_working_set", None),
]:
    rows = [row for run in runs for row in run if [row["subject"], row["metric"], row["settings"].get("path")] == key]
    if len(rows) != len(runs):
        sys.exit(f"not each run has one measurement of {key[1]}")
    medians = [statistics.median(row["samples"]) for row in rows]
    ratios = ", ".join(f"{medians[-1] / other:.3f}" for other in medians[:-1])
    print("|", " | ".join([title, *(f"{it:,.1f} {rows[0]['unit']}" for it in medians), ratios]), "|")
END
