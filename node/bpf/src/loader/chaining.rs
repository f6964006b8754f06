//! The settings for pods that another CNI plugin has set up (ADR 404, 405).

use ipnet::IpNet;
use skep_netmodel::Bypass;

/// Makes another CNI plugin's pods endpoints, with policies and flows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chaining {
    /// Which of their packets skip the host stack.
    pub bypass: Bypass,
    /// The ranges of all pods' addresses, at most one of each family. A `Deny` rule for pods also
    /// matches the addresses in them whose pod is not known yet.
    pub cluster_cidrs: Vec<IpNet>,
}
