//! The effects of a change to the model.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::spec::{HealthCheck, ServiceSpec};
use crate::{Edit, ObjectName, PortName, Problem};

/// A service port whose desired state changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The new spec.
    Set(Arc<ServiceSpec>),
    /// The port is removed.
    Remove(PortName),
}

/// The effects of a change.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Service ports that changed, sorted by name.
    pub changes: Vec<Change>,
    /// For some of the changes, the backends that differ.
    pub edits: Vec<Edit>,
    /// Services whose health check for load balancers changed; `None` if there is no check any
    /// more.
    pub health: Vec<(ObjectName, Option<HealthCheck>)>,
    /// Addresses of endpoints that were added to this node (`true`) or removed.
    pub local: Vec<(IpAddr, bool)>,
    /// Fields that are invalid or exceed a limit.
    pub problems: Vec<Problem>,
    /// Services that have become [deferred](crate::Model::defer).
    pub deferred: Vec<ObjectName>,
    /// The table entries of the Services that were computed, as a measure of the work.
    pub entries: u64,
}

impl Outcome {
    /// Adds the effects of another change.
    pub fn extend(&mut self, other: Self) {
        self.changes.extend(other.changes);
        self.edits.extend(other.edits);
        self.health.extend(other.health);
        self.local.extend(other.local);
        self.problems.extend(other.problems);
        self.deferred.extend(other.deferred);
        self.entries += other.entries;
    }
}

impl Change {
    /// Name of the service port.
    pub fn name(&self) -> &PortName {
        match self {
            Self::Set(spec) => &spec.name,
            Self::Remove(name) => name,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remove(name) => write!(f, "remove {name}"),
            Self::Set(spec) => {
                write!(f, "set {} {} at", spec.name, spec.protocol)?;
                spec.frontends
                    .iter()
                    .try_for_each(|frontend| write!(f, " {frontend}"))?;
                f.write_str(" to")?;
                spec.backends
                    .iter()
                    .try_for_each(|backend| write!(f, " [{backend}]"))
            }
        }
    }
}
