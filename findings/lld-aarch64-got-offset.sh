#!/bin/sh
# lld 22.1.6, AArch64: R_AARCH64_LD64_GOTPAGE_LO15, which GCC emits for -fpic, reaches 32 KiB of the GOT. With more than 4,096
# entries, lld drops the offset's high bits and reports nothing, so loads of different symbols read the same entry. GNU ld 2.45.1
# refuses the same object. The linked file is only disassembled.
# Output seen: "lld: linked, 5000 loads from 4096 offsets", "GNU ld: refused".
# Ends with 1 if that changes. Needs micromamba.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
export MAMBA_ROOT_PREFIX="$directory/mamba"
micromamba create -q -y -p "$directory/env" --override-channels -c conda-forge lld=22.1.6 binutils_impl_linux-aarch64=2.45.1 >&2
cd "$directory"
gnu=env/bin/aarch64-conda-linux-gnu

{
	printf '.globl _start\n_start:\nadrp x1, _GLOBAL_OFFSET_TABLE_\n'
	seq 5000 | sed 's/.*/ldr x0, [x1, #:gotpage_lo15:v&]\n.comm v&, 8/'
} | $gnu-as -o loads.o

link_with() {
	if "$2" -static loads.o -o linked 2>log; then
		$gnu-objdump -d linked | sed -n 's/.*ldr\s*x0, //p' >offsets
		echo "$1: linked, $(wc -l <offsets) loads from $(sort -u offsets | wc -l) offsets"
	elif grep -q 'too many GOT entries' log; then
		echo "$1: refused"
	else
		cat log
	fi
}

found=$(link_with lld env/bin/ld.lld; link_with "GNU ld" $gnu-ld)
echo "$found"
[ "$found" = "lld: linked, 5000 loads from 4096 offsets
GNU ld: refused" ]
