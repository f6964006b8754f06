#!/bin/sh
# Runs the lab on the booted kernel of a Debian release, which has IPVS. `./x bench --kernel` runs this. Without KVM, the
# results say that the machine is emulated.
#
# usage: tests/vm/lab.sh CACHE_DIRECTORY bookworm|trixie SKEP_LAB OUT_DIRECTORY dispatch|forward [FLAG…]
. "$(dirname "$0")/diskless.sh"
lab=$3 out=$4
shift 4

PATH=$PATH:/usr/sbin
add_binary "$lab" skep-lab
for tool in ip bridge nft ipset ipvsadm xtables-nft-multi; do
    path=$(command -v $tool) || { echo "$tool is missing: apt-get install iproute2 nftables iptables ipset ipvsadm" >&2; exit 1; }
    add_binary "$path" $tool
done
for name in iptables iptables-nft ip6tables-nft; do ln -s xtables-nft-multi "$root/bin/$name-restore"; done
ln -s /busybox "$root/bin/tee"
# The extensions of iptables, and the names of protocols.
cp --parents --recursive /usr/lib/*/xtables /etc/protocols "$root"
mkdir "$root/var" "$root/tmp" && ln -s /run "$root/var/run"

for module in crc32c_generic veth bridge vxlan sch_ingress cls_bpf nft_chain_nat nft_nat nft_masq nft_ct nft_numgen nft_reject_ipv4 \
    nft_reject_ipv6 nft_synproxy nft_compat xt_addrtype xt_comment xt_conntrack xt_mark xt_MASQUERADE xt_nat xt_set xt_statistic \
    xt_tcpudp ip_set_bitmap_port ip_set_hash_ipport ip_vs_rr; do
    add_module $module
done

# IPVS has only 4,096 buckets by default, so it gets as many as conntrack. The results leave through the second serial port.
cat >"$root/lab" <<LAB
set -e
/busybox mount -t bpf bpf /sys/fs/bpf
/busybox mount -t cgroup2 cgroup2 /sys/fs/cgroup
/busybox rmmod ip_vs_rr ip_vs
/busybox insmod /modules/ip_vs conn_tab_bits=18
/busybox insmod /modules/ip_vs_rr
echo 262144 | tee /proc/sys/net/netfilter/nf_conntrack_buckets >/proc/sys/net/netfilter/nf_conntrack_max
ulimit -n 65536
SKEP_BIN=/bin/skep skep-lab $*
/busybox cat /$1/results.json >/dev/ttyS1
LAB

# An emulated clock advances by a nanosecond for each instruction. Real time would measure the emulator, and the host's load.
cpu="-accel tcg -cpu max -icount shift=0,sleep=off"
# Some hosts have a KVM without hardware support.
if grep -qwE 'vmx|svm' /proc/cpuinfo && [ -w /dev/kvm ]; then cpu="-accel kvm -cpu host -smp 2"; fi
mkdir -p "$out"
boot "/busybox sh /lab" $cpu -m 4096 -serial "file:$out/results.json"
"$lab" report "$out" >/dev/null
echo "$out/report.html"
