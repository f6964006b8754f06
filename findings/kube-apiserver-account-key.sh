#!/bin/sh
# kube-apiserver 1.34.3 (and 1.36.2): --service-account-key-file takes "private or public keys", as --help says. With an
# ECDSA key in PKCS#8, as `openssl genpkey` writes it, the server signs tokens but refuses the same file to verify them.
# It takes the same key in SEC1 ("EC PRIVATE KEY"), and the public key.
# Output seen: "PKCS#8: data does not contain any valid RSA or ECDSA public keys", "SEC1: accepted".
# Ends with 1 if that changes. Needs micromamba and openssl.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
export MAMBA_ROOT_PREFIX="$directory/mamba"
micromamba create -q -y -p "$directory/env" --override-channels -c conda-forge kubernetes-server=1.34.3 >&2
openssl ecparam -name prime256v1 -genkey -noout -out "$directory/sec1"
openssl pkcs8 -topk8 -nocrypt -in "$directory/sec1" -out "$directory/pkcs8"

# Nothing listens at etcd's address. The server reads its keys before it needs the store.
verify_with() {
	timeout 10 "$directory/env/bin/kube-apiserver" --etcd-servers=http://127.0.0.1:1 --cert-dir="$directory/certs" \
		--bind-address=127.0.0.1 --secure-port=16443 --service-cluster-ip-range=10.96.0.0/16 \
		--service-account-issuer=https://example.com --service-account-signing-key-file="$directory/pkcs8" \
		--service-account-key-file="$directory/$1" >"$directory/log" 2>&1 || true
	grep -o 'data does not contain any valid RSA or ECDSA public keys' "$directory/log" || echo accepted
}

found=$(echo "PKCS#8: $(verify_with pkcs8)"; echo "SEC1: $(verify_with sec1)")
echo "$found"
[ "$found" = "PKCS#8: data does not contain any valid RSA or ECDSA public keys
SEC1: accepted" ]
