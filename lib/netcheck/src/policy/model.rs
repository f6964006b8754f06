//! One form for the three kinds of policies.

use std::fmt;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::{Result, Value};
use skep_codec::from_value;
use skep_kubernetes::selector;
use skep_netmodel::{AUDIT, Action, ClusterNetworkPolicy, Direction, PolicyModel, Tier};

use crate::Kind;
use crate::index::{Index, cost};
use crate::object::{Meta, Named, Pod};

static EVERYTHING: LabelSelector = LabelSelector {
    match_expressions: None,
    match_labels: None,
};

pub(crate) struct Policy {
    pub(crate) kind: Kind,
    pub(crate) metadata: Meta,
    pub(crate) is_audit: bool,
    pub(crate) subject: Peer,
    pub(super) tier: Tier,
    pub(super) priority: i64,
    /// The directions in which a NetworkPolicy isolates its pods.
    pub(super) isolates: Vec<Direction>,
    pub(super) rules: Vec<Rule>,
    /// The fields that nodes reject.
    pub(super) invalid: Vec<skep_netmodel::Problem>,
}

pub(super) struct Rule {
    pub(super) direction: Direction,
    pub(super) number: usize,
    pub(super) action: Action,
    /// Empty means all.
    pub(super) peers: Vec<Peer>,
    /// The `except` lists of all its `ipBlock`s.
    pub(super) excepted: Vec<IpNet>,
    /// Empty means all.
    pub(super) ports: Vec<Port>,
    /// The steps of matching it once.
    pub(super) cost: usize,
}

#[derive(PartialEq)]
pub(crate) enum Peer {
    /// The selectors of namespaces and pods. Without the first, the policy's own namespace.
    Pods(Option<LabelSelector>, LabelSelector),
    Nodes(LabelSelector),
    Networks(Vec<IpNet>),
    Domains(Vec<String>),
}

#[derive(PartialEq)]
pub(super) enum Port {
    /// A protocol and numbers.
    Range(String, RangeInclusive<i64>),
    /// A protocol, unless any matches, and a name.
    Named(Option<String>, String),
}

impl Policy {
    pub(crate) fn decode(kind: Kind, json: &str) -> Result<Self> {
        let object: Value = serde_json::from_str(json)?;
        let Named { metadata }: Named = serde_json::from_str(json)?;
        let spec = &object["spec"];
        let mut rules = Vec::new();
        let mut isolates = Vec::new();
        for (direction, name, peers) in [
            (Direction::Ingress, "Ingress", "from"),
            (Direction::Egress, "Egress", "to"),
        ] {
            isolates.extend(
                items(&spec["policyTypes"])
                    .any(|it| it == name)
                    .then_some(direction),
            );
            for (number, rule) in items(&spec[name.to_lowercase()]).enumerate() {
                let action = match rule["action"].as_str() {
                    None | Some("Accept") => Action::Accept,
                    Some("Pass") => Action::Pass,
                    Some(_) => Action::Deny,
                };
                let excepted = items(&rule[peers])
                    .flat_map(|peer| items(&peer["ipBlock"]["except"]))
                    .filter_map(|text| text.as_str()?.parse().ok())
                    .collect();
                let peers: Vec<Peer> = items(&rule[peers])
                    .map(Peer::decode)
                    .collect::<Result<_>>()?;
                let ports = Vec::from_iter(
                    items(&rule["ports"])
                        .chain(items(&rule["protocols"]))
                        .map(Port::decode),
                );
                let cost = 1
                    + ports.len()
                    + peers
                        .iter()
                        .map(|peer| cost(peer.pod_selector()))
                        .sum::<usize>();
                rules.push(Rule {
                    direction,
                    number,
                    action,
                    peers,
                    excepted,
                    ports,
                    cost,
                });
            }
        }
        let (tier, subject) = match spec["tier"].as_str() {
            None => (Tier::NetworkPolicy, spec),
            Some("Admin") => (Tier::Admin, &spec["subject"]),
            Some(_) => (Tier::Baseline, &spec["subject"]),
        };
        let subject = Peer::decode(subject)?;
        let priority = spec["priority"].as_i64().unwrap_or(0);
        let is_audit = object["metadata"]["annotations"][AUDIT] == "true";
        Ok(Self {
            kind,
            metadata,
            is_audit,
            subject,
            tier,
            priority,
            isolates,
            rules,
            invalid: invalid(kind, json)?,
        })
    }

    pub(super) fn enforces(&self, rule: &Rule) -> bool {
        self.tier != Tier::NetworkPolicy || self.isolates.contains(&rule.direction)
    }

    /// Whether a peer selects a pod. A namespace whose labels are unknown counts as selected.
    pub(crate) fn may_include(&self, index: &Index<'_>, peer: &Peer, pod: &Pod) -> bool {
        let (Peer::Pods(namespaces, pods), namespace) = (peer, pod.metadata.namespace.as_str())
        else {
            return false;
        };
        let is_selected = |selector| {
            index
                .namespaces
                .get(namespace)
                .is_none_or(|meta| index.matches(selector, meta))
        };
        index.matches(pods, &pod.metadata)
            && namespaces
                .as_ref()
                .map_or(self.metadata.namespace == namespace, is_selected)
    }
}

/// Asks the code that nodes compile policies with.
fn invalid(kind: Kind, json: &str) -> Result<Vec<skep_netmodel::Problem>> {
    let mut model = PolicyModel::new([]);
    if kind == Kind::NetworkPolicy {
        model.upsert_policy(&serde_json::from_str(json)?);
    } else {
        let policy =
            serde_json::from_str::<ClusterNetworkPolicy>(json)?.with_nodes(std::iter::empty());
        model.upsert_cluster_policy(&if kind == Kind::NodeNetworkPolicy {
            policy.for_nodes(&[])
        } else {
            policy
        });
    }
    Ok(model.take_delta().problems)
}

impl Rule {
    pub(super) fn field(&self) -> String {
        format!("spec.{}[{}]", self.direction, self.number)
    }

    /// Whether it matches a port of a destination.
    pub(super) fn has_port(&self, pod: &Pod, number: i32, protocol: &str) -> bool {
        let matches = |port: &Port| match port {
            Port::Range(own, range) => own == protocol && range.contains(&i64::from(number)),
            Port::Named(own, name) => {
                own.as_ref().is_none_or(|own| own == protocol)
                    && pod.port_named(name, protocol) == Some(number)
            }
        };
        self.ports.is_empty() || self.ports.iter().any(matches)
    }

    /// Whether this rule of a cluster-scoped policy matches all that another one does.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let has_port = |port| self.ports.iter().any(|own| own.covers(port));
        self.direction == other.direction
            && (self.ports.is_empty()
                || (!other.ports.is_empty() && other.ports.iter().all(has_port)))
            && other
                .peers
                .iter()
                .all(|peer| self.peers.iter().any(|own| own.covers(peer)))
    }
}

impl Peer {
    fn decode(peer: &Value) -> Result<Self> {
        let selector = |value: &Value| from_value::<Option<LabelSelector>>(value.clone());
        let networks = Vec::from_iter(items(&peer["networks"]).chain(peer["ipBlock"].get("cidr")));
        Ok(if !networks.is_empty() {
            Self::Networks(
                networks
                    .iter()
                    .filter_map(|text| text.as_str()?.parse().ok())
                    .collect(),
            )
        } else if let Some(names) = peer.get("domainNames") {
            Self::Domains(from_value(names.clone())?)
        } else if let Some(nodes) = selector(&peer["nodes"])? {
            Self::Nodes(nodes)
        } else {
            let inner = peer.get("pods").unwrap_or(peer);
            let namespaces = selector(
                peer.get("namespaces")
                    .unwrap_or(&inner["namespaceSelector"]),
            )?;
            let namespaces =
                namespaces.or_else(|| peer.get("pods").map(|_| LabelSelector::default()));
            Self::Pods(
                namespaces,
                selector(&inner["podSelector"])?.unwrap_or_default(),
            )
        })
    }

    pub(crate) fn pod_selector(&self) -> &LabelSelector {
        if let Self::Pods(_, pods) = self {
            pods
        } else {
            &EVERYTHING
        }
    }

    pub(super) fn is_all_pods(&self) -> bool {
        matches!(self, Self::Pods(Some(namespaces), pods) if selector::is_empty(namespaces) && selector::is_empty(pods))
    }

    /// Whether it includes another peer, whatever objects exist.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let covers =
            |own: &LabelSelector, other: &LabelSelector| selector::is_empty(own) || own == other;
        match (self, other) {
            (Self::Pods(Some(a), b), Self::Pods(Some(c), d)) => covers(a, c) && covers(b, d),
            (Self::Nodes(own), Self::Nodes(other)) => covers(own, other),
            (Self::Networks(own), Self::Networks(other)) => other
                .iter()
                .all(|net| own.iter().any(|it| it.contains(net))),
            _ => self == other,
        }
    }
}

impl Port {
    fn decode(port: &Value) -> Self {
        let range = |first: &Value, last: &Value| match first.as_i64() {
            Some(first) => first..=last.as_i64().unwrap_or(first),
            None => 0..=i64::from(u16::MAX),
        };
        if let Some(protocol) = ["tcp", "udp", "sctp"]
            .into_iter()
            .find(|name| port.get(name).is_some())
        {
            let port = &port[protocol]["destinationPort"];
            let first = port.get("number").unwrap_or(&port["range"]["start"]);
            return Self::Range(protocol.to_uppercase(), range(first, &port["range"]["end"]));
        }
        let protocol = port["protocol"].as_str().unwrap_or("TCP").to_owned();
        match (port["destinationNamedPort"].as_str(), port["port"].as_str()) {
            (Some(name), _) => Self::Named(None, name.to_owned()),
            (_, Some(name)) => Self::Named(Some(protocol), name.to_owned()),
            _ => Self::Range(protocol, range(&port["port"], &port["endPort"])),
        }
    }

    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Range(a, own), Self::Range(b, other)) => {
                a == b && own.contains(other.start()) && own.contains(other.end())
            }
            _ => self == other,
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(_, name) => write!(f, "the port named {name}"),
            Self::Range(protocol, range) => match (range.start(), range.end()) {
                (0, _) => write!(f, "{protocol}"),
                (first, last) if first == last => write!(f, "{first}/{protocol}"),
                (first, last) => write!(f, "{first}-{last}/{protocol}"),
            },
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
