# Machines for tests/scenario.sh: clean Debian 12 roots in namespaces of their own, on one bridge. To be sourced, as root.
# The caller has its own mount and network namespaces, and a directory $work.

# Makes the root that machines are copies of. It has what the package depends on, and nothing of Skep.
make_root() {
    [ -e "$1/complete" ] && return
    rm -rf --one-file-system "$1"
    mkdir -p "$1/tool"
    (cd "$1/tool" && apt-get -qq download debootstrap && dpkg-deb --extract ./*.deb .)
    DEBOOTSTRAP_DIR=$1/tool/usr/share/debootstrap unshare --mount "$1/tool/usr/sbin/debootstrap" --variant=minbase \
        --include=systemd,containerd,runc,iproute2,ca-certificates bookworm "$1/root" \
        "$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | head -n 1)" >/dev/null
    rm -f "$1"/root/var/cache/apt/archives/*.deb
    # These would change the kernel that the machines share with their host.
    for unit in systemd-sysctl.service systemd-binfmt.service systemd-modules-load.service systemd-pstore.service \
        systemd-random-seed.service proc-sys-fs-binfmt_misc.automount getty.target timers.target; do
        ln -sf /dev/null "$1/root/etc/systemd/system/$unit"
    done
    touch "$1/complete"
}

# Prints the type, the options and the place of each cgroup hierarchy, and the caller's directory in it.
hierarchies() {
    while IFS=: read -r _ controllers path; do
        if [ -z "$controllers" ]; then type=cgroup2 options=rw; else type=cgroup options=$controllers; fi
        place=$(findmnt --noheadings --first-only --output TARGET --types $type --options "$options") || continue
        echo "$type $options $place $place${path%/}"
    done </proc/self/cgroup
}

make_bridge() {
    hierarchies >"$work/hierarchies"
    ip link add hub type bridge
    ip address add 192.0.2.1/24 dev hub
    ip link set hub up
}

# boot NAME ADDRESS PROGRAM…: starts a machine with this first process. It keeps its disk from an earlier boot.
boot() {
    name=$1 address=$2
    shift 2
    [ -d "$work/$name" ] || cp -a "$debian/root" "$work/$name"
    echo "$name" >"$work/$name/etc/hostname"
    echo '127.0.0.1 localhost' >"$work/$name/etc/hosts"
    # The machines reach only each other.
    rm -f "$work/$name/etc/apt/sources.list" "$work/$name.pid"
    mkfifo "$work/$name.pid"
    sh -euc '. "$0"; enter_machine "$@"' "$machines" "$work" "$name" "$@" >"$work/$name.console" 2>&1 </dev/null &
    pid=$(timeout 60 cat "$work/$name.pid") || { cat "$work/$name.console"; return 1; }
    rm "$work/$name.pid"
    echo "$pid" >"$work/$name.pid"
    ip link add "to-$pid" master hub up type veth peer eth0 netns "$pid"
    on "$name" "ip link set lo up; ip address add $address/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.1"
}

enter_machine() {
    while read -r _ options _ own; do
        cgroup=$own/${1##*/}-$2
        mkdir -p "$cgroup"
        case $options in *cpuset*) for file in cpus mems; do cat "$own/cpuset.$file" >"$cgroup/cpuset.$file"; done ;; esac
        echo $$ >"$cgroup/cgroup.procs"
    done <"$1/hierarchies"
    exec unshare --mount --pid --net --uts --ipc --cgroup --fork sh -euc '. "$0"; start_machine "$@"' "$0" "$@"
}

start_machine() {
    work=$1 name=$2
    shift 2
    read -r pid _ </proc/self/stat
    exec 3>"$work/$name.pid"
    hostname "$name"
    mount --bind "$work/$name" "$work/$name"
    cd "$work/$name"
    mount -t proc proc proc
    # Of the kernel's settings, only those of the network are the machine's own.
    mount --bind proc/sys/net proc/sys/net
    mount --rbind proc/sys proc/sys
    mount -o remount,bind,ro proc/sys
    mount -t sysfs -o ro sysfs sys
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    while read -r type options place _; do
        mkdir -p ".$place"
        mount -t "$type" -o "$options" "$type" ".$place"
    done <"$work/hierarchies"
    mount -t tmpfs -o mode=755 tmpfs run
    mount -t tmpfs -o mode=755 tmpfs dev
    cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev/
    ln -s /proc/self/fd dev/fd
    mkdir dev/pts
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    mount --bind -o ro "$work/files" mnt
    pivot_root . media
    umount --lazy /media
    echo "$pid" >&3
    exec env -i container=skep-test PATH=/usr/sbin:/usr/bin "$@" 3>&-
}

# on NAME COMMANDS: runs them there as root, in /mnt, which is $work/files.
on() {
    read -r target <"$work/$1.pid"
    # A process must be inside the machine's cgroups, to see paths that make sense there.
    sh -euc 'while read -r _ _ _ own; do
        cgroup=$own/${1##*/}-$2
        [ ! -d "$cgroup/init.scope" ] || cgroup=$cgroup/init.scope
        echo $$ >"$cgroup/cgroup.procs" 2>/dev/null || { mkdir -p "$cgroup/login" && echo $$ >"$cgroup/login/cgroup.procs"; }
    done <"$1/hierarchies"
    exec nsenter --target "$3" --all env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/mnt/bin sh -euc "cd /mnt; $4"' \
        - "$work" "$1" "$target" "$2"
}

# Stops a machine as a power failure would.
halt() {
    [ -f "$work/$1.pid" ] || return 0
    read -r target <"$work/$1.pid"
    rm "$work/$1.pid"
    kill -KILL "$target"
    tail --pid="$target" --sleep-interval=0.1 -f /dev/null
    while read -r _ _ _ own; do
        cgroup=$own/${work##*/}-$1
        timeout 20 sh -c 'until find "$0" -depth -type d -exec rmdir {} + 2>/dev/null; do sleep 0.1; done' "$cgroup"
    done <"$work/hierarchies"
}
