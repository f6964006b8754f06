#!/bin/sh
# containerd 1.6.20 (Debian 12), CRI's PullImage: `auth.server_address` is read as a URL and compared with the registry's
# host. "localhost:5000", the form in which Docker's config.json names registries, has no host as a URL. The pull goes
# on without the credential, and the error is only the registry's 401. With a scheme, or an empty field, it is sent.
# Output seen: "localhost:15000: no credential", "http://localhost:15000: credential sent", "(empty): credential sent".
# Ends with 1 if that changes. Needs root, Debian 12's apt, python3 and micromamba.
set -eu
directory=$(mktemp -d)
stop() {
	kill $pids 2>/dev/null || true
	wait
	rm -r "$directory"
}
pids=
trap stop EXIT
export MAMBA_ROOT_PREFIX="$directory/mamba"
micromamba create -q -y -p "$directory/env" --override-channels -c conda-forge grpcurl=1.9.3 >&2
(cd "$directory" && apt-get -qq download containerd=1.6.20~ds1-1+deb12u3 && dpkg -x containerd_*.deb containerd) >&2

cat >"$directory/config.toml" <<TOML
version = 2
root = "$directory/root"
state = "$directory/state"
[grpc]
address = "$directory/socket"
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"
TOML
cat >"$directory/cri.proto" <<'PROTO'
syntax = "proto3";
package runtime.v1;
service ImageService { rpc PullImage(PullImageRequest) returns (PullImageResponse); }
message PullImageRequest { ImageSpec image = 1; AuthConfig auth = 2; }
message ImageSpec { string image = 1; }
message AuthConfig { string username = 1; string password = 2; string server_address = 4; }
message PullImageResponse { string image_ref = 1; }
PROTO
# A registry without images. It asks for a credential, and notes that one came.
cat >"$directory/registry.py" <<'PYTHON'
import http.server, pathlib, sys

class Registry(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        known = self.headers["Authorization"] is not None
        if known:
            pathlib.Path(sys.argv[1]).touch()
        self.send_response(404 if known else 401)
        self.send_header("WWW-Authenticate", 'Basic realm="registry"')
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_HEAD = do_GET

server = http.server.HTTPServer(("127.0.0.1", 15000), Registry)
pathlib.Path(sys.argv[1]).touch()
server.serve_forever()
PYTHON
python3 "$directory/registry.py" "$directory/came" 2>/dev/null &
pids=$!
"$directory/containerd/usr/bin/containerd" --config "$directory/config.toml" 2>"$directory/log" &
pids="$pids $!"
until [ -S "$directory/socket" ] && [ -e "$directory/came" ]; do sleep 0.1; done

pull_with() {
	rm -f "$directory/came"
	auth="{\"username\": \"u\", \"password\": \"p\", \"server_address\": \"$1\"}"
	"$directory/env/bin/grpcurl" -plaintext -import-path "$directory" -proto cri.proto \
		-d "{\"image\": {\"image\": \"localhost:15000/a:1\"}, \"auth\": $auth}" \
		"unix://$directory/socket" runtime.v1.ImageService/PullImage >>"$directory/log" 2>&1 || true
	if [ -e "$directory/came" ]; then answer="credential sent"; else answer="no credential"; fi
	echo "${1:-(empty)}: $answer"
}

found=$(pull_with localhost:15000; pull_with http://localhost:15000; pull_with "")
echo "$found"
[ "$found" = "localhost:15000: no credential
http://localhost:15000: credential sent
(empty): credential sent" ]
