# Boots the kernel of a Debian release with nothing but an initramfs. The script that sources this has the arguments
# CACHE_DIRECTORY and bookworm|trixie, puts its files into $root, and calls `boot`.
set -eu
kernel=$1/$2.vmlinuz modules=$1/$2.modules work=$(mktemp -d) arch=$(dpkg --print-architecture)
root=$work/root
trap 'rm -rf "$work"' EXIT
mkdir -p "$1" "$work/lists/partial" "$root/proc" "$root/sys" "$root/dev" "$root/run" "$root/bin" "$root/modules"
cp /bin/busybox "$root"
: >"$root/modules/order"

if [ ! -e "$kernel" ] || [ ! -e "$modules" ]; then (
    cd "$work"
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)
    [ -n "$mirror" ] || { echo "no Debian mirror is known: run apt-get update on a Debian host" >&2; exit 1; }
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $2 main" >sources.list
    apt="-o Dir::Etc::SourceList=$work/sources.list -o Dir::Etc::SourceParts=- -o Dir::State::Lists=$work/lists
        -o Dir::State::Status=/dev/null -o Dir::Cache=$work -o APT::Sandbox::User=root -o Acquire::Retries=3"
    apt-get $apt -qq update
    apt-get $apt -qq download "$(apt-cache $apt depends "linux-image-cloud-$arch" | grep -o 'linux-image-[0-9].*')"
    dpkg-deb --extract linux-image-*.deb package
    rm -rf "$modules"
    mv package/boot/vmlinuz-* "$kernel"
    mv "$(find package -type d -path '*/modules/*/kernel' -prune)" "$modules"
) fi

# add_binary PATH NAME: installs a binary as /bin/NAME, with its libraries.
add_binary() {
    strip -o "$root/bin/$2" "$1"
    # A static binary has none.
    for library in $(ldd "$1" 2>/dev/null | grep -o '/[^ ]*'); do cp --parents --dereference "$library" "$root"; done
}

# add_module NAME: loads a module at boot, after its dependencies. One that has no file is built in.
add_module() (
    file=$(find "$modules" -name "$1.ko" -o -name "$1.ko.xz")
    [ -n "$file" ] && [ ! -e "$root/modules/$1" ] || exit 0
    xz --decompress --force --stdout "$file" >"$root/modules/$1"
    for needed in $(tr '\0' '\n' <"$root/modules/$1" | sed -n 's/^depends=//p' | tr , ' '); do add_module "$needed"; done
    echo "$1" >>"$root/modules/order"
)

# boot COMMAND [QEMU_OPTION…]: runs a shell command in the machine, prints the console, and fails if the command does.
boot() {
    install /dev/stdin "$root/init" <<INIT
#!/busybox sh
export PATH=/bin
/busybox mount -t proc proc /proc
/busybox mount -t sysfs sysfs /sys
/busybox mount -t devtmpfs devtmpfs /dev
/busybox uname -rv
while read -r module; do /busybox insmod /modules/\$module; done </modules/order
$1 && echo the command has succeeded
/busybox poweroff -f
INIT
    shift
    (cd "$root" && find . | busybox cpio -o -H newc 2>/dev/null) >"$work/initrd"
    if [ "$arch" = arm64 ]; then board="virt -cpu neoverse-n1" console=ttyAMA0; else board=q35 console=ttyS0; fi
    timeout 3600 "qemu-system-$(uname -m)" -machine $board -m 1024 -nodefaults -display none -no-reboot \
        -serial "file:$work/console" -kernel "$kernel" -initrd "$work/initrd" "$@" \
        -append "console=$console quiet panic=-1 mitigations=off no_timer_check nowatchdog norandmaps"
    tr -d '\r' <"$work/console"
    grep -q 'the command has succeeded' "$work/console"
}
