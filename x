#!/bin/sh
# Checks the host, installs the build dependencies, then runs xtask. `./x help` lists the commands.
set -eu
cd "$(dirname "$0")"
started=$(date +%s)

if [ "$(id -u)" = 0 ]; then default_cache=/var/cache/skep; else default_cache="${XDG_CACHE_HOME:-$HOME/.cache}/skep"; fi
# Build outputs and downloads are cached here, outside the checkout.
export SKEP_CACHE_DIR="${SKEP_CACHE_DIR:-$default_cache}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$SKEP_CACHE_DIR/target}"
export PATH="$SKEP_CACHE_DIR/tools/bin:$PATH:$HOME/.cargo/bin"
# The LLVM of the eBPF toolchain.
export LLVM_PREFIX="${LLVM_PREFIX:-/usr/lib/llvm-22}"

say() { printf 'x: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }

# step NAME COMMAND…: runs a command, and prints a line every five seconds meanwhile.
step() {
    name=$1 status=0
    shift
    (
        seconds=0
        while sleep 5 2>/dev/null && kill -0 $$ 2>/dev/null; do say "$name ($((seconds += 5)) s)"; done
    ) >/dev/null &
    ticker=$!
    "$@" || status=$?
    kill $ticker
    return $status
}

unfit=
refuse() { say "$*"; unfit=yes; }

check_resources() {
    memory_mib=$(awk '$1 == "MemTotal:" { print int($2 / 1024) }' /proc/meminfo)
    # A container's limit.
    for limit in $(cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null); do
        [ "$limit" = max ] || [ $((limit >> 20)) -ge "$memory_mib" ] || memory_mib=$((limit >> 20))
    done
    [ "$memory_mib" -ge 5500 ] || refuse "this host has $memory_mib MiB of memory, and compiling Skep needs 6 GiB: add memory"

    if [ -e "$CARGO_TARGET_DIR/debug/skep" ]; then needed_gib=3; else needed_gib=15; fi
    directory=$CARGO_TARGET_DIR
    until [ -d "$directory" ]; do directory=$(dirname "$directory"); done
    free_gib=$(df -Pk "$directory" | awk 'NR == 2 { print int($4 / 1048576) }')
    [ "$free_gib" -ge $needed_gib ] ||
        refuse "$directory has $free_gib GiB free, and the build needs $needed_gib GiB: free space, or set SKEP_CACHE_DIR to another disk"
}

# What can be known without compiling. A node probes the kernel's features when it starts.
check_node() {
    if [ "$(id -u)" != 0 ]; then
        refuse "a cluster needs root, to load eBPF programs and run containers: run sudo -E env \"PATH=\$PATH\" ./x $*"
    elif ! unshare --net --mount true 2>/dev/null; then
        refuse "root cannot create namespaces here: use a virtual machine, or a container with --privileged"
    fi

    release=$(uname -r)
    version=$(echo "$release" | awk -F. '{ print $1 * 1000 + int($2) }')
    [ "$version" -ge 6001 ] ||
        refuse "Linux $release is too old for Skep's eBPF programs: boot Linux 6.1 or newer, as Debian 12 and Ubuntu 24.04 have"
    grep -qw bpf /proc/filesystems || refuse "the kernel has no eBPF: boot one with CONFIG_BPF_SYSCALL=y"
    grep -q ' cgroup2 rw' /proc/self/mounts ||
        refuse "no writable cgroup v2 is mounted: boot with systemd.unified_cgroup_hierarchy=1, or use a container with --privileged"
}

check_host() {
    [ "$(uname -s)" = Linux ] || die "Skep needs Linux: use a virtual machine with Debian 13"
    case " $* " in
    *" --help "* | *" -h "*) ;;
    " demo "* | " up "* | " cluster up "* | " cluster --name"*" up "* | " conformance "* | " soak "* | \
        " bench dispatch "* | " bench all "* | " fuzz objects "* | " fuzz packets "*) check_resources; check_node "$@" ;;
    " test"*" -p "* | " test"*" --package"*) check_resources ;;
    # Without root, the tests that need a node are skipped.
    " test "*) check_resources; [ "$(id -u)" != 0 ] || check_node "$@" ;;
    " build "* | " lint "* | " bench "* | " package "* | " release "*) check_resources ;;
    esac
    [ -z "$unfit" ] || die "nothing was installed or compiled; SKEP_SKIP_HOST_CHECK=1 skips these checks"
}

# By line: compiling; RocksDB bindings and gRPC; running nodes; checking that no netfilter rules are used; tests behind
# other CNI plugins; fetching kubectl; DNS tests with a second C library; tests in a terminal.
packages="gcc g++ make libc6-dev
libclang-dev protobuf-compiler
busybox-static iproute2
iptables nftables
containernetworking-plugins
python3-pip
musl-tools
tmux"
# Ubuntu 24.04 has bpftool only in the package of its kernel's tools.
if grep -qx ID=debian /etc/os-release 2>/dev/null; then packages="$packages bpftool"; fi
# Debian's packages conflict with Docker's containerd.io, which has both binaries.
for runtime in containerd runc; do PATH="$PATH:/usr/sbin" command -v $runtime >/dev/null || packages="$packages $runtime"; done
# The static libraries that conda-forge's RocksDB needs.
! command -v micromamba >/dev/null || packages="$packages libsnappy-dev libzstd-dev zlib1g-dev"
# Tools that the Kubernetes e2e tests run in containers, and openssl for their server certificate.
conformance_packages="curl bind9-dnsutils netcat-openbsd openssl wget"
# The cross compiler is for the architecture that this machine does not have. The emulator boots older kernels.
if [ "$(uname -m)" = aarch64 ]; then foreign=x86-64 emulator=qemu-system-arm; else foreign=aarch64 emulator=qemu-system-x86; fi
cross_packages="g++-$foreign-linux-gnu qemu-user-static"
vm_packages="qemu-system-x86 qemu-system-arm qemu-user-static mmdebstrap e2fsprogs openssh-client curl dnsmasq-base tcpdump jq"
# The eBPF toolchain. Only needed to change the programs: the repository has the built objects.
ebpf_packages="rustc-web cargo-web libstd-rust-web-dev-bpf llvm-22-dev libpolly-22-dev"
# For the dashboard's browser tests, an HTTP proxy, the comparison with nginx, and for booting systemd in namespaces.
long_test_packages="chromium chromium-driver tinyproxy-bin curl nginx libnginx-mod-http-js libnginx-mod-stream
systemd dbus-daemon dbus-system-bus-common crun"

installed() { [ "$(dpkg-query -W -f='${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

install_packages() {
    missing=
    for package in "$@"; do installed "$package" || missing="$missing $package"; done
    [ -n "$missing" ] || return 0
    [ "$(id -u)" = 0 ] || die "missing packages; run as root: apt-get install --no-install-recommends$missing"
    say "installing Debian packages:$missing"
    step "update the package index" apt-get -qq update
    # shellcheck disable=SC2086
    step "install Debian packages" env DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends $missing >/dev/null
}

install_bpf_linker() {
    command -v bpf-linker >/dev/null && return 0
    step "compile bpf-linker" env LLVM_SYS_221_PREFIX="$LLVM_PREFIX" CARGO_TARGET_DIR="$SKEP_CACHE_DIR/tools/build" \
        cargo install --quiet --locked --debug --root "$SKEP_CACHE_DIR/tools" bpf-linker --version 0.13.0 --no-default-features --features llvm-22
    rm -rf "$SKEP_CACHE_DIR/tools/build"
}

# CI checks that the committed eBPF objects match their source.
case "${1:-help}${CI:+-ci}" in ebpf* | lint-ci | test-ci) builds_ebpf=yes ;; *) builds_ebpf= ;; esac
[ "${1:-}" != conformance ] || packages="$packages $conformance_packages"
case "$*" in lint* | test*--all* | test*--lint*) packages="$packages $emulator" ;; esac
case "$*" in release* | package*) packages="$packages rpm" ;; esac
case "$*" in release* | package*--arch*) packages="$packages $cross_packages" ;; esac
[ "${1:-}" != vm ] || packages="$packages $vm_packages"
case "$*" in test*--all*) [ "$(id -u)" != 0 ] || packages="$packages $long_test_packages" ;; esac

case "${1:-help}" in
help | --help | -h) ;;
*)
    [ -n "${SKEP_SKIP_HOST_CHECK:-}" ] || check_host "$@"
    command -v cargo >/dev/null || die "cargo is missing; install Rust with rustup (https://rustup.rs), then run this again"
    if command -v dpkg-query >/dev/null && command -v apt-get >/dev/null; then
        # shellcheck disable=SC2086
        install_packages $packages ${builds_ebpf:+$ebpf_packages}
        # `test --lint` leaves this to `lint`, which runs beside the tests.
        [ -z "$builds_ebpf" ] || [ "$1" = test ] || install_bpf_linker
    else
        say "not a Debian host: install a C++ compiler, libclang, protoc, containerd, runc, busybox and iproute2"
        say "to change eBPF programs, also install bpf-linker and nightly Rust with rust-src"
    fi
    ;;
esac

# Cargo compares only modification times, and paths relative to the workspace, so it would take another checkout's crates
# for this one's. Without their fingerprints, it compiles them again. The dependencies are kept.
checkout=$(pwd -P)
if [ "$(cat "$CARGO_TARGET_DIR/checkout" 2>/dev/null)" != "$checkout" ]; then
    mkdir -p "$CARGO_TARGET_DIR"
    find "$CARGO_TARGET_DIR/" \( -path '*/build/skep*/*/fingerprint' -o -path '*/build/xtask/*/fingerprint' \) -prune -exec rm -r {} +
    printf '%s\n' "$checkout" >"$CARGO_TARGET_DIR/checkout"
fi

# Timestamps for the table of step durations.
SKEP_STEPS="$started $(date +%s)"
export SKEP_STEPS
# Use the workspace's unified features, so that nothing is compiled twice.
step "compile this tool (xtask)" cargo build --quiet --locked --workspace --bin xtask
exec "$CARGO_TARGET_DIR/debug/xtask" "$@"
