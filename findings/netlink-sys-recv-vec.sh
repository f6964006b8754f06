#!/bin/sh
# netlink-sys 0.9.0 and 1.0.1: `Socket::recv` into an empty Vec with spare capacity.
# The first takes a `BufMut` and fills that capacity. The second takes a slice, to which the same argument coerces, so the code
# compiles without a warning. It then receives 0 bytes, and the kernel discards the reply.
# Output seen: "0.9.0: 36 bytes" and "1.0.1: 0 bytes".
# Ends with 1 if that changes. Needs cargo and Linux.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
mkdir "$directory/src"
cat >"$directory/src/main.rs" <<'RUST'
const NETLINK_ROUTE: u8 = 0;
const NLMSG_NOOP: u16 = 1;
const REQUEST_AND_ACK: u16 = 5;

fn main() -> std::io::Result<()> {
    let mut request = [0; 16];
    request[..4].copy_from_slice(&16_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&NLMSG_NOOP.to_ne_bytes());
    request[6..8].copy_from_slice(&REQUEST_AND_ACK.to_ne_bytes());

    let socket = netlink_sys::Socket::new(NETLINK_ROUTE.into())?;
    socket.send(&request, 0)?;
    let mut reply = Vec::<u8>::with_capacity(4096);
    println!("{} bytes", socket.recv(&mut reply, 0)?);
    Ok(())
}
RUST

# expect VERSION OUTPUT
expect() {
    cat >"$directory/Cargo.toml" <<TOML
[package]
name = "receive"
version = "0.0.0"
edition = "2024"

[dependencies]
netlink-sys = "=$1"
TOML
    output=$(cargo run --quiet --manifest-path "$directory/Cargo.toml" --target-dir "$directory/target")
    echo "$1: $output"
    [ "$output" = "$2" ]
}
expect 0.9.0 "36 bytes"
expect 1.0.1 "0 bytes"
