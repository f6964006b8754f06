# What the scenarios of `./x vm test` share. Most start and end with a working cluster: the server a, on Debian 13's
# kernel, and the node b, on the oldest. c is a spare.
set -eu

vm() { "$SKEP_X" vm "$@"; }
# on MACHINE COMMANDS: runs them there as root, in /mnt, and stops at the first that fails.
on() { vm ssh "$1" "set -eu; cd /mnt; $2" </dev/null; }
# put MACHINE FILE: writes standard input to the file.
put() { vm ssh "$1" "install -D --mode=644 /dev/stdin $2"; }
kubectl() { on a "kubectl $*"; }
# Runs a command on the machines' router, which is 192.0.2.1. It has no route to pods.
router() { nsenter --net=/run/netns/skep-vm "$@"; }

began=$(date +%s)
step() { printf '== %4d s  %s\n' $(($(date +%s) - began)) "$*"; }
fail() { echo "FAILED: $*" >&2; exit 1; }
eventually() {
    deadline=$(($(date +%s) + 300))
    until said=$("$@" 2>&1); do
        [ "$(date +%s)" -lt $deadline ] || fail "timed out waiting for: $* $said"
        sleep 5
    done
}
# refused MACHINE COMMAND PATTERN…: the command fails, and says all of this.
refused() {
    if said=$(on "$1" "$2" 2>&1); then fail "this did not fail: $2: $said"; fi
    shift 2
    for pattern in "$@"; do echo "$said" | grep -- "$pattern" || fail "expected \"$pattern\" in: $said"; done
}

# background PROGRAM…: runs it on the router, until the scenario ends.
services=
background() {
    nsenter --net=/run/netns/skep-vm "$@" >/dev/null 2>&1 &
    services="$services $!"
}
trap 'kill $services' EXIT
trap 'exit 1' INT TERM
# Hosts outside the cluster.
background dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts
background busybox httpd -f -p 80 -h tests/vm -c /dev/null

images='--images skep-echo-v1.tar --images busybox-1.tar'
install_package() { on "$1" 'command -v skep || dpkg --install skep_*_$(dpkg --print-architecture).deb' >/dev/null; }
join() {
    install_package "$1"
    on "$1" "[ -e /opt/skep/installed.json ] || $(on a 'skep token create --print-install-command' | grep '^skep install') $images --yes"
}

# Each machine's paths work, and a client outside reaches the node port of each.
healthy() {
    [ $# -gt 0 ] || set -- a b
    for machine in "$@"; do
        eventually on "$machine" 'skep doctor -o json | jq --exit-status "all(.result == \"ok\")" || { skep doctor; false; }'
        address=$(on "$machine" "ip -json route get 192.0.2.1 | jq --raw-output '.[0].prefsrc'")
        eventually router curl --silent --fail --max-time 10 "http://$address:30080/"
    done
}

# configure SETTING…: replaces the settings that scenarios add to the node section of both machines.
configure() {
    for machine in a b; do
        on $machine "sed -i '/# scenario/d' /etc/skep/config.yaml"
        for setting in "$@"; do on $machine "sed -i '/^node:/a\\  $setting # scenario' /etc/skep/config.yaml"; done
        on $machine 'systemctl --no-block restart skep-node'
    done
    for machine in a b; do on $machine 'systemctl start skep-node'; done
}

# Boots the cluster, and installs it once.
cluster() {
    vm up a &
    vm up b --kernel oldest
    wait $!
    ! on a 'test -e /root/installed' || return 0
    step "install a cluster"
    install_package a
    on a "skep install server $images --yes"
    join b
    kubectl apply -f echo.yaml
    kubectl rollout status deployment/echo --timeout=10m
    on a 'touch /root/installed'
}
