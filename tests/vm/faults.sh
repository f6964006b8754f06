# Planted faults: `skep doctor` names the cause of each, and its fix works.
. tests/vm/lib.sh
cluster

# found MACHINE PATH CAUSE FIX
found() { refused "$1" 'skep doctor' "^$2  *FAILED" "^Cause: .*$3" "^Fix: .*$4"; }
healthy

step "a program is detached"
on b 'rm /sys/fs/bpf/skep/b/links/host_egress_$(cat /sys/class/net/eth1/ifindex)'
found b 'pod to outside' 'tc egress eth1' 'skep net verify --repair'
on b 'skep net verify --repair --yes'

step "forwarding is off"
on b 'sysctl -q net.ipv4.ip_forward=0'
found b 'node settings' ip_forward 'sysctl -w net/ipv4/ip_forward=1'
on b 'sysctl -w net/ipv4/ip_forward=1'

step "the DNS server's address is gone"
on b 'ip address del 10.96.0.10/32 dev lo'
found b 'pod to DNS' 'was removed' 'skep restart'
on b 'ip address add 10.96.0.10/32 dev lo'

step "iptables drops what pods send to their node"
on b 'iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -i eth+ -j ACCEPT; iptables -P INPUT DROP'
found b 'pod to node' iptables 'iptables -I INPUT -i skp+ -j ACCEPT'
refused b 'skep status' 'network.*NOW.*iptables'
on b 'iptables -I INPUT -i skp+ -j ACCEPT; skep doctor >/dev/null; iptables -P INPUT ACCEPT; iptables -F INPUT'

step "the switch has a smaller MTU"
router ip link set dev a1 mtu 1400
found b 'pod to pods of a' 'carries 1400' 'ip link set eth1 mtu 1400'
router ip link set dev a1 mtu 1500

# filter RULE: the switch drops these packets.
filter() { router nft "table bridge switch { chain forward { type filter hook forward priority 0; $1 drop; }; }"; }

step "the switch drops pod addresses, as clouds do"
filter 'ip saddr 10.42.0.0/16'
found b 'pod to pods of a' 'pod addresses' 'vxlan'
configure 'routing: vxlan'
healthy
router nft flush ruleset

step "the switch drops the tunnel"
filter 'udp dport 8472'
found b 'pod to pods of a' '8472/udp is blocked' 'allow 8472/udp'
router nft flush ruleset
configure

step "the server is cut off"
router ip link set dev a1 nomaster
found b 'pod to Service' 'API server is down' 'skep status'
found a 'pod to pods of b' 'b does not answer' 'skep status, on b'
router ip link set dev a1 master lan

step "a secondary interface as the way out is no fault"
eventually on b 'skep doctor --outside 203.0.113.1:80'

step "the daemon is stopped"
on b 'systemctl stop skep-node'
found b 'new pod' 'does not attach pods' 'skep restart'
on b 'skep restart'
healthy
