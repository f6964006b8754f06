# What the scenarios with encryption share.
. tests/vm/lib.sh

# mode MACHINE MODE: restarts one node with this encryption.
mode() {
    on "$1" "sed -i '/# scenario/d; /^node:/a\\  encryption: $2 # scenario' /etc/skep/config.yaml; systemctl restart skep-node"
}
# is MACHINE PEERS: the states of the machine's peers, such as "b=encrypted c=blocked".
is() { [ "$(on "$1" "skep net encryption -o json | jq --raw-output 'map(.node + \"=\" + .state) | join(\" \")'")" = "$2" ]; }
keys() { kubectl get nodes -o json | jq --raw-output '.items[] | .metadata.annotations // {} | to_entries[] | select(.key | test("wireguard")) | .value'; }

# capture NAME: records the packets on the switch that have a pod's address, the tunnel's port, or the pings' payload.
capture() {
    captured=$SKEP_VM_DIR/$1.pcap
    background tcpdump -Z root -i lan --immediate-mode -U -w "$captured" \
        'ip and (net 10.42.0.0/15 or udp port 8472 or icmp[40:4] = 0xa5a5a5a5)'
    eventually test -e "$captured"
}
in_clear() { tcpdump -n -r "$captured" 2>/dev/null; }
has_clear() { in_clear | grep -q .; }

replies() { kubectl logs ping | sed -n 's/.* seq=\([0-9]*\) .*/\1/p'; }
has_more_replies() { [ "$(replies | wc -l)" -gt "$1" ]; }
pings_pass() { eventually has_more_replies $(($(replies | wc -l) + 50)); }
lost_none() {
    pings_pass
    replies | sort -n | head -n -10 | awk '$1 != NR - 1 { print "lost ping", NR - 1; exit 1 } END { print NR, "pings" }' || fail "packets were lost"
}
# pod NAME MACHINE COMMAND…
pod() {
    name=$1 machine=$2
    shift 2
    kubectl "run $name --image=busybox:1 --overrides='{\"spec\": {\"nodeName\": \"$machine\"}}' --command -- $*"
    kubectl wait --for=condition=Ready --timeout=5m "pod/$name"
}
