#!/bin/bash
# Process 1 of a node of cluster.sh: mounts the node's own directories, and then reaps orphans.
#
# usage: node.sh DIRECTORY HOSTNAME PACKAGES
set -eu
cd "$1"
read -r pid _ </proc/self/stat
echo "$pid" >pid
hierarchies=$(grep -E '^\S+ /sys/fs/cgroup\S* cgroup' /proc/self/mounts)
hostname "$2"
mount -t proc proc /proc
umount --lazy /sys
mount -t sysfs sysfs /sys
mount -t bpf bpf /sys/fs/bpf
grep -q ' /sys/fs/cgroup ' <<<"$hierarchies" || mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r _ path type options _; do
    mkdir -p "$path" && mount -t "$type" -o "$options" "$type" "$path"
done <<<"$hierarchies"

# Copies of the host's mounts would keep other clusters' namespaces alive.
findmnt -rno TARGET | grep -E '^/(run|var/lib/skep)/' | sort -r | xargs -r umount --lazy || true
mount -t tmpfs tmpfs /run
for name in etc opt; do
    mkdir -p $name/upper $name/work
    mount -t overlay -o "lowerdir=/$name,upperdir=$PWD/$name/upper,workdir=$PWD/$name/work" overlay /$name
done
mkdir -p log lib
mount --bind log /var/log
mount --bind lib /var/lib
# The kubelet sets these for the whole machine.
for name in kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes} vm/overcommit_memory vm/panic_on_oom; do
    echo 0 >"/run/${name##*/}" && mount --bind "/run/${name##*/}" "/proc/sys/$name"
done
mount --make-rshared /

ip link set lo up
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=1
rm -rf /etc/kubernetes /etc/cni /opt/cni
mkdir -p /etc/kubernetes /etc/containerd /etc/cni/net.d /opt/cni/bin
cp "$3/lib/cni/loopback" /opt/cni/bin
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "skep-pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/opt/cni/bin", conf_dir = "/etc/cni/net.d" }
END
cat >/etc/kubernetes/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /etc/kubernetes/ca.crt}}
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
resolvConf: /etc/kubernetes/resolv.conf
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
featureGates: {KubeletInUserNamespace: true}
END
touch /var/lib/booted
while sleep infinity; do :; done
