//! Errors, with the codes of the CNI specification.

use std::io;

use serde::Serialize;

use super::version::VERSIONS;

/// An error as CNI prints it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize)]
#[serde(rename_all = "camelCase")]
#[error("{msg} (CNI code {code}): {details}")]
pub struct Error {
    /// The version of the caller's configuration, if it could be read.
    pub cni_version: String,
    /// The error code: up to 99 from the specification, above that our own.
    pub code: u32,
    /// The error summary.
    pub msg: String,
    /// The details.
    pub details: String,
}

impl Error {
    /// The configuration has an unsupported version.
    pub const INCOMPATIBLE_VERSION: u32 = 1;
    /// An environment variable is missing or malformed.
    pub const ENVIRONMENT: u32 = 4;
    /// A file or the network stack returned an error.
    pub const IO: u32 = 5;
    /// Standard input is not JSON of the expected form.
    pub const DECODE: u32 = 6;
    /// The configuration holds an invalid value.
    pub const INVALID_CONFIG: u32 = 7;
    /// The daemon does not answer at the moment.
    pub const TRY_AGAIN: u32 = 11;
    /// STATUS: no pod can be attached now.
    pub const NOT_AVAILABLE: u32 = 50;
    /// Our own code: the node's pod CIDR has no free address.
    pub const POOL_EXHAUSTED: u32 = 100;
    /// Our own code: CHECK found that an attachment has changed.
    pub const CHECK_FAILED: u32 = 101;

    /// An error with its code and details.
    #[must_use]
    pub fn new(code: u32, msg: impl Into<String>, details: impl Into<String>) -> Self {
        // Replaced by the caller's version once its configuration has been decoded.
        let cni_version = VERSIONS[3].to_owned();
        Error {
            cni_version,
            code,
            msg: msg.into(),
            details: details.into(),
        }
    }

    pub(crate) fn environment(name: &str, value: &str) -> Self {
        let details = if value.is_empty() {
            "it is not set".to_owned()
        } else {
            format!("{value:?} is malformed")
        };
        Error::new(
            Self::ENVIRONMENT,
            format!("environment variable {name}"),
            details,
        )
    }

    pub(crate) fn io(msg: impl Into<String>, source: &io::Error) -> Self {
        Error::new(Self::IO, msg, source.to_string())
    }

    /// The JSON that the plugin prints.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a struct of strings and numbers always encodes")
    }
}
