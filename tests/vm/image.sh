#!/bin/sh
# Builds the disk of `./x vm` from Debian's packages. Nothing of Skep is in it.
#
# usage: tests/vm/image.sh DIRECTORY amd64|arm64 bookworm|trixie PUBLIC_KEY
#   The directory gets `disk`, and KERNEL.vmlinuz and KERNEL.initrd for each kernel.
set -eu

arch=$2 suite=$3
packages=systemd,systemd-sysv,udev,dbus,kmod,initramfs-tools,zstd,openssh-server,iproute2,procps,curl,jq,socat
packages=$packages,containerd,runc,apparmor,ca-certificates,e2fsprogs,wireguard-tools,bpftool
disabled=containerd
if [ "$arch-$suite" = amd64-trixie ]; then
    # Firewalls and network managers are installed, but disabled.
    packages=$packages,ufw,firewalld,nftables,iptables,docker.io,docker-cli,network-manager
    disabled="$disabled ufw firewalld nftables docker docker.socket NetworkManager NetworkManager-wait-online"
elif [ "$suite" = bookworm ]; then
    packages=$packages,nftables,nfs-kernel-server
    disabled="$disabled nftables nfs-server nfs-blkmap nfs-client.target rpcbind rpcbind.socket"
fi

configure() {
    cd /
    systemctl -q disable $disabled
    systemctl -q enable systemd-networkd
    systemctl -q mask getty.target serial-getty@.service timers.target e2scrub_reap.service
    rm -f etc/hostname
    : >etc/machine-id
    echo '127.0.0.1 localhost' >etc/hosts
    printf 'LABEL=root / ext4 defaults\nLABEL=files /mnt ext4 ro\n' >etc/fstab
    printf 'UsePAM no\nSetEnv PATH=/usr/sbin:/usr/bin:/mnt/bin KUBECONFIG=/var/lib/skep/skep/admin.kubeconfig\n' \
        >etc/ssh/sshd_config.d/vm.conf
    # eth0 is for SSH, eth1 is the cluster's network, and eth2 is a spare on the same switch.
    for host in 10 11 12; do
        printf '[Match]\nPermanentMACAddress=02:00:00:00:00:%s\n[Network]\nAddress=203.0.113.%s/24\nLinkLocalAddressing=no\n' \
            $host $host >etc/systemd/network/50-ssh-$host.network
        printf '[Match]\nPermanentMACAddress=02:00:00:00:01:%s\n[Network]\nAddress=192.0.2.%s/24\nGateway=192.0.2.1\nLinkLocalAddressing=no\n' \
            $host $host >etc/systemd/network/50-uplink-$host.network
    done

    echo MODULES=list >etc/initramfs-tools/conf.d/vm
    printf 'virtio_pci\nvirtio_blk\next4\ncrc32c\nquota_v2\n' >etc/initramfs-tools/modules
    mkdir kernels
    if [ "$arch" = arm64 ]; then
        install_kernel arm64 trixie tail arm64-16k
        return
    elif [ "$suite" = bookworm ]; then
        install_kernel debian-12 bookworm tail cloud-amd64
        return
    fi
    install_kernel oldest bookworm-backports head cloud-amd64
    install_kernel debian-13 trixie tail cloud-amd64
    install_kernel newest trixie-backports tail cloud-amd64
}

# install_kernel NAME RELEASE head|tail FLAVOR: installs the oldest or newest kernel of a release.
install_kernel() {
    package=$(apt-get indextargets --format '$(FILENAME)' 'Created-By: Packages' "Codename: $2" |
        xargs /usr/lib/apt/apt-helper cat-file | sed -n "s/^Package: \(linux-image-[0-9].*-$4\)\$/\1/p" | sort -V | "$3" -n 1)
    apt-get -qq install --no-install-recommends --target-release "$2" "$package" >/dev/null
    mv "/boot/vmlinuz-${package#linux-image-}" "/kernels/$1.vmlinuz"
    mv "/boot/initrd.img-${package#linux-image-}" "/kernels/$1.initrd"
}

if [ "$1" = --configure ]; then
    configure
    exit
fi

script=$(realpath "$0") key=$4
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)
cd "$1"
set --
for release in trixie trixie-backports bookworm bookworm-backports; do
    [ "$suite" = trixie ] || [ $release = bookworm ] || continue
    set -- "$@" "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main"
done
# Maintainer scripts of another architecture run under QEMU. Without systemd, nothing has registered it.
if [ "$arch" != "$(dpkg --print-architecture)" ]; then
    emulator=qemu-$(echo "$arch" | sed 's/arm64/aarch64/; s/amd64/x86_64/') formats=/proc/sys/fs/binfmt_misc
    # The default CPU has pointer authentication, whose emulation is very slow.
    [ "$arch" != arm64 ] || export QEMU_CPU=neoverse-n1
    [ -e $formats/register ] || mount -t binfmt_misc binfmt_misc $formats
    if [ ! -e "$formats/$emulator" ]; then
        cat "/usr/lib/binfmt.d/$emulator.conf" >$formats/register
        trap 'echo -1 >"$formats/$emulator"' EXIT
    fi
fi
mmdebstrap --quiet --arch="$arch" --skip=check/qemu --variant=apt --include="$packages" --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --customize-hook="upload $script /image.sh" --customize-hook="chroot \"\$1\" sh /image.sh --configure $arch $suite" \
    "$suite" root "$@"
mv root/kernels/* .
install -D --mode=600 "$key" root/root/.ssh/authorized_keys
# The machines reach only each other and their router.
rm -r root/kernels root/image.sh root/etc/apt/sources.list
echo 'nameserver 192.0.2.1' >root/etc/resolv.conf
mke2fs -q -t ext4 -O quota,project -L root -d root disk 8G
rm -r --one-file-system root
