//! Removes from Nodes and Pods what their nodes may not have (ADR 408).
//!
//! Another cluster's API server stores whatever a kubelet reports. So each node makes the checks of
//! Skep's admission itself, and remembers who had an address first.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::LazyLock;

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt as _;
use prost::Message as _;
use skep_netmodel::ownership::{Claim, Holder, NODE_INTERNAL_IPS_MAX, Owners, check_claim};
use skep_netmodel::{ObjectName, WIREGUARD_KEYS};
use skep_telemetry::{Component, Counter, Family, Labels};

use crate::object::{INTERNAL_IP, LIST_LEN_MAX, Streamed as _};
use crate::v1::{self, Entry};

static IGNORED: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    let help = "Addresses, pod CIDRs and keys in Nodes and Pods that their nodes may not have";
    Component::Node
        .registry()
        .counters("skep_network_ignored_claims", help)
});

/// What a node knows of the cluster's addresses without asking the API server.
#[derive(Clone, Debug, Default)]
pub struct Addressing {
    /// The ranges that contain all pod CIDRs. Empty if they are unknown.
    pub pod_ranges: Vec<IpNet>,
    /// The ranges of cluster IPs. Empty if they are unknown.
    pub service_ranges: Vec<IpNet>,
    /// Whether pods have addresses from their node's pod CIDRs. Another CNI plugin may ignore
    /// those, and may give pods addresses from the nodes' own network.
    pub uses_pod_cidrs: bool,
    /// The node that had each InternalIP when the last daemon ran.
    pub internal_ips: Vec<(IpAddr, String)>,
}

/// The claims of all Nodes and Pods.
#[derive(Default)]
pub(super) struct Claims {
    own: String,
    /// Without the ranges that conflict with this node's own addresses.
    addressing: Addressing,
    /// As configured.
    pod_ranges: Vec<IpNet>,
    /// Whether a list is in progress, so that a Node may be still to come.
    is_listing: bool,
    /// Whether the incumbents are still those from the kernel's maps.
    is_seeded: bool,
    /// With only the fields that the network reads.
    nodes: BTreeMap<String, (Node, NodeClaims)>,
    /// The node that had an InternalIP or a key first. This outlasts a relist.
    incumbents: HashMap<Claim, String>,
    /// The claimants of those without an incumbent.
    contenders: HashMap<Claim, Vec<String>>,
    /// The accepted pod CIDRs with their nodes, by their first address. They do not overlap.
    pod_cidrs: BTreeMap<IpAddr, (IpNet, String)>,
    /// The reasons for what is removed from each Node.
    refused: BTreeMap<String, BTreeMap<Refused, String>>,
    /// Unless pods use pod CIDRs: the pod that had each address first, and its node.
    pod_ips: HashMap<IpAddr, (ObjectName, String)>,
    /// The keys of `pod_ips`, by pod.
    ips_of_pods: HashMap<ObjectName, Vec<IpAddr>>,
    /// The pods whose addresses are removed, until a change makes them valid.
    refused_pods: BTreeMap<ObjectName, PodClaims>,
}

/// What a Node reports.
#[derive(Default, PartialEq, Eq)]
struct NodeClaims {
    created: Option<Timestamp>,
    is_ready: bool,
    /// In the order of the status.
    claims: Vec<Claim>,
    pod_cidrs: Vec<IpNet>,
}

/// What a Pod reports.
#[derive(Clone)]
pub(super) struct PodClaims {
    entry: Entry,
    node: String,
    addresses: Vec<IpAddr>,
    is_terminating: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Refused {
    Claim(Claim),
    PodCidr(IpNet),
}

impl NodeClaims {
    fn of(node: &Node) -> Self {
        let entry = node.value().and_then(|it| v1::Node::decode(it).ok());
        let entry = entry.unwrap_or_default();
        let status = node.status.iter();
        let mut claims = Vec::new();
        for one in status.flat_map(|status| status.addresses.iter().flatten()) {
            let Ok(address) = one.address.parse() else {
                continue;
            };
            claims.push(Claim::Address(address));
            claims.extend((one.type_ == INTERNAL_IP).then_some(Claim::InternalIp(address)));
        }
        claims.extend(WIREGUARD_KEYS.iter().filter_map(|slot| key_in(node, slot)));

        let cidrs = entry.pod_cidrs.iter();
        Self {
            created: node.creation_timestamp().map(|time| time.0),
            is_ready: entry.is_ready,
            claims,
            pod_cidrs: cidrs.filter_map(|text| parse_cidr(text)).collect(),
        }
    }

    fn internal_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.claims.iter().filter_map(|claim| match claim {
            Claim::InternalIp(address) => Some(*address),
            _ => None,
        })
    }

    fn has_key(&self) -> bool {
        self.claims.iter().any(|it| matches!(it, Claim::Key(_)))
    }

    /// Whether an InternalIP is the one that `viewer` sends this node's traffic to. A node that
    /// only adds another's address to its own would get that node's traffic, but one that prefers
    /// it sends its own there.
    fn prefers(&self, claim: &Claim, viewer: Option<&Self>) -> bool {
        let Claim::InternalIp(address) = claim else {
            return true;
        };
        let family = viewer.and_then(|viewer| viewer.internal_ips().next());
        let is_ipv4 = family.unwrap_or(*address).is_ipv4();
        let of_family = self.internal_ips().find(|it| it.is_ipv4() == is_ipv4);
        of_family.or_else(|| self.internal_ips().next()) == Some(*address)
    }
}

impl PodClaims {
    pub(super) fn of(pod: &Pod) -> Self {
        let entry = pod.entry();
        let decoded = entry.value.clone().and_then(|it| v1::Pod::decode(it).ok());
        let texts = decoded.unwrap_or_default().addresses;
        let addresses = texts.iter().filter_map(|text| text.parse::<IpAddr>().ok());
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
        Self {
            entry,
            node: node.unwrap_or_default(),
            addresses: addresses.map(|it| it.to_canonical()).collect(),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
        }
    }

    fn name(&self) -> ObjectName {
        ObjectName::new(&self.entry.namespace, &self.entry.name)
    }

    /// The entry of a pod whose addresses are refused. Policies then do not know it.
    fn without_addresses(&self) -> Entry {
        let decoded = self.entry.value.clone().map(v1::Pod::decode);
        let value = decoded.and_then(Result::ok).map(|mut pod| {
            pod.addresses.clear();
            pod.encode_to_vec().into()
        });
        crate::Key::new(v1::Kind::Pod, self.name()).entry(value, self.entry.revision)
    }
}

impl Claims {
    pub(super) fn new(own: &str, addressing: Addressing) -> Self {
        let internal_ips = addressing.internal_ips.iter().cloned();
        Self {
            own: own.to_owned(),
            incumbents: internal_ips
                .map(|(address, node)| (Claim::InternalIp(address), node))
                .collect(),
            is_seeded: true,
            pod_ranges: addressing.pod_ranges.clone(),
            addressing,
            ..Self::default()
        }
    }

    pub(super) fn pod_ranges(&self) -> &[IpNet] {
        &self.pod_ranges
    }

    /// Forgets the objects before a list, but not who had an address first.
    pub(super) fn begin_list(&mut self) {
        self.is_listing = true;
        self.nodes.clear();
        self.refused.clear();
        self.refused_pods.clear();
        self.ips_of_pods.clear();
    }

    /// Records a Node, or its deletion. Returns whether [`Claims::judge_nodes`] is due.
    pub(super) fn set_node(&mut self, mut node: Node, exists: bool) -> bool {
        let name = node.name_any();
        let former = self.nodes.remove(&name);
        if !exists {
            return true;
        }

        node.metadata.managed_fields = None;
        if let Some(status) = &mut node.status {
            status.images = None;
            if let Some(addresses) = &mut status.addresses {
                addresses.truncate(2 * LIST_LEN_MAX);
            }
        }
        let claims = NodeClaims::of(&node);
        let has_changed = former.is_none_or(|(_, former)| former != claims);
        self.nodes.insert(name, (node, claims));
        has_changed
    }

    pub(super) fn node_names(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    /// A Node without what it may not have.
    pub(super) fn checked_node(&self, name: &str) -> Option<Node> {
        let mut node = self.nodes.get(name)?.0.clone();
        let Some(refused) = self.refused.get(name) else {
            return Some(node);
        };
        let is_refused = |claim| refused.contains_key(&Refused::Claim(claim));

        if let Some(addresses) = node.status.as_mut().and_then(|it| it.addresses.as_mut()) {
            addresses.retain(|one| {
                let parsed = one.address.parse();
                !parsed.is_ok_and(|it| {
                    is_refused(Claim::Address(it)) || is_refused(Claim::InternalIp(it))
                })
            });
        }
        for slot in WIREGUARD_KEYS {
            if key_in(&node, slot).is_some_and(is_refused) {
                node.annotations_mut().remove(slot);
            }
        }
        if let Some(spec) = &mut node.spec {
            let is_kept = |text: &String| {
                parse_cidr(text).is_none_or(|it| !refused.contains_key(&Refused::PodCidr(it)))
            };
            spec.pod_cidr.take_if(|text| !is_kept(text));
            spec.pod_cidrs
                .iter_mut()
                .for_each(|all| all.retain(is_kept));
        }
        Some(node)
    }

    /// Checks all Nodes. Returns the names of those with another result than before.
    pub(super) fn judge_nodes(&mut self) -> BTreeSet<String> {
        self.drop_wrong_ranges();
        self.update_incumbents();
        let mut refused = self.assign_pod_cidrs();
        for (name, (_, node)) in self.nodes.iter().filter(|(name, _)| **name != self.own) {
            for claim in &node.claims {
                if let Err(why) = self.check_node(name, node, claim) {
                    let own = refused.entry(name.clone()).or_default();
                    own.insert(Refused::Claim(claim.clone()), why);
                }
            }
        }

        let names = refused.keys().chain(self.refused.keys());
        let changed = names.filter(|name| refused.get(*name) != self.refused.get(*name));
        let changed: BTreeSet<String> = changed.cloned().collect();
        for node in &changed {
            let reasons = refused.get(node).into_iter().flat_map(BTreeMap::values);
            reasons.for_each(|reason| report("Node", node, reason));
        }
        self.refused = refused;
        changed
    }

    /// Records a Pod, or its deletion. Returns its entry, without addresses that it may not have.
    /// Until `is_listed`, its node may be unknown yet, and nothing is reported.
    pub(super) fn set_pod(&mut self, pod: PodClaims, exists: bool, is_listed: bool) -> Entry {
        let name = pod.name();
        let was_refused = self.refused_pods.remove(&name).is_some();
        let verdict = self.check_pod(&pod);
        for address in self.ips_of_pods.remove(&name).into_iter().flatten() {
            if self
                .pod_ips
                .get(&address)
                .is_some_and(|(of, _)| *of == name)
            {
                self.pod_ips.remove(&address);
            }
        }

        let Err(reason) = verdict else {
            // Another pod may get the address of one that is terminating.
            if exists && !pod.is_terminating && !self.addressing.uses_pod_cidrs {
                let holder = |address: &IpAddr| (*address, (name.clone(), pod.node.clone()));
                self.pod_ips.extend(pod.addresses.iter().map(holder));
                self.ips_of_pods.insert(name, pod.addresses);
            }
            return pod.entry;
        };

        if exists && is_listed && !was_refused {
            report("Pod", &name.to_string(), &reason);
        }
        let entry = pod.without_addresses();
        if exists {
            self.refused_pods.insert(name, pod);
        }
        entry
    }

    /// Whether a change of this pod may free an address.
    pub(super) fn holds_address(&self, pod: &PodClaims) -> bool {
        self.ips_of_pods.contains_key(&pod.name())
    }

    /// Checks the refused pods again. Returns the entries of those that are valid now.
    pub(super) fn judge_pods(&mut self) -> Vec<Entry> {
        let valid = self.refused_pods.values();
        let valid = Vec::from_iter(valid.filter(|pod| self.check_pod(pod).is_ok()).cloned());
        let accept = |pod| self.set_pod(pod, true, true);
        valid.into_iter().map(accept).collect()
    }

    /// Checks the pods after a list and [`Claims::judge_nodes`]. Returns as [`Claims::judge_pods`].
    pub(super) fn end_list(&mut self) -> Vec<Entry> {
        self.is_listing = false;
        self.pod_ips.retain(|address, (pod, _)| {
            let listed = self.ips_of_pods.get(pod);
            listed.is_some_and(|all| all.contains(address))
        });
        let entries = self.judge_pods();
        for (name, pod) in &self.refused_pods {
            if let Err(reason) = self.check_pod(pod) {
                report("Pod", &name.to_string(), &reason);
            }
        }
        entries
    }

    fn check_node(&self, name: &str, node: &NodeClaims, claim: &Claim) -> Result<(), String> {
        if let Claim::InternalIp(address) = claim
            && self.is_excess(node, *address)
        {
            return Err(format!(
                "status.addresses: a node can report at most {NODE_INTERNAL_IPS_MAX} InternalIPs"
            ));
        }
        // Nobody is known to have had it first, and this node gains no traffic by it.
        if self.contenders.contains_key(claim) && node.prefers(claim, self.own_node()) {
            return Ok(());
        }
        check_claim(self, name, claim)
    }

    /// Whether an InternalIP is beyond the limit. Other CNI plugins may give a node many.
    fn is_excess(&self, node: &NodeClaims, address: IpAddr) -> bool {
        let mut allowed = node.internal_ips().take(NODE_INTERNAL_IPS_MAX);
        self.addressing.uses_pod_cidrs && !allowed.any(|it| it == address)
    }

    fn check_pod(&self, pod: &PodClaims) -> Result<(), String> {
        // This node knows which addresses its own pods have.
        if pod.node == self.own {
            return Ok(());
        }
        pod.addresses.iter().try_for_each(|&address| {
            check_claim(self, &pod.node, &Claim::PodIp(address))?;
            if self.addressing.uses_pod_cidrs || self.pod_ips.contains_key(&address) {
                return Ok(());
            }
            // A node cannot have a pod's address, so the pod would take this one from its node.
            check_claim(self, &pod.node, &Claim::InternalIp(address))
        })
    }

    fn own_node(&self) -> Option<&NodeClaims> {
        self.nodes.get(&self.own).map(|(_, claims)| claims)
    }

    /// A configured range that conflicts with this node's addresses would conflict with those of
    /// the others too, and cut them off.
    fn drop_wrong_ranges(&mut self) {
        let Some((_, own)) = self.nodes.get(&self.own) else {
            return;
        };
        let is_right = |range: &IpNet, pod_cidrs: &[IpNet]| {
            let is_wrong = own.internal_ips().any(|it| range.contains(&it))
                || pod_cidrs.iter().any(|cidr| overlap(cidr, range));
            if is_wrong {
                tracing::warn!(
                    %range,
                    "ignoring a range with this node's addresses; fix clusterCIDRs or serviceCIDRs"
                );
            }
            !is_wrong
        };

        let addressing = &mut self.addressing;
        if addressing.uses_pod_cidrs {
            addressing.pod_ranges.retain(|range| is_right(range, &[]));
            let services = &mut addressing.service_ranges;
            services.retain(|range| is_right(range, &own.pod_cidrs));
        }
    }

    /// The first claimant stays the incumbent until it gives the claim up, or its Node is deleted.
    fn update_incumbents(&mut self) {
        let mut claimants = HashMap::<&Claim, BTreeSet<&String>>::new();
        for (name, (_, node)) in &self.nodes {
            let is_exclusive = |claim: &&Claim| match claim {
                Claim::InternalIp(address) => !self.is_excess(node, *address),
                other => matches!(other, Claim::Key(_)),
            };
            for claim in node.claims.iter().filter(is_exclusive) {
                claimants.entry(claim).or_default().insert(name);
            }
        }

        let mut incumbents = HashMap::new();
        let mut contenders = HashMap::new();
        for (claim, names) in claimants {
            let incumbent = (names.get(&self.own).copied())
                .or_else(|| self.former_incumbent(claim, &names))
                .or_else(|| names.first().copied().filter(|_| names.len() == 1));
            if let Some(name) = incumbent {
                incumbents.insert(claim.clone(), name.clone());
            } else {
                contenders.insert(claim.clone(), names.into_iter().cloned().collect());
            }
        }
        self.incumbents = incumbents;
        self.contenders = contenders;
        self.is_seeded = false;
    }

    /// The one of `claimants` that has been the incumbent.
    fn former_incumbent(&self, claim: &Claim, claimants: &BTreeSet<&String>) -> Option<&String> {
        let name = (self.incumbents.get(claim)).filter(|name| claimants.contains(name))?;
        // The kernel's map has one name even if the last daemon let several nodes keep the address.
        // That does no harm unless the address selects a key.
        let is_rival = |other: &&String| {
            *other != name && self.nodes[*other].1.prefers(claim, self.own_node())
        };
        let is_doubtful =
            self.is_seeded && !self.nodes[name].1.has_key() && claimants.iter().any(is_rival);
        (!is_doubtful).then_some(name)
    }

    /// A Node's pod CIDRs never change, and it cannot forge its age, so the older Node wins.
    fn assign_pod_cidrs(&mut self) -> BTreeMap<String, BTreeMap<Refused, String>> {
        let mut refused = BTreeMap::<_, BTreeMap<_, _>>::new();
        self.pod_cidrs.clear();
        if !self.addressing.uses_pod_cidrs {
            return refused;
        }

        let mut nodes = Vec::from_iter(&self.nodes);
        nodes.sort_by_key(|(name, (_, node))| (**name != self.own, node.created));
        for (name, (_, node)) in nodes {
            for &cidr in &node.pod_cidrs {
                match self.pod_cidr_conflict(cidr).filter(|_| *name != self.own) {
                    Some(why) => {
                        let own = refused.entry(name.clone()).or_default();
                        own.insert(
                            Refused::PodCidr(cidr),
                            format!("spec.podCIDRs: {cidr} {why}"),
                        );
                    }
                    None => drop(self.pod_cidrs.insert(cidr.network(), (cidr, name.clone()))),
                }
            }
        }
        refused
    }

    fn pod_cidr_conflict(&self, cidr: IpNet) -> Option<String> {
        let overlaps = |other: &IpNet| overlap(&cidr, other);
        let is_of_family = |range: &&IpNet| range.addr().is_ipv4() == cidr.addr().is_ipv4();
        let ranges = self.addressing.pod_ranges.iter().filter(is_of_family);
        let mut ranges = ranges.peekable();
        if ranges.peek().is_some() && !ranges.any(|range| range.contains(&cidr)) {
            return Some("is outside the cluster's CIDRs".to_owned());
        }
        if self.addressing.service_ranges.iter().any(overlaps) {
            return Some("overlaps the range of cluster IPs".to_owned());
        }
        let (_, (other, node)) = self.pod_cidrs.range(..=cidr.broadcast()).next_back()?;
        overlaps(other).then(|| format!("overlaps {other} of node {node:?}"))
    }

    fn holder(&self, name: &str) -> Option<Holder> {
        let node = self.nodes.get(name).map(|(_, claims)| claims);
        // Pods may be listed before their Nodes, which must keep what they had meanwhile.
        (node.is_some() || self.is_listing).then(|| Holder {
            node: name.to_owned(),
            is_ready: node.is_none_or(|node| node.is_ready),
            has_key: node.is_some_and(NodeClaims::has_key),
        })
    }
}

impl Owners for Claims {
    fn range_of(&self, address: IpAddr) -> Option<(IpNet, &'static str)> {
        let Addressing {
            pod_ranges,
            service_ranges,
            uses_pod_cidrs,
            ..
        } = &self.addressing;
        if !uses_pod_cidrs {
            let is_of_pod = self.pod_ips.contains_key(&address);
            return is_of_pod.then(|| (address.into(), "a pod"));
        }

        let nearest = self.pod_cidrs.range(..=address).next_back();
        let pods = pod_ranges.iter().chain(nearest.map(|(_, (cidr, _))| cidr));
        let services = service_ranges.iter().map(|range| (*range, "cluster IPs"));
        let mut all = services.chain(pods.map(|range| (*range, "pods")));
        all.find(|(range, _)| range.contains(&address))
    }

    fn holders(&self, claim: &Claim) -> Vec<Holder> {
        let first = match claim {
            Claim::PodIp(address) => self.pod_ips.get(address).map(|(_, node)| node),
            _ => self.incumbents.get(claim),
        };
        let contenders = self.contenders.get(claim).into_iter().flatten();
        let names = first.into_iter().chain(contenders);
        names.filter_map(|name| self.holder(name)).collect()
    }

    fn pod_cidrs(&self, node: &str) -> Option<Vec<IpNet>> {
        let reported = self.nodes.get(node).into_iter();
        let accepted = reported.flat_map(|(_, it)| &it.pod_cidrs).filter(|cidr| {
            let owner = self.pod_cidrs.get(&cidr.network());
            owner.is_some_and(|(accepted, owner)| accepted == *cidr && owner == node)
        });
        let uses_pod_cidrs = self.addressing.uses_pod_cidrs;
        uses_pod_cidrs.then(|| accepted.copied().collect())
    }
}

fn key_in(node: &Node, slot: &str) -> Option<Claim> {
    let key = node.annotations().get(slot)?.split(',').next()?;
    Some(Claim::Key(key.to_owned()))
}

fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

fn parse_cidr(text: &str) -> Option<IpNet> {
    text.parse::<IpNet>().ok().map(|cidr| cidr.trunc())
}

fn report(kind: &str, name: &str, reason: &str) {
    let labels = vec![("kind", kind.to_owned())];
    IGNORED.get_or_create(&labels).inc();
    tracing::warn!(kind, name, reason, "ignoring what a node may not have");
}

#[cfg(test)]
mod tests;
