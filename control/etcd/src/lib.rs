//! etcd's v3 protocol, in both directions.
//!
//! [`Client`] is a [`Storage`](skep_store::Storage) on an etcd outside. [`Server`] offers a member
//! of Skep's own store to etcd's clients, such as `etcdctl` or upstream's kube-apiserver.
//! [`snapshot`] reads and writes etcd's database files, so that a cluster can move either way.
//!
//! Messages are generated from `proto/`, with etcd's names and numbers.
//!
//! Invariants:
//! * A request that may have changed something is never sent twice.
//! * A watch goes on where it was when its connection is lost. It ends if the store went back in
//!   time.
//! * Events are pulled from the store as a client takes them. There is no queue between them.
//! * A change costs nothing for watches of other keys.
//!
//! Tasks: one for each [`Client`], which reads revisions for all who wait for one; one for a
//! [`Server`] while it has watches, which wakes those whose keys change; and those of
//! [`skep_https::serve`].

#![forbid(unsafe_code)]

mod client;
mod convert;
mod server;
pub mod snapshot;

/// Keys, events and stored leases.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub(crate) mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// The services.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

pub use client::{Client, ClientOptions, Credentials, EndpointError, connect};
pub use server::{ETCD_VERSION, Server};
