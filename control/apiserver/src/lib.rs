//! The Kubernetes API over HTTPS.
//!
//! [`ApiServer`] is the entry type. All resources share one generic path, which the registry
//! drives; no resource has code of its own here. `chain` lists the steps that every request passes.
//! The last one hands it to a handler, which answers a review (`review`), reads from the watch
//! cache (`read`), or writes (`write`).
//!
//! A write decodes and defaults the object, passes the mutating phase of `admission`, prepares the
//! object, allocates addresses and ports, validates, passes the validating phase, and commits one
//! transaction (`storage`).
//!
//! Invariants:
//! * An object is encoded once, when it is written. Its revision is inserted once, when its event
//!   arrives. Gets, lists and watches send those bytes.
//! * A reader sees all resources as of one revision. A read without a resource version sees every
//!   write that was acknowledged before it.
//! * A value that only one object may hold, such as an address, is written in the same transaction
//!   as the object.
//! * Nothing is locked while admission runs, since webhooks may be slow and may write themselves.
//! * A slow watcher costs only itself: its queue is bounded, and the watcher is dropped when the
//!   queue is full.
//! * One user cannot take all connections, watches, memory or async workers (`limits`).
//! * A panic fails one request, or leaves out one object. Tasks are restarted after a panic.
//!
//! Tasks: one follows the store and feeds the watch cache. One maintains the status of
//! CustomResourceDefinitions, and one for each definition that is being deleted removes its
//! objects. One restores the IPAddress objects of Services. One renews this server's Lease, and
//! follows those of other servers. One for each APIService with a Service
//! probes its server, and each conversion review has a task. One reads each configuration file
//! again when it changes, and one each fetches the keys of an OpenID issuer. Each connection has a
//! task, and so has each upgraded stream to a node, a pod or a WebSocket; the number of streams is
//! limited. Each watch has a queue, and so have the audit log and its webhook. One task ends the
//! responses of slow readers, and threads with a low priority poll expensive requests.

#![forbid(unsafe_code)]

mod admission;
mod aggregation;
mod audit;
mod authn;
mod authz;
mod cache;
mod controller;
mod discovery;
mod duration;
mod extension;
mod limits;
mod metrics;
mod object;
mod options;
mod request;
mod resource;
mod response;
mod server;
mod storage;
mod task;
mod write;

pub use authn::jwt::KeyError;
pub use authz::{Action, Authorizer, Decision, Reason};
pub use controller::bootstrap::{dns_address, own_address};
pub use options::{AccessOptions, AuditLogFile, AuditOptions, Error, Options};
pub use request::UserInfo;
pub use response::{Body, BoxError};
pub use server::{ApiServer, Caller, Site};
