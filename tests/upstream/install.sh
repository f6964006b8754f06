#!/bin/bash
# Installs the mode network with the commands of docs/getting-started/existing-clusters.md, for `./x conformance --chart`.
#
# usage: install.sh NAME    a cluster of cluster.sh without a pod network and kube-proxy
set -euo pipefail
name=$1
cd "$(dirname "$0")/../.."
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig

. tests/upstream/docs.sh

docs "Skep's network"
docs "Run the pod network"
kubectl -n kube-system rollout status --timeout=5m deployment/coredns
