#!/bin/sh
# Boots the kernel of a Debian release without a disk, and loads every eBPF program. Newer kernels accept much that these
# refuse. `./x test --all` and `./x lint` run this.
#
# usage: tests/vm/load.sh CACHE_DIRECTORY bookworm|trixie VERIFY OBJECT
#   VERIFY is the binary of node/bpf/examples/verify.rs.
set -eu
kernel=$1/$2.vmlinuz work=$(mktemp -d) arch=$(dpkg --print-architecture)
trap 'rm -rf "$work"' EXIT
mkdir -p "$1" "$work/lists/partial" "$work/root/proc" "$work/root/sys"
cp /bin/busybox "$work/root"
strip -o "$work/root/verify" "$3"
cp "$4" "$work/root/object"
cp --parents --dereference $(ldd "$3" | grep -o '/[^ ]*') "$work/root"
cd "$work"

if [ ! -e "$kernel" ]; then
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)
    [ -n "$mirror" ] || { echo "no Debian mirror is known: run apt-get update on a Debian host" >&2; exit 1; }
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $2 main" >sources.list
    apt="-o Dir::Etc::SourceList=$work/sources.list -o Dir::Etc::SourceParts=- -o Dir::State::Lists=$work/lists
        -o Dir::State::Status=/dev/null -o Dir::Cache=$work -o APT::Sandbox::User=root -o Acquire::Retries=3"
    apt-get $apt -qq update
    apt-get $apt -qq download "$(apt-cache $apt depends "linux-image-cloud-$arch" | grep -o 'linux-image-[0-9].*')"
    dpkg-deb --fsys-tarfile linux-image-*.deb | tar --extract --wildcards './boot/vmlinuz-*'
    mv boot/vmlinuz-* "$kernel"
fi

install /dev/stdin root/init <<'INIT'
#!/busybox sh
/busybox mount -t proc proc /proc
/busybox mount -t sysfs sysfs /sys
/busybox uname -rv
/verify load /object && echo all programs are loaded
/busybox poweroff -f
INIT
(cd root && find . | busybox cpio -o -H newc 2>/dev/null) >initrd
if [ "$arch" = arm64 ]; then board="virt -cpu neoverse-n1" console=ttyAMA0; else board=q35 console=ttyS0; fi
timeout 3600 "qemu-system-$(uname -m)" -machine $board -m 1024 -nodefaults -display none -no-reboot -serial file:console \
    -kernel "$kernel" -initrd initrd -append "console=$console quiet panic=-1 mitigations=off no_timer_check nowatchdog"
tr -d '\r' <console
grep -q 'all programs are loaded' console
