#!/bin/sh
# Linux 7.3, the blkio controller of cgroup v1: `blkio.throttle.io_serviced` and `io_service_bytes`, from which cAdvisor
# takes `container_fs_reads_total` and its siblings, count nothing on a disk until some cgroup has set a limit for that
# disk. The files exist and say "Total 0", so I/O panels stay empty without an error.
# Output seen: "before a limit: Total 0", "after a limit: Total 8". Ends with 1 if that changes.
# Needs root, losetup, and blkio mounted at /sys/fs/cgroup/blkio.
set -eu
file=$(mktemp)
truncate -s 1M "$file"
disk=$(losetup --find --show "$file")
cgroup=$(mktemp -d /sys/fs/cgroup/blkio/finding.XXXXXX)
trap 'rmdir "$cgroup"; losetup -d "$disk"; rm "$file"' EXIT

count() {
	sh -c 'echo $$ >"$1/cgroup.procs"; exec dd if=/dev/zero of="$2" bs=4k count=8 oflag=direct status=none' - "$cgroup" "$disk"
	tail -1 "$cgroup/blkio.throttle.io_serviced"
}

before=$(count)
echo "$(cat "/sys/block/${disk#/dev/}/dev") 1000000" >"$cgroup/blkio.throttle.write_iops_device"
after=$(count)
printf 'before a limit: %s\nafter a limit: %s\n' "$before" "$after"
[ "$before" = "Total 0" ] && [ "$after" = "Total 8" ]
