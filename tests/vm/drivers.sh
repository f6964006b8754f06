#!/bin/sh
# Boots the kernel of a Debian release without a disk, and tests XDP on virtio-net, bonds and VLANs. `./x test --all` runs this.
#
# usage: tests/vm/drivers.sh CACHE_DIRECTORY bookworm|trixie BINARY [TEST]
#   BINARY is that of tests/drivers. With TEST, only the tests with that in their name run.
. "$(dirname "$0")/diskless.sh"
add_binary "$3" skep-drivers
add_binary "$(PATH=$PATH:/usr/sbin command -v ip)" ip
for module in virtio_pci virtio_net veth bonding 8021q sch_ingress cls_bpf; do add_module $module; done
mkdir "$root/var" && ln -s /run "$root/var/run"

# Cables, each with the node's NIC at one end. tests/drivers/src/network.rs names them in this order.
nics= cable=0
for options in '' '' ,host_mtu=1500 ,host_mtu=9000,mrg_rxbuf=off; do
    for end in "node$cable$options" "peer$cable"; do
        nics="$nics -netdev hubport,id=${end%%,*},hubid=$cable -device virtio-net-pci,romfile=,speed=1000,duplex=full,netdev=$end"
    done
    cable=$((cable + 1))
done

boot "/busybox mount -t bpf bpf /sys/fs/bpf && /busybox mount -t cgroup2 cgroup2 /sys/fs/cgroup && skep-drivers ${4:-}" $nics
