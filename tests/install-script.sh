#!/bin/sh
# Tests deploy/release/install.sh against a fake release on loopback. Needs python3 and busybox,
# but not root. The script's PATH has only basic tools and stubs, so the host does not change.
#
# usage: tests/install-script.sh
set -eu
template=$(cd "$(dirname "$0")/.." && pwd)/deploy/release/install.sh
work=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM
cd "$work"

version=1.2.3-rc.1
release=owner/name/releases/download/v$version
archive=skep-$version-linux-amd64.tar.gz

fail() { echo "FAIL: $name: $*" >&2; cat output >&2; exit 1; }
stub() { printf '#!/bin/sh\n%s\n' "$2" >"bin/$1"; chmod +x "bin/$1"; }
platform() { stub uname "[ \$1 = -s ] && echo $1 || echo $2"; }
recorder() { stub "$1" "echo $1 \"\$@\" >>$work/calls"; }
said() { grep -qF -e "$1" output || fail "the output lacks: $1"; }
called() { grep -q -e "$1" calls || fail "no call matches: $1"; }
stub_gh() { stub gh "case \$* in *--help) echo --source-ref ;; *) echo \"\$@\" >gh; exit $1 ;; esac"; }

# Starts a case with an intact release, and an unprivileged user on Linux.
begin() {
    name=$1 mirror=
    rm -rf bin snap home tmp calls "www/$release"
    mkdir -p bin home tmp "www/$release"
    cp files/* "www/$release"
    for tool in awk cat chmod grep gzip install ln mkdir mktemp rm sha256sum tar; do
        ln -s "$(command -v $tool)" bin
    done
    ln -s "$(command -v busybox)" bin/wget
    stub id 'echo 1000'
    platform Linux x86_64
}

# Reads the script from a pipe, as in `curl | sh`.
run() {
    status=0
    head -c "${length:-1000000}" install.sh | env -i PATH="$work/bin:$work/snap/bin" \
        HOME="$work/home" TMPDIR="$work/tmp" SKEP_RELEASE_URL="$mirror" \
        /bin/sh -s -- "$@" >output 2>&1 || status=$?
    [ -z "$(ls -A tmp)" ] || fail "temporary files remain"
    return $status
}

succeeds() { run "$@" || fail "it failed"; echo "ok: $name"; }

# refuses MESSAGE ARGUMENT…
refuses() {
    message=$1
    shift
    if run "$@"; then fail "it succeeded"; fi
    said "$message"
    if [ -n "$(ls -A home)" ] || [ -e calls ]; then fail "it installed something"; fi
    echo "ok: $name"
}

mkdir -p files www tree/bin
printf '#!/bin/sh\necho skep\n' >tree/bin/skep
chmod +x tree/bin/skep
ln -s skep tree/bin/kubectl-skep
tar -czf "files/$archive" -C tree bin
for target in linux-amd64 darwin-arm64; do
    printf '#!/bin/sh\necho %s\n' $target >tree/kubectl-skep
    tar -czf "files/kubectl-skep-$version-$target.tar.gz" -C tree kubectl-skep
done
echo deb >"files/skep_${version}_amd64.deb"
echo rpm >"files/skep-$version-1.aarch64.rpm"
(cd files && sha256sum -- *skep* >SHA256SUMS)
echo '{}' >files/provenance.sigstore.json

mkfifo listening
python3 -c '
import functools, http.server as http, socketserver
class Handler(http.SimpleHTTPRequestHandler):
    def do_GET(self):
        if not self.path.startswith("/moved/"):
            return super().do_GET()
        self.send_response(302)
        self.send_header("Location", "http://" + self.headers["Host"] + self.path[len("/moved"):])
        self.end_headers()
handler = functools.partial(Handler, directory="www")
server = socketserver.TCPServer(("127.0.0.1", 0), handler)
print(server.server_address[1], flush=True)
server.serve_forever()' >listening 2>server.log &
server=$!
read -r port <listening || { cat server.log >&2; exit 1; }
sed "s|@VERSION@|$version|; s|@URL@|http://127.0.0.1:$port/$release|" "$template" >install.sh

begin "the archive"
mkdir -m 700 home/bin
succeeds --prefix "$work/home"
[ "$(home/bin/kubectl-skep)" = skep ] || fail "skep does not run"
[ "$(stat -c %a home/bin)" = 700 ] || fail "an existing directory has changed"
said "provenance NOT checked"

name="the plugin replaces a link, and not its target"
succeeds --plugin --prefix "$work/home"
[ "$(home/bin/kubectl-skep) $(home/bin/skep)" = "linux-amd64 skep" ] || fail "wrong binaries"

begin "the plugin on macOS"
platform Darwin arm64
succeeds --plugin
[ "$(home/.local/bin/kubectl_complete-skep)" = darwin-arm64 ] || fail "wrong binary"

begin "the Debian package"
stub id 'echo 0'
recorder apt-get
recorder dpkg
succeeds
called "^apt-get install --yes --no-remove /.*/skep_${version}_amd64.deb"

begin "no package index, and a source that fails"
stub id 'echo 0'
stub apt-get "if [ \$1 = update ]; then : >$work/calls; exit 100; fi; [ -e $work/calls ]"
recorder dpkg
succeeds

begin "the RPM package"
stub id 'echo 0'
platform Linux aarch64
recorder dnf
succeeds
called "^dnf install --assumeyes /.*/skep-$version-1.aarch64.rpm"

begin "a tampered archive"
echo more >>"www/$release/$archive"
refuses "wrong checksum" --prefix "$work/home"

begin "a full disk"
rm bin/tar
stub tar "[ \$1 = -tzf ] && echo bin/skep"
refuses "check its free space" --prefix "$work/full"

begin "a tampered package"
stub id 'echo 0'
recorder apt-get
recorder dpkg
echo more >>"www/$release/skep_${version}_amd64.deb"
refuses "wrong checksum"

begin "a file that SHA256SUMS lacks"
grep -v "  $archive" files/SHA256SUMS >"www/$release/SHA256SUMS"
refuses "does not list $archive" --prefix "$work/home"

for missing in "$archive" SHA256SUMS; do
    begin "no $missing"
    rm "www/$release/$missing"
    refuses "failed to download" --prefix "$work/home"
done

if command -v curl >/dev/null; then
    begin "curl"
    rm bin/wget
    ln -s "$(command -v curl)" bin
    succeeds --plugin
    name="curl, and a missing file"
    rm -r home/.local "www/$release/$archive"
    refuses "failed to download" --prefix "$work/home"
fi

# The first is busybox's wget.
for program in "" $(command -v wget) $(command -v curl); do
    begin "a redirect to plain HTTP, with ${program:-busybox}"
    [ -z "$program" ] || ln -sf "$program" bin
    mirror=http://127.0.0.1:$port/moved/$release
    refuses "failed to download" --plugin
done

begin "curl from a snap"
mkdir -p snap/bin
stub curl 'exit 23'
mv bin/curl snap/bin
succeeds --plugin
name="curl from a snap, and no wget"
rm -r home/.local bin/wget
refuses "install curl (not as a snap) or wget" --plugin

begin "an unknown architecture"
platform Linux riscv64
refuses "architecture riscv64" --plugin

begin "skep on macOS"
platform Darwin arm64
refuses "pass --plugin"

begin "a package without root"
refuses "needs root"

begin "a mirror does not change the signer"
mv "www/$release" www/mirror
mirror=http://127.0.0.1:$port/mirror/
stub_gh 0
succeeds --plugin
grep -q -e "--repo owner/name --source-ref refs/tags/v$version " gh || fail "gh got: $(cat gh)"

begin "wrong provenance"
stub_gh 1
refuses "failed to verify the provenance" --plugin
name="missing provenance"
rm "www/$release/provenance.sigstore.json"
refuses "pass --skip-provenance" --plugin
name="skipped provenance"
succeeds --plugin --skip-provenance
said "provenance NOT checked"

begin "an old gh"
stub gh 'exit 1'
succeeds --plugin
said "provenance NOT checked"

begin "a truncated script"
length=$(($(wc -c <install.sh) - 2))
refuses "" --plugin
