#!/bin/bash
# Runs `skep bench cluster` with kube-proxy, with its smallest minSyncPeriod, and after Skep has taken over.
#
# usage: speed.sh NAME DIR SKEP [FLAG…]    a new cluster of cluster.sh with kube-proxy; the flags are for skep bench cluster
# A run that already has a report in DIR is not repeated.
set -euo pipefail
name=$1 out=$(realpath -m "$2") PATH=$(dirname "$(realpath "$3")"):$PATH flags=("${@:4}")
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
