//! The Kubernetes API over HTTPS.
//!
//! [`ApiServer`] is the entry type. All resources share one generic path; what differs between
//! kinds is their strategy in `skep_registry`.
//!
//! Layers, from the top. A module imports only those that follow it:
//! * `server` with the handler chain, and `controller`, the server's own control loops;
//! * handlers: `discovery`, `aggregation`, `resource`;
//! * `write`, `admission`, `audit`, `options`, `authn`, `authz`;
//! * `storage`, `extension` (connections to webhooks and aggregated servers), the watch `cache`;
//! * `component`, `metrics`, `request`, `limits`, `response`, `object`, `task`.
//!
//! A request passes the steps of `server::chain`. The last one forwards it to an aggregated server,
//! or hands it to `resource`. Gets, lists and watches read the cache (ADR 2), which also installs
//! the resources of CustomResourceDefinitions; `storage::conversion` asks webhooks for other
//! versions. A create or update (`write::attempt`) passes defaults, mutating admission, allocation
//! of cluster IPs and node ports (ADR 1), validation, validating admission and quotas, and commits
//! one transaction. Each phase of admission runs plugins, then policies, then webhooks.
//!
//! Invariants:
//! * An object is encoded once, when it is written. Its revision is inserted once, when its event
//!   arrives. Gets, lists and watches send those bytes.
//! * A reader sees all resources of a store as of one revision. A read without a resource version
//!   sees every write that was acknowledged before it.
//! * A value that only one object may hold, such as an address, is written in the same transaction
//!   as the object.
//! * Nothing is locked while admission runs, since webhooks may be slow and may write themselves.
//! * A slow watcher affects no other: its queue is bounded, and the watcher is dropped when the
//!   queue is full.
//! * One user cannot take all connections, watches, memory or async workers (`limits`).
//! * A panic fails one request, or leaves out one object. Tasks are restarted after a panic.
//!
//! Tasks: one follows the store and feeds the watch cache. One maintains the status of
//! CustomResourceDefinitions, and one for each definition that is being deleted removes its
//! objects. One restores the IPAddress objects of Services. One renews this server's Lease, and
//! follows those of other servers. One for each APIService with a Service probes its server, and
//! each conversion review has a task. One per configuration file reloads it, and one per OIDC
//! issuer fetches its keys. Each connection has a task, and so has each upgraded stream to a node,
//! a pod or a WebSocket; the number of streams is limited. Each watch has a queue, and so have the
//! audit log and its webhook. One task ends the responses of slow readers, and threads with a low
//! priority poll expensive requests.

#![forbid(unsafe_code)]

mod admission;
mod aggregation;
mod audit;
mod authn;
mod authz;
mod cache;
mod component;
mod controller;
mod discovery;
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

pub use admission::DryRunAdvisor;
pub use authn::jwt::KeyError;
pub use authz::{Action, Authorizer, Decision, Reason};
pub use cache::{ChangeFeed, FeedSource, ObjectChange, StoreOverride};
pub use component::ComponentPort;
pub use controller::bootstrap::{dns_address, own_address};
pub use options::{AccessOptions, AuditOptions, Error, Options, ServiceAccountOptions};
pub use request::UserInfo;
pub use response::{Body, BoxError};
pub use server::{ApiServer, Caller, Site};
