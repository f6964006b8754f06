//! Takes turns with kube-proxy (ADR 348, 349).
//!
//! [`Lifecycle`] decides when the datapath changes its phase, [`Takeover`] makes the change, and
//! [`Status`] reports it on the Node.

mod lifecycle;
mod status;
mod takeover;

pub(crate) use self::lifecycle::Lifecycle;
pub use self::lifecycle::stand_by;
pub use self::status::ProxyState;
pub(crate) use self::status::{COMPONENT, Status};
pub(crate) use self::takeover::Takeover;
