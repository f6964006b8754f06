# Network managers, and uplinks that are not one Ethernet interface with a static address.
. tests/vm/lib.sh
cluster

step "routes come back after the uplink was down, and after its address was gone"
on b 'ip link set eth1 down; sleep 2; ip link set eth1 up'
healthy b
on b 'ip -4 address flush dev eth1; networkctl reconfigure eth1'
healthy b
kubectl rollout status deployment/echo --timeout=5m

step "systemd-networkd with a configuration for all interfaces"
printf '[Match]\nName=!eth* lo\n[Network]\nDHCP=yes\n' | put b /etc/systemd/network/99-all.network
on b 'systemctl restart systemd-networkd'
healthy b
on b 'networkctl list --no-legend "skp*" | grep unmanaged; ! networkctl list --no-legend "skp*" | grep -v unmanaged'
on b 'rm /etc/systemd/network/99-all.network'

step "NetworkManager"
printf '[device]\nmatch-device=interface-name:eth*\nmanaged=0\n[device-all]\nmatch-device=type:veth\nmanaged=1\n' |
    put b /etc/NetworkManager/conf.d/scenario.conf
on b 'systemctl start NetworkManager'
healthy b
on b 'nmcli device | grep "^skp.*unmanaged"; ! nmcli device | grep ^skp | grep -v unmanaged'
on b 'systemctl stop NetworkManager'

# uplink NAME COMMANDS: moves b's address from eth1 to the interface that the commands create.
uplink() {
    step "$1 as uplink"
    printf '[Match]\nName=eth1\n[Link]\nUnmanaged=yes\n' | put b /etc/systemd/network/10-scenario.network
    on b "networkctl reload; systemctl stop skep-node; ip address flush dev eth1; ip link set eth1 down; $2
        ip link set eth1 up; ip link set $1 up; ip address add 192.0.2.11/24 dev $1; ip route replace default via 192.0.2.1
        systemctl start skep-node"
    healthy
    on b "skep net verify; ip link del $1"
}
uplink br0 'ip link add br0 type bridge; ip link set eth1 master br0'
uplink bond1 'ip link add bond1 type bond mode active-backup miimon 100; ip link set eth2 down
    ip link set eth1 master bond1; ip link set eth2 master bond1'
on a 'ip link add vlan7 up link eth1 type vlan id 7; ip address add 198.51.100.10/24 dev vlan7'
on b 'ip link set eth2 down; rm /etc/systemd/network/10-scenario.network; networkctl reload; networkctl reconfigure eth1'
on b 'ip link add vlan7 up link eth1 type vlan id 7; ip address add 198.51.100.11/24 dev vlan7'

# between NAME SETTING…: the nodes reach each other only through this interface, and clients reach node ports on it.
between() {
    name=$1
    shift
    step "$name between the nodes: $*"
    configure "interface: [$name, eth1]" "$@"
    healthy
    on b 'skep net verify; curl --silent --fail --max-time 20 http://198.51.100.10:30080/' >/dev/null
}
between vlan7
for machine in a b; do on $machine 'ip link del vlan7; ip link add wg0 type wireguard; umask 077; wg genkey >/root/wg.key'; done
wireguard() {
    on "$1" "wg set wg0 listen-port 51820 private-key /root/wg.key peer $(on "$3" 'wg pubkey </root/wg.key') \
        endpoint 192.0.2.$4:51820 allowed-ips 198.51.100.$4/32; ip address add 198.51.100.$2/24 dev wg0; ip link set wg0 up"
}
wireguard a 10 b 11
wireguard b 11 a 10
between wg0 'routing: vxlan'
for machine in a b; do on $machine 'ip link del wg0'; done

tun() {
    on "$1" "systemd-run --quiet --collect --unit=tun socat UDP:192.0.2.$3:4000,bind=:4000 TUN:198.51.100.$2/24,tun-name=tun0,iff-no-pi,up
        until ip link set tun0 mtu 1400 2>/dev/null; do sleep 1; done"
}
# Until both ends listen, an ICMP error would end socat.
router nft 'table bridge switch { chain forward { type filter hook forward priority 0; udp dport 4000 drop; }; }'
tun a 10 11
tun b 11 10
router nft flush ruleset
between tun0
for machine in a b; do on $machine 'systemctl stop tun'; done
configure
healthy

step "an address from DHCP that changes"
lease() {
    printf 'interface lan\nstart %s\nend %s\nlease_file /dev/null\nmin_lease 60\noption lease 60\noption subnet 255.255.255.0\noption router 192.0.2.1\n' \
        "$1" "$1" >"$SKEP_VM_DIR/dhcp.conf"
    background busybox udhcpd -f "$SKEP_VM_DIR/dhcp.conf"
}
has_address() { kubectl "get node b -o 'jsonpath={.status.addresses[0].address}'" | grep -x "$1"; }
containers() { on b 'pgrep -x skep-echo'; }
before=$(containers)
lease 192.0.2.111
printf '[Match]\nName=eth1\n[Network]\nDHCP=ipv4\n' | put b /etc/systemd/network/10-scenario.network
on b 'networkctl reload'
eventually has_address 192.0.2.111
healthy
# The certificate for the new address is granted once the Node has that address.
eventually kubectl logs --selector app=echo --tail=1
on b 'rm /etc/systemd/network/10-scenario.network; networkctl reload'
eventually has_address 192.0.2.11
healthy
[ "$(containers)" = "$before" ] || fail "containers were restarted"
