//! Encryption at rest. [`Store`] is the cluster's store, in which the values of chosen resources
//! are encrypted.
//!
//! [`Encryption`] selects them. It is built from upstream's `EncryptionConfiguration`, version
//! `apiserver.config.k8s.io/v1`. Stored values have the format of
//! `k8s.io/apiserver/pkg/storage/value`, such as `k8s:enc:secretbox:v1:KEY:…`, and are bound to
//! upstream's paths in etcd.
//!
//! Invariants:
//! * A value is encrypted once, in the transaction that writes it. Values of other resources are
//!   not copied.
//! * A value that no key decrypts is returned as it is stored, and is never mistaken for a
//!   deletion.
//!
//! Tasks: one for each KMS plugin asks for its current key every minute.

#![forbid(unsafe_code)]

mod cipher;
mod configuration;
mod encryption;
mod kms;
mod path;
mod store;

/// The messages of KMS plugins, generated from `proto/kms.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod v2 {
    tonic::include_proto!("v2");
}

/// The format of values, generated from `proto/envelope.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod envelope {
    tonic::include_proto!("envelope");
}

pub use configuration::ConfigurationError;
pub use encryption::Encryption;
pub use store::{Store, encrypted_by};
