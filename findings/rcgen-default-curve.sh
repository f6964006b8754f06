#!/bin/sh
# rcgen 0.14.10 and 0.14.12: `KeyPair::generate()` makes a P-256 key in the first and a P-384 key in the second.
# Cargo takes both for the requirement "0.14", so `cargo update` changes the curve, and code that signs ES256 tokens with such a
# key stops working. `KeyPair::generate_for` names the algorithm.
# Output seen: "0.14.10: PKCS_ECDSA_P256_SHA256" and "0.14.12: PKCS_ECDSA_P384_SHA384".
# Ends with 1 if that changes. Needs cargo.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
mkdir "$directory/src"
cat >"$directory/src/main.rs" <<'RUST'
fn main() {
    println!("{:?}", rcgen::KeyPair::generate().unwrap().algorithm());
}
RUST

# expect VERSION ALGORITHM
expect() {
    cat >"$directory/Cargo.toml" <<TOML
[package]
name = "curve"
version = "0.0.0"
edition = "2024"

[dependencies]
rcgen = "=$1"
TOML
    output=$(cargo run --quiet --manifest-path "$directory/Cargo.toml" --target-dir "$directory/target")
    echo "$1: $output"
    [ "$output" = "$2" ]
}
expect 0.14.10 PKCS_ECDSA_P256_SHA256
expect 0.14.12 PKCS_ECDSA_P384_SHA384
