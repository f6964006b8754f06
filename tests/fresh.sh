#!/bin/sh
# Runs commands of ./x on a fresh Debian 12 with rustup and nothing cached. Prints each line with its time, and each
# command's CPU time. Needs root. Uses this machine's package sources and a copy of its rustup, and cleans up afterwards.
#
# usage: tests/fresh.sh COMMIT COMMAND…      e.g. tests/fresh.sh HEAD demo test 'build --release'
set -eu
[ $# -ge 2 ] || { sed -n '2,5s/^# \{0,1\}//p' "$0"; exit 2; }
commit=$1
checkout=$(git -C "$(dirname "$0")" rev-parse --show-toplevel)

if [ -z "${FRESH_ROOT:-}" ]; then
    command -v debootstrap >/dev/null || apt-get -qq install --no-install-recommends debootstrap >/dev/null
    FRESH_ROOT=$(mktemp -d /var/tmp/skep-fresh.XXXXXX)
    # It becomes /, which apt and the tests also enter as other users than root.
    chmod 755 "$FRESH_ROOT"
    export FRESH_ROOT
    # The mounts below end with their namespace, before anything is removed.
    trap 'rm -rf --one-file-system "$FRESH_ROOT"' EXIT
    unshare --mount --propagation private "$0" "$@"
    exit
fi

root=$FRESH_ROOT rustup=${RUSTUP_HOME:-$HOME/.rustup} cargo=${CARGO_HOME:-$HOME/.cargo}
debootstrap --variant=minbase --include=ca-certificates,git bookworm "$root" \
    "$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' | head -n 1)" >/dev/null
rm "$root/etc/apt/sources.list"
cp -a /etc/apt/sources.list* /etc/apt/apt.conf.d "$root/etc/apt/"
cp -a /usr/share/keyrings "$root/usr/share/"
rm -r "$root/etc/ssl/certs"
cp -aL /etc/ssl/certs "$root/etc/ssl/"
cp /etc/resolv.conf "$root/etc/"
mkdir -p "$root/root/.rustup/toolchains" "$root/root/.cargo"
cp -a "$rustup/settings.toml" "$root/root/.rustup/"
cp -a "$rustup"/toolchains/stable-* "$root/root/.rustup/toolchains/"
cp -a "$cargo/bin" "$root/root/.cargo/"
git clone --quiet "$checkout" "$root/root/skep"
git -C "$root/root/skep" checkout --quiet "$commit"
# The new root of this mount namespace. A chroot is not enough: exec probes and `kubectl exec` fail in it.
mount --bind "$root" "$root"
mount -t proc proc "$root/proc"
mount --rbind /sys "$root/sys"
mount --rbind /dev "$root/dev"
mount -t tmpfs tmpfs "$root/run"
cd "$root"
pivot_root . mnt
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
umount --lazy /mnt

shift
for command; do
    start=$(date +%s)
    {
        # shellcheck disable=SC2086
        env -i HOME=/root PATH=/root/.cargo/bin:/usr/sbin:/usr/bin:/sbin:/bin /root/skep/x $command 2>&1 ||
            echo "./x $command exited with $?"
        echo "user and system CPU time of this shell, then of ./x $command without its daemons:"
        times
    } | while IFS= read -r line; do
        printf '%5d s  %s\n' $(($(date +%s) - start)) "$line"
    done
done
