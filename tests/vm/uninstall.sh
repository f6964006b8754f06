# `skep uninstall` and `skep install` on a machine with a firewall.
. tests/vm/lib.sh
cluster

step "install opens the firewall"
on b 'skep uninstall --yes; ufw allow 22/tcp; ufw --force enable' >/dev/null
kubectl delete node b
join b | grep 'open the firewall: ufw allow 10250/tcp'
healthy

step "uninstall leaves nothing"
on b 'skep uninstall --yes'
left=$(on b 'set +e; find /etc /opt /var/lib /sys/fs/bpf -ipath "*skep*" ! -path "/var/lib/dpkg/*"; ip link | grep -E "skp|skep"
    ufw show added | grep skep; true')
[ -z "$left" ] || fail "left behind: $left"
kubectl delete node b
on a 'rm /root/installed'
on b 'ufw disable'
