# What tests/install.sh and tests/upgrade.sh share. To be sourced: restarts the script in namespaces of its own, and removes the
# machines at its end. `first` is a server.
[ -n "${IN_NAMESPACES:-}" ] || {
    . "$(dirname "$0")/machines.sh"
    make_root "${SKEP_CACHE_DIR:-/var/cache/skep}/debian-root"
    IN_NAMESPACES=yes exec unshare --mount --net "$0" "$@"
}
checkout=$(cd "$(dirname "$0")/.." && pwd) cache=${SKEP_CACHE_DIR:-/var/cache/skep}
machines=$checkout/tests/machines.sh debian=$cache/debian-root
. "$machines"
work=$(mktemp -d "${TMPDIR:-/var/tmp}/skep-install.XXXXXX")
finish() {
    status=$?
    trap - EXIT INT TERM
    set +e
    for name in first second third fourth; do
        [ $status = 0 ] || [ ! -f "$work/$name.pid" ] ||
            on $name 'hostname; journalctl -n 10 --no-pager; tail -n 10 /var/log/skep/*' 2>/dev/null
    done
    for name in first second third fourth; do halt $name; done
    rm -rf --one-file-system "$work"
    [ $status = 0 ] && echo "all passed" || echo "FAILED"
    exit $status
}
trap finish EXIT
trap 'exit 1' INT TERM

start=$(date +%s)
step() { printf '\n== %4d s  %s\n' $(($(date +%s) - start)) "$*"; }
fail() { echo "$*" >&2; exit 1; }
# refused MACHINE COMMAND WORDS: the command fails, and says so.
refused() {
    if said=$(on "$1" "$2" 2>&1 </dev/null); then fail "this did not fail: $2"; fi
    case $said in *"$3"*) echo "$said" | tail -n 2 ;; *) fail "$2 does not say \"$3\", but: $said" ;; esac
}
admin='export KUBECONFIG=/var/lib/skep/skep/admin.kubeconfig'
kubectl() { on first "$admin; kubectl $*"; }
eventually() {
    deadline=$(($(date +%s) + 180))
    until "$@" >"$work/last" 2>&1; do
        [ "$(date +%s)" -lt $deadline ] || fail "timed out waiting for: $* $(cat "$work/last")"
        sleep 0.5
    done
}
containers() { kubectl "get pods -o 'jsonpath={.items[*].status.containerStatuses[*].containerID}'"; }
requests() { kubectl "logs load-$1 --tail=1" | sed -n 's/^{"requests":\([0-9]*\),.*/\1/p'; }
has_sent() { [ "$(requests "$1")" -ge "$2" ]; }
load_goes_on() {
    for client in new kept; do
        eventually has_sent $client 1
        eventually has_sent $client $(($(requests $client) + 20))
        kubectl "logs load-$client --tail=1" | grep '"failed":0,' || fail "requests failed: $(kubectl "logs load-$client --tail=1")"
    done
}
# start_load NODE: deploys the demo's workload, and clients with new and with kept connections on this node.
start_load() {
    kubectl apply -f echo.yaml
    kubectl rollout status deployment/echo --timeout=120s
    service=$(kubectl get service echo -o "'jsonpath={.spec.clusterIP}'")
    eventually on first "timeout 5 bash -c 'exec 3<>/dev/tcp/$service/80'"
    for client in new kept; do
        kubectl "run load-$client --image=skep-echo:v1 --overrides='{\"spec\":{\"nodeName\":\"$1\"}}' -- \
            load --target $service:80 --rate 20 --timeout-ms 10000 --progress $([ $client = new ] || echo --keep)"
    done
    load_goes_on
}

arch=$(dpkg --print-architecture)
mkdir -p "$work/files/bin" "$work/files/new"
cp "$checkout/deploy/demo/echo.yaml" "$work/files/"
cp "$cache/images/skep-echo-v1.tar" "$work/files/images.tar"
cp "${SKEP_KUBECTL:-$(find "$cache/tools" -type f -name kubectl | sort | tail -n 1)}" "$work/files/bin/"
make_bridge
