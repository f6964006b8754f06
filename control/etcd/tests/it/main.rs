//! Tests with an etcd and its `etcdctl`, as Debian packages them. `./x test` fetches them.
#![allow(clippy::unwrap_used)]

mod client;
mod harness;
mod semantics;
mod server;
mod tour;
