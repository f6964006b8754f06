# WireGuard between machines: no pod's packet is on the wire, and neither turning it on nor rotating loses any.
. tests/vm/wireguard.sh
cluster

pod target b sleep 1d
target=$(kubectl "get pod target -o 'jsonpath={.status.podIP}'")
pod ping a ping -i 0.1 -p a5 "$target"

step "without encryption, the capture has the pods' packets"
capture before
eventually has_clear

step "turned on node by node, without loss"
mode b wireguard-permissive
eventually is b a=unencrypted
mode a wireguard-permissive
eventually is a b=encrypted
eventually is b a=encrypted
capture after
mode a wireguard
mode b wireguard
kubectl exec ping -- cat /sys/class/net/eth0/mtu | grep -x 1390
healthy
lost_none

step "a rotation of both keys, and a restart, without loss"
old=$(keys)
kubectl annotate nodes --all network.skep.io/wireguard-rotate=true
are_rotated() { [ "$(keys | wc -l)" = 2 ] && ! keys | grep -F "$old" && is a b=encrypted && is b a=encrypted; }
eventually are_rotated
old=$(keys)
on b 'systemctl restart skep-node; skep net encryption -o wide'
lost_none
[ "$(keys)" = "$old" ] || fail "a restart has changed the keys"

step "a node joins"
vm up c
install_package c
on c "$(on a 'skep token create --print-install-command' | grep '^skep install') $images --yes"
healthy c
is c "a=encrypted b=encrypted" || fail "$(on c 'skep net encryption')"

step "a power cut"
vm down b --keep-disks
vm up b --kernel oldest
healthy b

step "it fails closed: without the routing rule, to a node without a key, and to a deleted node"
reaches() { kubectl exec ping -- ping -c 1 -W 5 -p a5 "$1"; }
# The power cut has changed its address.
address() { kubectl "get pod target -o 'jsonpath={.status.podIP}'"; }
is_back() { reaches "$(address)"; }
eventually is_back
target=$(address)
on a 'kill -STOP $(systemctl show --value -p MainPID skep-node); ip rule del priority 213'
on a "! curl --silent --max-time 3 http://$target:8080/"
on a 'kill -CONT $(systemctl show --value -p MainPID skep-node)'
on a "skep net drops | grep 'unencrypted *[1-9]'"
eventually reaches "$target"
on c 'skep uninstall --yes && ! ip link | grep skep- && ! ip rule | grep 213'
kubectl annotate node c network.skep.io/wireguard-key-0-
eventually is a "b=encrypted c=blocked"
gone=$(kubectl "get node c -o 'jsonpath={.spec.podCIDR}'" | sed 's|0/24|9|')
! reaches "$gone" || fail "$gone answers"
kubectl delete node c
! reaches "$gone" || fail "$gone answers"
vm down c

step "with VXLAN routing"
configure 'encryption: wireguard' 'routing: vxlan'
healthy
! has_clear || fail "packets in the clear: $(in_clear | head)"

step "turned off"
configure
healthy
[ -z "$(keys)" ] || fail "keys are left: $(keys)"
on b '! ip link | grep skep- && ! ip rule | grep 213'
kubectl delete pod ping target --now
