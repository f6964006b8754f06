#!/bin/bash
# Runs the commands of docs/guides/operations/move-data.md: a StatefulSet moves from a cluster of upstream's binaries into Skep,
# and on into another Skep cluster. One cluster runs at a time. Needs root, micromamba, kubectl and jq.
#
# usage: tests/move-data.sh [CLUSTER-NAME]
set -euo pipefail
root=$(dirname "$(dirname "$(realpath "$0")")") name=${1:-move}
work=$(mktemp -d /var/tmp/skep-move.XXXXXX)
export KUBECONFIG=/var/lib/skep/$name/admin.kubeconfig
cluster() { (cd "$root" && ./x cluster --name "$name" "$@"); }
trap 'cluster down; rm -rf "$work"' EXIT

# guide HEADING: runs the code blocks of a section.
guide() {
    local blocks
    blocks=$(awk -v heading="## $1" '/^```$/ { inside = 0 } inside { print } /^## / { section = $0 == heading }
        /^```sh$/ && section { inside = 1 }' "$root/docs/guides/operations/move-data.md")
    echo "== $1"
    eval "${blocks:?no such section}"
}

# The type, mode, owner and content of every file but the log, to which each start adds a line. Of a symlink, only the target.
describe() {
    for pod in notes-0 notes-1; do
        kubectl exec $pod -- sh -ec 'cd /data; find . -mindepth 1 -exec stat -c "%N %F %a %u:%g %h" {} + | sort
            find . -type f ! -name log -exec sha256sum {} + | sort'
    done | sed 's/ symbolic link .*//'
}

# Upstream has no provisioner. Its `local` volumes get the claims' default class.
create_volumes() {
    kubectl create -f - <<<'{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "kubernetes.io/no-provisioner",
        "metadata": {"name": "disks", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}}'
    for disk in a b; do
        "$root/tests/upstream/cluster.sh" "$name" exec 1 mkdir /var/lib/$disk
        kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: $disk}
spec:
  storageClassName: disks
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/$disk}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
END
    done
}

cluster up --upstream --nodes 1
create_volumes
kubectl create -f "$root/deploy/examples/move-data.yaml"
kubectl rollout status --timeout=5m statefulset/notes
for pod in notes-0 notes-1; do
    kubectl exec $pod -- sh -ec 'cd /data; mkdir -p "a b/empty"; head -c 5000000 /dev/urandom >"a b/random"; hostname >.name
        ln .name hard; chown -R 999:998 "a b"; ln -s ../.name "a b/soft"; chmod 2750 "a b"; chmod 600 .name'
done
expected=$(describe)

guide Prepare
for starts in 2 3; do
    cd "$(mktemp -d -p "$work")"
    guide Export
    cluster down
    cluster up --nodes 1
    guide Import >import.log
    [ "$(grep -c 'is complete' import.log)" = 2 ]
    diff <(echo "$expected") <(describe)
    [ "$(kubectl exec notes-1 -- grep -c started /data/log)" = $starts ]
done
echo "ok: $(wc -l <<<"$expected") facts about the files are the same after both moves"
