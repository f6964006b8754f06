#!/bin/sh
# Installs the packages on three clean Debian 12 machines in namespaces, two with systemd and one without, by the commands in
# the documentation. Then it upgrades them under load, boots one again, uninstalls, and looks for remains.
# As root, after `./x demo` or `./x test` has made the images. The host does not change. It takes some minutes, and
# 6 GB in TMPDIR, of which a tenth must stay free.
#
# usage: tests/install.sh PACKAGES
#   PACKAGES is the directory of `./x package`. The machines are upgraded to a copy of the same binary; tests/upgrade.sh starts with an
#   earlier release. With SKEP_TERRAFORM=/path/to/terraform, it also tries deploy/terraform.
set -eu
[ $# = 1 ] || { sed -n '2,9s/^# \{0,1\}//p' "$0"; exit 2; }
. "$(dirname "$0")/scenario.sh"

# documented NAME MACHINE: runs the block after the line `<!-- test: NAME -->` in the documentation, and answers its question.
documented() {
    block=$(sed -n "/^<!-- test: $1 -->\$/,/^\`\`\`\$/p" "$checkout"/docs/*/*.md "$checkout"/docs/*/*/*.md | sed '1,2d;$d')
    [ -n "$block" ] || fail "the documentation has no block $1"
    printf 'set -eu\n%s\n' "$block" >"$work/files/$2.sh"
    # apt reads what is typed while it runs, so the answer is repeated.
    while echo y; do sleep 0.2; done 2>/dev/null | on "$2" "$admin; PAGER=cat script --quiet --echo never --return --command 'sh $2.sh' /dev/null"
}
# Everything that Skep could leave behind.
remains() {
    on "$1" 'find /etc /opt /usr /var/lib /var/log /sys/fs/bpf -xdev | grep -vE "^/var/(lib|log)/(dpkg|apt|journal)|^/sys/fs/bpf/(progs|maps).debug"
        find /sys/fs/cgroup /run -name "*skep*" ! -name "skep-*.service"; ip -brief link | cut -d" " -f1 | cut -d@ -f1
        ip -4 -oneline address | cut -d: -f2-
        cat /etc/passwd /etc/group; ip route; grep . /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf/all/rp_filter
        grep skep/ /proc/mounts | grep -v " /mnt " || true; grep -lE "^(skep|containerd-shim|pause)" /proc/[0-9]*/comm || true'
}

step "make the machines"
cp "$1"/skep_*_"$arch".deb "$1"/skep-*-"$arch".tar.gz "$1"/*.oci.tar "$work/files/"
dpkg-deb --raw-extract "$1"/skep_*_"$arch".deb "$work/new"
echo another >>"$work/new/usr/bin/skep"
sed -i 's/^Version: .*/&+1/' "$work/new/DEBIAN/control"
dpkg-deb -Znone --build "$work/new" "$work/files/new/skep_new.deb" >/dev/null
mv "$work/new/usr/bin/skep" "$work/files/new/"
printf '#!/bin/sh\n[ "$1" != node ] || { echo this one is broken; exit 1; }\nexec /mnt/new/skep "$@"\n' >"$work/files/broken"
chmod +x "$work/files/broken"
boot first 192.0.2.10 /lib/systemd/systemd
boot second 192.0.2.11 /lib/systemd/systemd
boot third 192.0.2.12 sh -c 'while :; do sleep 3600; done'
for name in first second; do eventually on $name 'systemctl is-active multi-user.target'; done
for name in first second third; do remains $name >"$work/$name.before"; done

step "install the packages"
documented package first
documented archive second
documented package third
on first 'test -s /usr/share/man/man1/skep-install-node.1.gz; grep -q __complete /usr/share/bash-completion/completions/skep'
for name in first second; do refused $name 'skep bench report /missing' /missing; done
refused first 'skep install server --set node.max-pod=9' 'unknown setting node.max-pod'
refused first 'skep install server --set server.advertise=192.0.2.99:6443' 'cannot listen on 192.0.2.99:6443'
refused first 'skep install server' 'add --yes'
on first 'skep install server --dry-run; test ! -e /etc/skep; test ! -e /opt/skep'

step "make a cluster of two machines"
documented first-server first
node=$(documented node-command first | tr -d '\r' | grep '^skep install')
refused second "$(echo "$node" | sed 's/--token [^ ]*/--token abcdef.0123456789abcdef/') --yes" abcdef
on second "$node --images images.tar --yes"

step "add a server without systemd"
on third "$(documented server-command first | tr -d '\r' | grep '^skep install') --images images.tar --yes"
documented status first
on second 'skep status'
on third 'skep status'
for name in first third; do
    on $name 'status=$(dirname "$(grep -la "^/opt/skep/skep.server" /proc/[0-9]*/cmdline)")/status
        grep -E "^Uid:(.$(id -u skep)){4}$" $status; grep -E "^CapPrm:.0+$" $status'
done
# The allocator of a release build has its thread despite the unit's sandbox, and no stack is executable.
on first 'for pid in $(systemctl show --property=MainPID --value skep-server skep-node); do
    ! grep -q jemalloc_bg_thd /opt/skep/skep || grep -q jemalloc_bg_thd /proc/$pid/task/*/comm || exit 1
    ! grep rwxp /proc/$pid/maps || exit 1
done'
on first 'systemd-analyze security skep-server | tail -n 1'
on first 'journalctl -t skep-node | grep -q "node is up"'
kubectl "get --raw '/api/v1/nodes/first/proxy/logs/?query=skep-node&pattern=node.is.up&tailLines=1'" | grep 'node is up'
kubectl "get --raw '/api/v1/nodes/third/proxy/logs/?query=dpkg'" | grep -q skep
refused first 'apt-get -qq remove skep' 'skep uninstall'

step "run pods, without a registry"
start_load second
before=$(containers)

step "change the settings"
on second 'echo "  max-pods: many" >>/etc/skep/config.yaml'
refused second 'skep restart' "invalid value 'many' for '--max-pods"
refused second 'skep status' NOW
on second 'sed -i s/many/77/ /etc/skep/config.yaml'
documented restart second
eventually kubectl "get node second -o 'jsonpath={.status.capacity.pods}' | grep -x 77"

step "set a proxy that is down"
on second 'HTTPS_PROXY=http://192.0.2.1:3128 skep install node --yes; skep status'
kubectl "run pull --image=registry.example/app --overrides='{\"spec\":{\"nodeName\":\"second\"}}'"
eventually kubectl "get events | grep 'proxyconnect.*192.0.2.1:3128'"
kubectl delete pod pull

step "upgrade under load"
documented upgrade first
on third 'skep upgrade --binary new/skep --yes'
refused second 'skep upgrade --binary broken --yes' 'rolled back to the old binary'
on second 'skep status; new/skep upgrade --yes'
for name in first second third; do on $name 'cmp new/skep /opt/skep/skep; new/skep upgrade | grep already'; done
documented rollback second
on second 'cmp /usr/local/bin/skep /opt/skep/skep; skep status'
[ "$(containers)" = "$before" ] || fail "containers were restarted"
load_goes_on

step "upgrade with a drain"
kubectl delete pod load-new load-kept --grace-period=1
on third 'skep upgrade --rollback --drain --yes'
[ -z "$(kubectl get pods --field-selector spec.nodeName=third -o name)" ] || fail "pods are still on the drained node"
[ "$(kubectl get node third -o "'jsonpath={.spec.unschedulable}'")" != true ] || fail "the node is still cordoned"

step "a server leaves; a node loses its power"
documented uninstall third
on first 'skep status | grep "1, of which"'
halt second
boot second 192.0.2.11 /lib/systemd/systemd
eventually on second 'skep status'

step "run the OCI image"
on second "skep install node --images $(cd "$work/files" && echo *.oci.tar) --yes"
version=$("$work/files/new/skep" --version)
kubectl "run image --image=localhost/skep:${version#skep } --restart=Never --overrides='{\"spec\":{\"nodeName\":\"second\"}}' -- --version"
eventually kubectl "logs image | grep -x '$version'"

step "uninstall, and look for remains"
# A pod's network namespace outlives the pod.
on second 'set -- /run/netns/cni-*; touch /run/pod; mount --bind "$1" /run/pod'
documented uninstall second
documented uninstall first
for name in first third; do on $name 'apt-get -qq purge skep >/dev/null'; done
on second 'tar --list --file skep-*.tar.gz | tac | while read -r file; do rm -d "/usr/local/$file" 2>/dev/null || true; done'
for name in first second third; do
    remains $name >"$work/after"
    grep -vxFf "$work/$name.before" "$work/after" | sed "s/^/$name: /"
done >"$work/left"
cat "$work/left"
if [ -n "${SKEP_TERRAFORM:-}" ]; then
    step "make a cluster with deploy/terraform"
    cp -r "$checkout/deploy/terraform" "$work/"
    printf '#!/bin/sh\nexec "$@"\n' >"$work/files/bin/sudo"
    chmod +x "$work/files/bin/sudo"
    printf '. %s; work=%s; on "$@"\n' "$machines" "$work" >"$work/ssh"
    "$SKEP_TERRAFORM" -chdir="$work/terraform" init >/dev/null
    "$SKEP_TERRAFORM" -chdir="$work/terraform" apply -auto-approve -no-color -var "ssh=sh $work/ssh" -var server=first \
        -var 'nodes={a="third"}' -var "package=$(echo "$work"/files/new/*.deb)" | tail -n 7
    on first 'skep status | grep "2 of 2 are ready"'
    on third 'ip link show skep-vxlan; skep uninstall --yes; ! ip link show skep-vxlan'
fi
[ ! -s "$work/left" ] || fail "uninstalling has left something: see above"
step "done"
