//! The error for a setting that names no known mode.

/// A text that names no mode. Each variant has the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownMode {
    /// Of [`crate::Encryption`].
    #[error("{0:?} is not an encryption mode: expected none, wireguard or wireguard-permissive")]
    Encryption(String),
    /// Of [`crate::RoutingMode`].
    #[error("{0:?} is not a routing mode: expected native or vxlan")]
    Routing(String),
    /// Of [`crate::ServiceTranslation`].
    #[error("invalid service translation {0:?}: expected socket or packet")]
    Translation(String),
}
