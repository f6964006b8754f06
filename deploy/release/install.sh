#!/bin/sh
# Installs one release of Skep. `./x release` fills in the words between at signs.
# The braces make the shell read the whole script first, so a truncated download runs nothing.
{
set -eu
version='@VERSION@'
origin='@URL@'

usage() {
    cat <<END
Downloads Skep $version, verifies it, and installs it. Does not start Skep.

Usage: install.sh [--plugin] [--prefix DIR] [--skip-provenance]

  --plugin           Install only kubectl-skep, on Linux or macOS, into DIR/bin
                     [default: /usr/local for root, otherwise ~/.local]
  --prefix DIR       Unpack the tar archive into DIR, instead of using apt-get or dnf
  --skip-provenance  Verify only the checksum, even if the GitHub CLI (gh) is installed

SKEP_RELEASE_URL is the URL of the release's files [default: ${origin:-none}].

Examples:
  sudo sh install.sh
  sh install.sh --plugin --prefix ~/.local
END
}

say() { printf 'install.sh: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }
has() { command -v "$1" >/dev/null; }
# A snap has its own /tmp, so it cannot write to this script's temporary directory.
has_curl() { case $(command -v curl) in '' | */snap/bin/*) return 1 ;; esac; }

# Sets `file` to the release's file for this machine, and `prefix` if that is an archive.
choose_file() {
    case $(uname -m) in
    x86_64 | amd64) arch=amd64 machine=x86_64 ;;
    aarch64 | arm64) arch=arm64 machine=aarch64 ;;
    *) die "no build for the architecture $(uname -m): use an amd64 or arm64 machine" ;;
    esac
    case $(uname -s)/$plugin in
    Linux/*) os=linux ;;
    Darwin/yes) os=darwin ;;
    Darwin/) die "skep needs Linux: pass --plugin to install only kubectl-skep" ;;
    *) die "$(uname -s) is not supported: on Windows, install kubectl-skep with krew" ;;
    esac

    if [ -n "$plugin" ]; then
        file=kubectl-skep-$version-$os-$arch.tar.gz
        [ "$(id -u)" = 0 ] || prefix=${prefix:-$HOME/.local}
        prefix=${prefix:-/usr/local}
    elif [ -z "$prefix" ] && [ "$(id -u)" != 0 ]; then
        die "installing skep needs root: use sudo, or pass --prefix DIR or --plugin"
    elif [ -z "$prefix" ] && has apt-get && has dpkg; then
        file=skep_${version}_$arch.deb
    elif [ -z "$prefix" ] && has dnf; then
        file=skep-$version-1.$machine.rpm
    else
        file=skep-$version-linux-$arch.tar.gz
        prefix=${prefix:-/usr/local}
    fi
}

# wget cannot be told to refuse a redirect to plain HTTP, but it prints the headers.
wget_securely() {
    wget -q -S -O "$1" "$2" 2>"$work/headers" || return
    grep -qi '^ *location: *http:' "$work/headers" || return 0
    say "refusing a redirect to plain HTTP"
    return 1
}

download() {
    if has_curl; then
        curl --fail --silent --show-error --location --proto-redir =https -o "$work/$1" "$url/$1"
    else
        wget_securely "$work/$1" "$url/$1"
    fi || die "failed to download $url/$1: ${2:-check the network and SKEP_RELEASE_URL}"
}

download_and_verify_checksum() {
    download SHA256SUMS
    expected=$(awk -v file="$file" '$2 == file { print $1 }' "$work/SHA256SUMS")
    [ -n "$expected" ] ||
        die "SHA256SUMS does not list $file: check that $url has Skep $version for this platform"

    download "$file"
    actual=$(if has sha256sum; then sha256sum; else shasum -a 256; fi <"$work/$file")
    [ "${actual%% *}" = "$expected" ] ||
        die "wrong checksum of $file, so nothing was installed: try again, and report it if it recurs"
    say "verified the checksum of $file"
}

verify_provenance() {
    # The signer comes from this script, and never from a mirror's URL.
    repository=${origin#*://*/}
    repository=${repository%/releases/download/*}
    if [ -n "$skip_provenance" ]; then
        say "provenance NOT checked: --skip-provenance was given"
    elif [ "$origin" = "${origin%/releases/download/*}" ]; then
        say "provenance NOT checked: this script is not from a GitHub release"
    elif ! gh attestation verify --help 2>/dev/null | grep -q -e --source-ref; then
        say "provenance NOT checked: that needs a recent GitHub CLI (gh)"
    else
        download provenance.sigstore.json "pass --skip-provenance to rely on the checksum alone"
        gh attestation verify "$work/$file" --bundle "$work/provenance.sigstore.json" \
            --repo "$repository" --source-ref "refs/tags/v$version" \
            --signer-workflow "$repository/.github/workflows/release.yaml" >&2 ||
            die "failed to verify the provenance of $file, so nothing was installed:" \
                "if gh has no network access, pass --skip-provenance"
        say "verified that the release workflow of $repository built $file"
    fi
}

install_deb() {
    # A new machine has no package index. One broken source need not stop the installation.
    apt-get update -qq || say "apt-get update failed: continuing with the index that apt has"
    # Without --no-remove, apt would uninstall a conflicting container runtime, and all that uses it.
    apt-get install --yes --no-remove "$work/$file" ||
        die "apt-get failed: to resolve a conflict or to downgrade, install $url/$file by hand"
}

unpack() {
    { mkdir -p "$prefix/bin" && [ -w "$prefix/bin" ]; } ||
        die "cannot write to $prefix/bin: use sudo, or pass another --prefix"
    if [ -n "$plugin" ]; then
        tar -xzf "$work/$file" -C "$work" kubectl-skep
        install -m 755 "$work/kubectl-skep" "$prefix/bin/kubectl-skep"
        ln -sf kubectl-skep "$prefix/bin/kubectl_complete-skep"
    else
        # Only the files, so that existing directories keep their owners and modes.
        tar -tzf "$work/$file" | grep -v '/$' >"$work/members"
        tar -xzf "$work/$file" -C "$prefix" -T "$work/members" ||
            die "failed to unpack, so $prefix may have damaged files: check its free space, and retry"
        has containerd || say "a node also needs containerd and runc: install them"
    fi
    case :$PATH: in *:"$prefix/bin":*) ;; *) say "add $prefix/bin to your PATH" ;; esac
}

plugin='' prefix='' skip_provenance=''
while [ $# -gt 0 ]; do
    case $1 in
    --plugin) plugin=yes ;;
    --prefix) [ -n "${2:-}" ] || die "--prefix needs a directory"; prefix=$2; shift ;;
    --skip-provenance) skip_provenance=yes ;;
    -h | --help) usage; exit ;;
    *) die "unknown argument $1: see --help" ;;
    esac
    shift
done

case $version in @*) die "this is a template: use the install.sh of a release" ;; esac
url=${SKEP_RELEASE_URL:-$origin}
url=${url%/}
[ -n "$url" ] || die "set SKEP_RELEASE_URL to the URL of the release's files"
has_curl || has wget || die "install curl (not as a snap) or wget, then run this again"
has sha256sum || has shasum || die "install sha256sum (coreutils), then run this again"
choose_file

umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM
# apt reads the package as an unprivileged user.
chmod 755 "$work"
download_and_verify_checksum
verify_provenance

case $file in
*.deb) install_deb ;;
*.rpm) dnf install --assumeyes "$work/$file" || die "dnf failed: check that it finds containerd" ;;
*) unpack ;;
esac
if [ -n "$plugin" ]; then next='kubectl skep --help'; else next='skep install --help'; fi
say "installed $file; next, run: $next"
}
