#!/bin/sh
# kube-proxy 1.34.3: a minimum sync period of 0 asks for a sync at each change, and the flag keeps that value. In a
# configuration file, `minSyncPeriod: 0s` silently becomes one second. `1ns` is kept.
# Output seen: "flag 0s: 0s", "file 0s: 1s", "file 1ns: 1ns".
# Ends with 1 if that changes. Needs micromamba.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
export MAMBA_ROOT_PREFIX="$directory/mamba"
micromamba create -q -y -p "$directory/env" --override-channels -c conda-forge kubernetes-node=1.34.3 >&2

effective() {
	"$directory/env/bin/kube-proxy" "$@" --write-config-to "$directory/effective" >&2
	sed -n '/^iptables:/,/ syncPeriod/s/ *minSyncPeriod: //p' "$directory/effective"
}

from_file() {
	printf '%s\n' 'apiVersion: kubeproxy.config.k8s.io/v1alpha1' 'kind: KubeProxyConfiguration' \
		"iptables: {minSyncPeriod: $1}" >"$directory/config"
	echo "file $1: $(effective --config "$directory/config")"
}

found=$(echo "flag 0s: $(effective --iptables-min-sync-period 0s)"; from_file 0s; from_file 1ns)
echo "$found"
[ "$found" = "flag 0s: 0s
file 0s: 1s
file 1ns: 1ns" ]
