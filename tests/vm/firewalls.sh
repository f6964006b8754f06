# Each firewall breaks the cluster, `skep firewall open` repairs it, and `close` leaves the firewall as it was.
. tests/vm/lib.sh
cluster

ingress() { router curl --silent --fail --max-time 10 http://192.0.2.10/ >/dev/null; }
# try NAME ENABLE RULES RELOAD DISABLE: all on the server, with the tunnel, which needs the most rules.
try() {
    step "$1"
    on a "$2" >/dev/null
    before=$(on a "$3")
    refused a 'skep doctor' '^pod to DNS  *FAILED' "^Cause: $1 lacks" '^Fix: .*skep firewall open'
    ! ingress || fail "$1 does not block the ingress proxy"
    on a "skep firewall open --yes; $4"
    on a 'skep firewall open' | grep 'Nothing to change'
    healthy
    eventually ingress
    kubectl logs --selector app=echo --tail=1 >/dev/null
    on a 'skep firewall close --yes' >/dev/null
    [ "$(on a "$3")" = "$before" ] || fail "the rules of $1 have changed: $(on a "$3")"
    on a "$5" >/dev/null
}

configure 'routing: vxlan'
healthy
kubectl create ingress echo --default-backend echo:80
eventually ingress

try ufw 'ufw allow 22/tcp; ufw allow 6443/tcp; ufw --force enable' 'ufw show added' 'ufw reload' 'ufw disable'

try firewalld 'systemctl start firewalld; firewall-cmd --state' \
    'for flag in --quiet --permanent; do for zone in public trusted; do firewall-cmd ${flag#--quiet} --zone=$zone --list-all; done; done' \
    'firewall-cmd --reload' 'systemctl stop firewalld'

put a /etc/nftables.conf <<'END'
flush ruleset
table inet filter {
    chain input { type filter hook input priority 0; policy drop; ct state established,related accept; iif lo accept; tcp dport 22 accept; }
    chain forward { type filter hook forward priority 0; policy drop; }
}
END
try nftables 'systemctl start nftables' 'nft list ruleset' 'systemctl reload nftables; systemctl restart nftables' 'systemctl stop nftables'

kubectl delete ingress echo

step "Docker's rules need no change"
on b 'systemctl start docker; iptables -P FORWARD DROP'
healthy
configure
healthy
on b 'systemctl stop docker docker.socket containerd; nft flush ruleset; ip link del docker0'
