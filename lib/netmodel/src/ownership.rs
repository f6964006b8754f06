//! Decides whether a node may have an address or a key that it reports (ADR 294, 408).
//!
//! Skep's server asks at admission. In other clusters, each node asks about all other nodes.

use std::net::IpAddr;

use ipnet::IpNet;

/// The InternalIPs that a node can report for itself. A status with more is refused, and with the
/// chart's mode `network`, other nodes ignore the further ones.
#[doc(alias = "limit")]
pub const NODE_INTERNAL_IPS_MAX: usize = 4;

/// Something that a node reports, and that other nodes send traffic by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Claim {
    /// An address of any type in the Node's status.
    Address(IpAddr),
    /// An address of the type `InternalIP`.
    InternalIp(IpAddr),
    /// A public key for WireGuard, in Base64.
    Key(String),
    /// The address of one of its pods, outside the host's network.
    PodIp(IpAddr),
}

/// A node that had a claim first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its name.
    pub node: String,
    /// Whether it is ready.
    pub is_ready: bool,
    /// Whether it has a WireGuard key.
    pub has_key: bool,
}

/// What is known of the cluster's addresses.
pub trait Owners {
    /// The range of pods or of cluster IPs that contains an address, and which of these it is.
    fn range_of(&self, address: IpAddr) -> Option<(IpNet, &'static str)>;

    /// The nodes that had a claim first.
    fn holders(&self, claim: &Claim) -> Vec<Holder>;

    /// A node's pod CIDRs. `None` if a CNI plugin assigns addresses without them.
    fn pod_cidrs(&self, node: &str) -> Option<Vec<IpNet>>;
}

/// Checks a claim of a node.
///
/// # Errors
/// The field of the Node or Pod, and why the node may not have its value.
pub fn check_claim(owners: &impl Owners, node: &str, claim: &Claim) -> Result<(), String> {
    let others = || {
        owners
            .holders(claim)
            .into_iter()
            .filter(|it| it.node != node)
    };
    let refusal = match claim {
        Claim::Address(address) if !is_unicast(*address) => Some(format!(
            "status.addresses: {address} must be a unicast IP address, and not IPv4-mapped"
        )),
        Claim::Address(address) => owners.range_of(*address).map(|(range, of)| {
            format!("status.addresses: {address} is in {range}, the range of {of}")
        }),
        Claim::InternalIp(address) => others().find_map(|other| {
            // The address of a node that is not ready may have been given to another machine. With
            // WireGuard, the address decides whose key gets a node's traffic.
            let why = match (other.is_ready, other.has_key) {
                (true, _) => "is ready",
                (false, true) => "has a WireGuard key; delete that Node if its machine is gone",
                (false, false) => return None,
            };
            let other = other.node;
            Some(format!(
                "status.addresses: {address} is the InternalIP of node {other:?}, which {why}"
            ))
        }),
        // WireGuard has one peer for a key, so a copy would cut off the node that it belongs to.
        Claim::Key(_) => others().next().map(|Holder { node: other, .. }| {
            format!("metadata.annotations: the WireGuard key belongs to node {other:?}")
        }),
        Claim::PodIp(address) => match owners.pod_cidrs(node) {
            Some(cidrs) if cidrs.iter().any(|cidr| cidr.contains(address)) => None,
            Some(_) => Some(format!(
                "status.podIPs: {address} is not in a pod CIDR of node {node:?}"
            )),
            None => others().find(|other| other.is_ready).map(|other| {
                let other = other.node;
                format!("status.podIPs: {address} belongs to a pod of node {other:?}")
            }),
        },
    };
    refusal.map_or(Ok(()), Err)
}

/// Whether a node can have an address. The datapath would take an IPv4-mapped one for IPv4.
pub fn is_unicast(address: IpAddr) -> bool {
    address == address.to_canonical() && !address.is_unspecified() && !address.is_multicast()
}
