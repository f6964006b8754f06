#!/bin/sh
# Boots the kernel of a Debian release without a disk, and loads every eBPF program. Newer kernels accept much that these
# refuse. `./x test --all` and `./x lint` run this.
#
# usage: tests/vm/load.sh CACHE_DIRECTORY bookworm|trixie VERIFY OBJECT
#   VERIFY is the binary of node/bpf/examples/verify.rs.
. "$(dirname "$0")/diskless.sh"
add_binary "$3" verify
cp "$4" "$root/object"
boot 'verify load /object && echo all programs are loaded'
