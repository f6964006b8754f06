#!/bin/sh
# tonic-prost-build 0.14.9: `emit_rerun_if_changed(true)` has no effect. No `rerun-if-changed` line is printed for the protos.
# Cargo then watches the whole package, so an edit of a test or a README rebuilds the crate and everything that depends on it.
# Printing the line in the build script helps.
# Output seen: "generated: hello.rs, rerun-if-changed lines: 0".
# Ends with 1 if that changes. Needs cargo and protoc.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
cd "$directory"
mkdir src out
cat >Cargo.toml <<'TOML'
[package]
name = "rerun"
version = "0.0.0"
edition = "2024"

[dependencies]
tonic-prost-build = "=0.14.9"
TOML
echo 'syntax = "proto3"; package hello; message Greeting { string text = 1; }' >hello.proto
cat >src/main.rs <<'RUST'
fn main() -> std::io::Result<()> {
    tonic_prost_build::configure().emit_rerun_if_changed(true).out_dir("out").compile_protos(&["hello.proto"], &["."])
}
RUST
cargo run --quiet --target-dir target >printed
output="generated: $(ls out), rerun-if-changed lines: $(grep -c rerun-if-changed printed || true)"
echo "$output"
[ "$output" = "generated: hello.rs, rerun-if-changed lines: 0" ]
