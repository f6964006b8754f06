#!/bin/sh
# Installs an earlier release on three servers and a node in namespaces, and runs `skep upgrade --cluster` under load: once with a
# check that fails at the last machine, and once to the end. No request may fail, and no container may restart.
# As root, after `./x demo` or `./x test` has made the images. The host does not change.
#
# usage: tests/upgrade.sh PACKAGES FORMER
#   Both are directories of `./x package`.
set -eu
[ $# = 2 ] || { sed -n '2,7s/^# \{0,1\}//p' "$0"; exit 2; }
. "$(dirname "$0")/scenario.sh"
names='first second third fourth'

step "install the earlier release"
cp "$2"/skep_*_"$arch".deb "$work/files/"
dpkg-deb --extract "$1"/skep_*_"$arch".deb "$work/new"
cp "$work/new/usr/bin/skep" "$work/files/new/"
cp "$1"/skep_*_"$arch".deb "$work/files/new/"
host=10
for name in $names; do
    boot "$name" 192.0.2.$host /lib/systemd/systemd
    echo "192.0.2.$host $name" >>"$work/addresses"
    host=$((host + 1))
    eventually on "$name" 'systemctl is-active multi-user.target'
    on "$name" 'dpkg --install skep_*.deb' >/dev/null
done
join() { on "$1" "$(on first "$admin; skep token create $2 --print-install-command" | grep '^skep install') --images images.tar --yes"; }
on first 'skep install server --images images.tar --yes' >/dev/null
for name in second third; do join $name --server >/dev/null; done
join fourth '' >/dev/null
start_load fourth
before=$(containers)

# Writes to the API. As a load balancer would, it tries the next server if one is down.
on first 'cat /var/lib/skep/skep/admin.kubeconfig' | sed 's|https://127.0.0.1|https://192.0.2.10|' >"$work/kubeconfig"
write() {
    for host in 10 11 12; do
        "$work/files/bin/kubectl" --kubeconfig "$work/kubeconfig" --server https://192.0.2.$host:6443 --request-timeout 20s \
            --cache-dir "$work/cache" create --raw /api/v1/namespaces/default/configmaps -f "$work/write.json" >>"$work/written" 2>>"$work/errors" && return
    done
    date >>"$work/failed"
}
echo '{"metadata": {"generateName": "write-"}}' >"$work/write.json"
touch "$work/writing"
while [ -e "$work/writing" ] && [ -e "$work/first.pid" ]; do write; sleep 0.5; done &
writer=$!

cat >"$work/ssh" <<END
. "$machines"; work=$work
on "\$(sed -n "s/^\$1 //p" "$work/addresses")" "\$2"
END
upgrade() { "$work/files/new/skep" upgrade --cluster --kubeconfig "$work/kubeconfig" --ssh "sh $work/ssh" --settle 3s --timeout 1m --yes "$@"; }
round=0
cp /bin/busybox "$work/files/bin/"
# all_run BINARY: the daemons of all machines run it, and nothing was disturbed.
all_run() {
    for name in $names; do
        on "$name" "for pid in \$(systemctl show --property=MainPID --value skep-server skep-node | grep '^[1-9]'); do cmp $1 /proc/\$pid/exe; done
            $1 status >/dev/null || $1 status"
        eventually kubectl get --raw "/api/v1/nodes/$name/proxy/healthz"
    done
    # The node's DNS server learns of a new Service.
    round=$((round + 1))
    kubectl expose deployment echo --name "echo-$round" --port 80 >/dev/null
    eventually on fourth "busybox nslookup -type=a echo-$round.default.svc.cluster.local 10.96.0.10"
    [ "$(containers)" = "$before" ] || fail "containers were restarted"
    load_goes_on
}

step "a machine refuses the new binary"
on second 'echo "  max-pods: many" >>/etc/skep/config.yaml'
! upgrade 2>"$work/said" || fail "the upgrade did not fail"
grep 'was rolled back: upgrade server second .*max-pods' "$work/said" || fail "$(cat "$work/said")"
on second 'sed -i /max-pods/d /etc/skep/config.yaml'
all_run /usr/bin/skep

step "the check of the last machine fails"
! upgrade --check '[ "$SKEP_NODE" != fourth ]' 2>"$work/said" || fail "the upgrade did not fail"
grep 'was rolled back: upgrade node fourth .*--check failed' "$work/said" || fail "$(cat "$work/said")"
all_run /usr/bin/skep

step "upgrade"
on fourth 'dpkg --install new/skep_*.deb' >/dev/null
upgrade
all_run /mnt/new/skep
rm "$work/writing"
wait $writer
[ ! -e "$work/failed" ] || fail "all servers refused a write at: $(cat "$work/failed" "$work/errors")"
grep -o '"name":"write-[a-z0-9]*' "$work/written" | cut -d'"' -f4 >"$work/acknowledged"
kubectl get configmaps -o name | cut -d/ -f2 >"$work/stored"
! grep -vxFf "$work/stored" "$work/acknowledged" || fail "acknowledged writes were lost"
echo "$(wc -l <"$work/acknowledged") writes"

step "the upgraded cluster works"
for name in $names; do on "$name" 'new/skep doctor; new/skep net verify'; done
kubectl delete pod load-new load-kept --grace-period=1
kubectl rollout restart deployment/echo
kubectl rollout status deployment/echo --timeout=120s
step "done"
