//! Client and server for etcd's v3 protocol.
//!
//! [`Client`] is a [`Storage`](skep_store::Storage) backed by an external etcd. [`Server`] serves a
//! member of Skep's store to etcd clients, such as `etcdctl` or upstream's kube-apiserver.
//! [`snapshot`] reads and writes etcd's database files, so that a cluster can migrate either way.
//!
//! Messages are generated from `proto/`, with etcd's names and numbers.
//!
//! Invariants:
//! * A request that may have changed something is never sent twice.
//! * A watch resumes after a lost connection, and ends if the store's revision went backwards.
//! * Events are pulled from the store as a client consumes them, without a queue in between.
//! * A change costs nothing for watches of other keys.
//!
//! Tasks: one per [`Client`], which batches revision reads; one per [`Server`] while it has
//! watches, which wakes watches whose keys change; and those of [`skep_https::serve`].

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
