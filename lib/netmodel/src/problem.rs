//! Problems with object fields that a node cannot serve.

use skep_balancing::Invalid;

use crate::{NODE_POLICY_PREFIX, ObjectName};

/// A field that was ignored.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{kind} {object}: {field}: {cause}")]
pub struct Problem {
    /// Kind of the object.
    pub kind: &'static str,
    /// Namespace and name of the object.
    pub object: ObjectName,
    /// Path of the field.
    pub field: String,
    /// Why it was ignored.
    pub cause: Cause,
}

/// Why a field was ignored.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Cause {
    /// The value is invalid.
    #[error("invalid value {0:?}")]
    Invalid(String),
    /// The value is invalid. The second text says what would be valid.
    #[error("invalid value {0:?}: {1}")]
    Unsupported(String, String),
    /// The field exceeds a limit on every node. The text names the limit and the effect.
    #[error("{0}")]
    Limit(String),
    /// The field exceeds a limit because of the pods on this node.
    #[error("{0}")]
    LocalLimit(String),
    /// A rule of a ClusterNetworkPolicy has a part that is not understood. True if the rule denies
    /// all traffic therefore, and false if it matches none.
    #[error("invalid or not supported; the rule {}", if *.0 { "denies all traffic" } else { "matches no traffic" })]
    FailsClosed(bool),
    /// Another Service or pod has this address and port, and takes precedence.
    #[error("{0} is in use by another Service or pod; it is served here once that is gone")]
    Taken(String),
}

impl Problem {
    pub(crate) fn new(kind: &'static str, object: &ObjectName, field: String, value: &str) -> Self {
        Self {
            kind,
            object: object.clone(),
            field,
            cause: Cause::Invalid(value.to_owned()),
        }
    }

    pub(crate) fn annotation(kind: &'static str, object: &ObjectName, invalid: &Invalid) -> Self {
        let cause = Cause::Unsupported(invalid.value.clone(), invalid.detail.clone());
        Self {
            kind,
            object: object.clone(),
            field: format!("metadata.annotations[{}]", invalid.annotation),
            cause,
        }
    }

    pub(crate) fn limit(
        kind: &'static str,
        object: &ObjectName,
        field: &str,
        cause: Cause,
    ) -> Self {
        // The stream carries a NodeNetworkPolicy as a ClusterNetworkPolicy with a prefixed name.
        let (kind, object) = match object.name.strip_prefix(NODE_POLICY_PREFIX) {
            Some(name) => ("NodeNetworkPolicy", ObjectName::new("", name)),
            None => (kind, object.clone()),
        };
        Self {
            kind,
            object,
            field: field.to_owned(),
            cause,
        }
    }
}
