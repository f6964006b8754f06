//! The accounts that are charged for connections and requests.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// The owner of a share of a [`Quota`](crate::Quota). Displayed as in "the limit for ...".
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Account {
    /// Administrators and control plane components. They may use the reserve, and have no limit of
    /// their own.
    #[error("the control plane")]
    ControlPlane,
    /// A node, by name. It may use the reserve.
    #[error("node {0:?}")]
    Node(Arc<str>),
    /// All service accounts of a namespace, because a tenant can create any number of them.
    #[error("the service accounts of namespace {0:?}")]
    Namespace(Arc<str>),
    /// Any other user, by name.
    #[error("user {0:?}")]
    User(Arc<str>),
    /// Clients without credentials.
    #[error("source {0}")]
    Source(Source),
}

impl Account {
    /// The account of a Kubernetes user.
    #[must_use]
    pub fn of(user: &str, groups: &[String]) -> Self {
        let is_in = |wanted: &str| groups.iter().any(|group| group == wanted);
        if is_in("system:masters")
            || matches!(
                user,
                "system:kube-controller-manager" | "system:kube-scheduler"
            )
        {
            return Self::ControlPlane;
        }
        if let Some(node) = user
            .strip_prefix("system:node:")
            .filter(|_| is_in("system:nodes"))
        {
            return Self::Node(node.into());
        }
        match user
            .strip_prefix("system:serviceaccount:")
            .and_then(|rest| rest.split_once(':'))
        {
            Some(("kube-system", _)) => Self::ControlPlane,
            Some((namespace, _)) => Self::Namespace(namespace.into()),
            None => Self::User(user.into()),
        }
    }

    /// Whether the account may use the reserve.
    #[must_use]
    pub fn is_system(&self) -> bool {
        matches!(self, Self::ControlPlane | Self::Node(_))
    }
}

/// An IPv4 address, or an IPv6 /64, which one host can have to itself (RFC 8273). Unique
/// local addresses (RFC 4193) count singly, because all pods of a node share one such /64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source(IpAddr);

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) if !address.is_unique_local() => {
                Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into()
            }
            address => address,
        })
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let is_prefix = matches!(self.0, IpAddr::V6(address) if !address.is_unique_local());
        write!(f, "{}{}", self.0, if is_prefix { "/64" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_map_to_accounts() {
        for (user, group, expected) in [
            ("root", "system:masters", "the control plane"),
            ("system:kube-scheduler", "", "the control plane"),
            (
                "system:serviceaccount:kube-system:cni",
                "",
                "the control plane",
            ),
            (
                "system:serviceaccount:shop:a",
                "",
                "the service accounts of namespace \"shop\"",
            ),
            ("system:node:a", "system:nodes", "node \"a\""),
            ("system:node:a", "", "user \"system:node:a\""),
        ] {
            assert_eq!(Account::of(user, &[group.to_owned()]).to_string(), expected);
        }
    }

    #[test]
    fn a_source_is_an_address_or_an_ipv6_prefix() {
        for (address, expected) in [
            ("192.0.2.1", "192.0.2.1"),
            ("::ffff:192.0.2.1", "192.0.2.1"),
            ("2001:db8:0:1:2::3", "2001:db8:0:1::/64"),
            ("fd00:42::3", "fd00:42::3"),
        ] {
            assert_eq!(
                Source::from(address.parse::<IpAddr>().unwrap()).to_string(),
                expected
            );
        }
    }
}
