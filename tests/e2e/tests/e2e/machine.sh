#!/bin/sh
# machine.sh NAME DIR: boots this machine's systemd in namespaces and cgroups of its own, with D-Bus, logind
# and the units in DIR/units. When this process is killed, only the empty cgroups NAME remain.
set -eu
name=$1 dir=$2
if [ $$ != 1 ]; then
    grep -E '^\S+ \S+ cgroup2? ' /proc/self/mounts > "$dir/cgroups"
    while read -r _ mount _; do
        for cgroup in "$mount/$name" "$mount/$name/machine"; do
            mkdir -p "$cgroup"
            for file in cpuset.cpus cpuset.mems; do [ ! -e "$mount/$file" ] || cat "$mount/$file" > "$cgroup/$file"; done
        done
        # crun refuses a hybrid host whose cgroup2 has controllers.
        [ "$mount" != /sys/fs/cgroup ] || echo +cpu +cpuset +memory +pids > "$mount/$name/cgroup.subtree_control"
        echo $$ > "$mount/$name/machine/cgroup.procs"
    done < "$dir/cgroups"
    exec unshare --fork --kill-child --pid --mount-proc --cgroup --uts --ipc sh "$0" "$@"
fi

mount -t tmpfs tmpfs /run
mount -t bpf bpf /sys/fs/bpf
umount --recursive /sys/fs/cgroup
grep -q ' /sys/fs/cgroup cgroup2 ' "$dir/cgroups" || mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r _ mount type options _; do mkdir -p "$mount"; mount -t "$type" -o "$options" cgroup "$mount"; done < "$dir/cgroups"
for path in /proc/sys/fs /proc/sys/kernel; do mount --bind -o ro $path $path; done
for path in /dev/console /dev/kmsg /dev/tty0; do [ ! -e $path ] || mount --bind /dev/null $path; done
mkdir /run/dbus /run/own
# Of these directories, the machine's writes reach only DIR.
mount --bind "$dir" /run/own
for path in /etc /opt /var/lib /var/log; do
    mkdir -p /run/upper$path /run/work$path
    mount -t overlay -o lowerdir=$path,upperdir=/run/upper$path,workdir=/run/work$path overlay $path
done
mkdir -p "$dir"
mount --bind /run/own "$dir"
umount /run/own
mount --make-rshared /
printf '[Login]\nInhibitDelayMaxSec=120\n' > /etc/systemd/logind.conf

unit() { file=$1; shift; printf '%s\n' '[Unit]' DefaultDependencies=no "$@" > "$dir/units/$file"; }
unit dbus.socket '[Socket]' ListenStream=/run/dbus/system_bus_socket
unit dbus.service Requires=dbus.socket After=dbus.socket '[Service]' Type=notify NotifyAccess=main \
    'ExecStart=/usr/bin/dbus-daemon --system --address=systemd: --nofork --nopidfile --systemd-activation'
unit logind.service Requires=dbus.service After=dbus.service '[Service]' Type=notify ExecStart=/lib/systemd/systemd-logind
unit poweroff.target
unit default.target 'Wants=logind.service skep.service'
exec env -i container=skep SYSTEMD_GENERATOR_PATH=/none SYSTEMD_UNIT_PATH="/run/systemd/system.control:/run/systemd/transient:$dir/units" \
    /lib/systemd/systemd
