#!/bin/sh
# Runs verbs of ./x on a fresh Debian 12 with rustup and nothing cached, with the seconds at which each line was printed.
# As root. Packages come from this machine's sources, rustup is copied. What it made is removed at the end.
#
# usage: tests/fresh.sh COMMIT VERB…      e.g. tests/fresh.sh HEAD demo test
set -eu
[ $# -ge 2 ] || { sed -n '2,5s/^# \{0,1\}//p' "$0"; exit 2; }
commit=$1
checkout=$(git -C "$(dirname "$0")" rev-parse --show-toplevel)

if [ -z "${FRESH_ROOT:-}" ]; then
    command -v debootstrap >/dev/null || apt-get -qq install --no-install-recommends debootstrap >/dev/null
    FRESH_ROOT=$(mktemp -d /var/tmp/skep-fresh.XXXXXX)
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
# Nodes change mount propagation, which requires / to be a mount point.
mount --bind "$root" "$root"
mount -t proc proc "$root/proc"
mount --rbind /sys "$root/sys"
mount --rbind /dev "$root/dev"
mount -t tmpfs tmpfs "$root/run"

shift
for verb; do
    start=$(date +%s)
    { env -i HOME=/root PATH=/root/.cargo/bin:/usr/sbin:/usr/bin:/sbin:/bin chroot "$root" /root/skep/x "$verb" 2>&1 ||
        echo "./x $verb ended with $?"; } | while IFS= read -r line; do
        printf '%5d s  %s\n' $(($(date +%s) - start)) "$line"
    done
done
