#!/bin/sh
# Installs the build dependencies, then runs xtask. `./x help` lists the commands.
set -eu
cd "$(dirname "$0")"
started=$(date +%s)

if [ "$(id -u)" = 0 ]; then default_cache=/var/cache/skep; else default_cache="${XDG_CACHE_HOME:-$HOME/.cache}/skep"; fi
# Build outputs and downloads are cached here, outside the checkout.
export SKEP_CACHE_DIR="${SKEP_CACHE_DIR:-$default_cache}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$SKEP_CACHE_DIR/target}"
export PATH="$SKEP_CACHE_DIR/tools/bin:$PATH:$HOME/.cargo/bin"
# CI builds once and runs no debugger.
[ -z "${CI:-}" ] || export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false
# The LLVM of the eBPF toolchain.
export LLVM_PREFIX="${LLVM_PREFIX:-/usr/lib/llvm-22}"

say() { printf 'x: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }

# By line: compiling; RocksDB bindings and gRPC; running nodes; checking that no netfilter rules are used; fetching
# kubectl; DNS tests with a second C library.
packages="gcc g++ make libc6-dev
libclang-dev protobuf-compiler
containerd runc busybox-static iproute2
iptables nftables
python3-pip
musl-tools"
# Tools that the Kubernetes e2e tests run in containers, and openssl for their server certificate.
conformance_packages="curl bind9-dnsutils netcat-openbsd openssl wget"
# The cross compiler and the emulator are for the architecture that this machine does not have.
if [ "$(uname -m)" = aarch64 ]; then foreign=x86-64; else foreign=aarch64; fi
cross_packages="g++-$foreign-linux-gnu qemu-user-static"
vm_packages="qemu-system-x86 qemu-system-arm qemu-user-static mmdebstrap e2fsprogs openssh-client curl dnsmasq-base tcpdump"
# The eBPF toolchain. Only needed to change the programs: the repository has the built objects.
ebpf_packages="rustc-web cargo-web libstd-rust-web-dev-bpf llvm-22-dev libpolly-22-dev"
# For the dashboard's browser tests, and for booting systemd in namespaces. Other hosts may skip these tests.
ci_packages="chromium chromium-driver
systemd dbus-daemon dbus-system-bus-common crun"

installed() { [ "$(dpkg-query -W -f='${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

install_packages() {
    missing=
    for package in "$@"; do installed "$package" || missing="$missing $package"; done
    [ -n "$missing" ] || return 0
    [ "$(id -u)" = 0 ] || die "missing packages; run as root: apt-get install --no-install-recommends$missing"
    say "installing Debian packages:$missing"
    apt-get -qq update
    # shellcheck disable=SC2086
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends $missing >/dev/null
}

install_bpf_linker() {
    command -v bpf-linker >/dev/null && return 0
    say "compiling bpf-linker (about five minutes on two cores)"
    LLVM_SYS_221_PREFIX=$LLVM_PREFIX CARGO_TARGET_DIR="$SKEP_CACHE_DIR/tools/build" cargo install --quiet --locked \
        --root "$SKEP_CACHE_DIR/tools" bpf-linker --version 0.13.0 --no-default-features --features llvm-22
    rm -rf "$SKEP_CACHE_DIR/tools/build"
}

# CI checks that the committed eBPF objects match their source.
case "${1:-help}${CI:+-ci}" in ebpf* | lint-ci | test-ci) builds_ebpf=yes ;; *) builds_ebpf= ;; esac
[ "${1:-}" != conformance ] || packages="$packages $conformance_packages"
case "$*" in release* | package*) packages="$packages rpm" ;; esac
case "$*" in release* | package*--arch*) packages="$packages $cross_packages" ;; esac
[ "${1:-}" != vm ] || packages="$packages $vm_packages"
[ "${1:-}${CI:+-ci}" != test-ci ] || packages="$packages $ci_packages"

case "${1:-help}" in
help | --help | -h) ;;
*)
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
    find "$CARGO_TARGET_DIR/" \( -path '*/.fingerprint/skep-*' -o -path '*/.fingerprint/xtask-*' \) -prune -exec rm -r {} +
    printf '%s\n' "$checkout" >"$CARGO_TARGET_DIR/checkout"
fi

# Timestamps for the table of step durations.
SKEP_STEPS="$started $(date +%s)"
export SKEP_STEPS
# Use the workspace's unified features, so that nothing is compiled twice.
cargo build --quiet --locked --workspace --bin xtask
exec "$CARGO_TARGET_DIR/debug/xtask" "$@"
