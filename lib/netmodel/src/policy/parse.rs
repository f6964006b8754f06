//! Decodes NetworkPolicies.

mod cluster;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

pub(crate) use self::cluster::parse_cluster;
use crate::identity::proto_number;
use crate::policy::group::{GroupKey, Peer, Scope};
use crate::policy::{Action, Direction, Enforcement, PodGroup, Ports, Tier};
use crate::selector::Selector;
use crate::{Cause, ObjectName, Problem};

/// The annotation of a policy that only reports what it would deny, if it is `true`.
pub const AUDIT: &str = "network.skep.io/audit";

/// The requirements in a NetworkPolicy's `spec.podSelector`. A policy with more isolates all pods
/// of its namespace, allows nothing, and gets an Event.
#[doc(alias = "limit")]
pub(crate) const SUBJECT_REQUIREMENTS_MAX: usize = 64;

/// A policy of either kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    pub(crate) subjects: PodGroup,
    pub(crate) tier: Tier,
    pub(crate) priority: u16,
    pub(crate) is_audit: bool,
    /// The directions that it has an effect on. A NetworkPolicy isolates its pods in them.
    pub(crate) enforced: Enforcement,
    pub(crate) ingress: Vec<PolicyRule>,
    pub(crate) egress: Vec<PolicyRule>,
    /// TCP ports that stay open, if the subject is the node.
    pub(crate) failsafe: Vec<u16>,
}

/// A rule: its peers, and the ports that they may use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PolicyRule {
    pub(crate) action: Action,
    pub(crate) peers: Vec<Peer>,
    pub(crate) blocks: Vec<Ports>,
    /// Names and protocols of named ports. Pods define their numbers.
    pub(crate) named: Vec<(String, u8)>,
    /// Peers of the named ports. For egress, these are identities and no wildcards, because each
    /// identity has its own port number.
    pub(crate) named_peers: Vec<Peer>,
}

impl Policy {
    pub(crate) fn is_for_node(&self) -> bool {
        self.subjects.scope == Scope::Node
    }

    pub(crate) fn differs_only_in_rules(&self, other: &Self) -> bool {
        let settings = |it: &Self| (it.tier, it.priority, it.is_audit, it.enforced);
        settings(self) == settings(other)
            && self.subjects == other.subjects
            && self.failsafe == other.failsafe
    }

    /// The same policy with rules that have all failed closed.
    pub(crate) fn closed(&self) -> Self {
        let closed = |rules: &[PolicyRule]| match self.tier {
            // It has only Accept rules, and isolates its pods without them.
            Tier::NetworkPolicy => Vec::new(),
            _ => rules
                .iter()
                .map(|rule| PolicyRule::closed(rule.action))
                .collect(),
        };
        let subjects = self.subjects.clone();
        let failsafe = self.failsafe.clone();
        Self {
            subjects,
            failsafe,
            ingress: closed(&self.ingress),
            egress: closed(&self.egress),
            ..*self
        }
    }
}

impl PolicyRule {
    /// The substitute for a rule that cannot be applied, as network-policy-api specifies it: an
    /// Accept rule matches nothing, and the others deny everything.
    fn closed(action: Action) -> Self {
        match action {
            Action::Accept => Self::default(),
            Action::Pass | Action::Deny => Self {
                action: Action::Deny,
                peers: vec![Peer::Anyone],
                blocks: vec![Ports::ANY],
                ..Self::default()
            },
        }
    }

    fn with_named_peers(self, direction: Direction) -> Self {
        let named_peers = match direction {
            _ if self.named.is_empty() => Vec::new(),
            Direction::Ingress => self.peers.clone(),
            Direction::Egress => self.peers.iter().filter_map(Peer::by_identity).collect(),
        };
        Self {
            named_peers,
            ..self
        }
    }
}

/// Collects problems of a policy.
struct Reporter<'a> {
    name: &'a ObjectName,
    problems: &'a mut Vec<Problem>,
}

impl Reporter<'_> {
    fn add(&mut self, field: String, value: &str) {
        self.problems
            .push(Problem::new("NetworkPolicy", self.name, field, value));
    }
}

/// Decodes a policy. Invalid parts allow nothing. `None` if its pod selector is invalid.
pub(crate) fn parse(
    policy: &NetworkPolicy,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> Option<Policy> {
    let is_audit = is_audit("NetworkPolicy", &policy.metadata, name, problems);
    let mut reporter = Reporter { name, problems };
    let spec = policy.spec.as_ref()?;
    let pods = selector(
        spec.pod_selector.as_ref(),
        "spec.podSelector",
        &mut reporter,
    )?
    .unwrap_or_default();
    let ingress = spec.ingress.as_deref().unwrap_or_default();
    let egress = spec.egress.as_deref().unwrap_or_default();

    let mut parsed = Policy {
        subjects: PodGroup {
            scope: Scope::Own(name.namespace.clone()),
            pods,
        },
        tier: Tier::NetworkPolicy,
        priority: 0,
        is_audit,
        enforced: enforcement(spec.policy_types.as_deref(), !egress.is_empty()),
        ingress: Vec::new(),
        egress: Vec::new(),
        failsafe: Vec::new(),
    };
    if parsed.subjects.pods.len() > SUBJECT_REQUIREMENTS_MAX {
        let text = format!(
            "exceeds the limit of {SUBJECT_REQUIREMENTS_MAX} requirements; the policy isolates \
             all pods of its namespace and allows nothing"
        );
        reporter.problems.push(Problem::limit(
            "NetworkPolicy",
            name,
            "spec.podSelector",
            Cause::Limit(text),
        ));
        // The whole namespace includes the intended pods, and costs nothing to match.
        return Some(Policy {
            subjects: PodGroup::of_namespace(&name.namespace),
            ..parsed
        });
    }

    // Rules have no effect in a direction that `policyTypes` leaves out.
    let enforced = parsed.enforced;
    for (index, rule) in ingress.iter().enumerate().filter(|_| enforced.ingress) {
        let at = format!("spec.ingress[{index}]");
        let peers = peers(rule.from.as_deref(), &format!("{at}.from"), &mut reporter);
        let rule = PolicyRule {
            peers,
            ..ports(rule.ports.as_deref(), &at, &mut reporter)
        };
        parsed
            .ingress
            .push(rule.with_named_peers(Direction::Ingress));
    }
    for (index, rule) in egress.iter().enumerate().filter(|_| enforced.egress) {
        let at = format!("spec.egress[{index}]");
        let peers = peers(rule.to.as_deref(), &format!("{at}.to"), &mut reporter);
        let rule = PolicyRule {
            peers,
            ..ports(rule.ports.as_deref(), &at, &mut reporter)
        };
        parsed.egress.push(rule.with_named_peers(Direction::Egress));
    }
    Some(parsed)
}

/// Without `policyTypes`, Kubernetes assumes ingress, and egress if the policy has rules for it.
fn enforcement(types: Option<&[String]>, has_egress_rules: bool) -> Enforcement {
    let Some(types) = types.filter(|types| !types.is_empty()) else {
        return Enforcement {
            ingress: true,
            egress: has_egress_rules,
        };
    };
    let has = |wanted: &str| types.iter().any(|one| one == wanted);
    Enforcement {
        ingress: has("Ingress"),
        egress: has("Egress"),
    }
}

/// Any other value than `true` leaves the policy enforced.
fn is_audit(
    kind: &'static str,
    meta: &ObjectMeta,
    name: &ObjectName,
    problems: &mut Vec<Problem>,
) -> bool {
    let value = meta
        .annotations
        .as_ref()
        .and_then(|all| all.get(AUDIT))
        .map_or("false", String::as_str);
    if !["true", "false"].contains(&value) {
        let cause = Cause::Unsupported(
            value.to_owned(),
            "must be true or false; the policy is enforced".to_owned(),
        );
        problems.push(Problem::limit(
            kind,
            name,
            &format!("metadata.annotations[{AUDIT}]"),
            cause,
        ));
    }
    value == "true"
}

/// `None` if the selector is invalid, and `Some(None)` if there is none.
fn selector(
    selector: Option<&LabelSelector>,
    field: &str,
    reporter: &mut Reporter<'_>,
) -> Option<Option<Selector>> {
    let Some(selector) = selector else {
        return Some(None);
    };
    let parsed = Selector::parse(selector);
    if parsed.is_none() {
        reporter.add(format!("{field}.matchExpressions"), "operator");
    }
    parsed.map(Some)
}

/// A missing or empty list means all peers.
fn peers(
    list: Option<&[NetworkPolicyPeer]>,
    field: &str,
    reporter: &mut Reporter<'_>,
) -> Vec<Peer> {
    match list {
        None | Some([]) => vec![Peer::Anyone],
        Some(list) => {
            let parse = |(index, one)| peer(one, &format!("{field}[{index}]"), reporter);
            list.iter().enumerate().filter_map(parse).collect()
        }
    }
}

fn peer(peer: &NetworkPolicyPeer, field: &str, reporter: &mut Reporter<'_>) -> Option<Peer> {
    if let Some(block) = &peer.ip_block {
        let cidr = net(&block.cidr, || format!("{field}.ipBlock.cidr"), reporter)?;
        let mut except = Vec::new();
        for (index, text) in block.except.iter().flatten().enumerate() {
            // An invalid exception drops the whole peer, to fail closed.
            let field = || format!("{field}.ipBlock.except[{index}]");
            except.push(net(text, field, reporter)?);
        }

        // `GroupKey::has_block` searches them, and needs them sorted and disjoint.
        except.sort_unstable();
        except.dedup_by(|later, earlier| earlier.contains(&*later));
        return Some(Peer::Group(GroupKey::Block {
            namespace: reporter.name.namespace.clone(),
            cidr,
            except,
        }));
    }

    let namespaces = selector(
        peer.namespace_selector.as_ref(),
        &format!("{field}.namespaceSelector"),
        reporter,
    )?;
    let pods = selector(
        peer.pod_selector.as_ref(),
        &format!("{field}.podSelector"),
        reporter,
    )?;
    // An empty peer may have had a field of a newer API, and must not match all pods.
    if namespaces.is_none() && pods.is_none() {
        reporter.add(field.to_owned(), "");
        return None;
    }

    let pods = pods.unwrap_or_default();
    Some(match (namespaces, pods.is_empty()) {
        (Some(namespaces), _) => Peer::of_pods(namespaces, pods),
        (None, true) => Peer::Group(GroupKey::Namespace(reporter.name.namespace.clone())),
        (None, false) => Peer::Group(GroupKey::Pods {
            scope: Scope::Own(reporter.name.namespace.clone()),
            pods,
        }),
    })
}

/// The network, without bits after its prefix. IPv4-mapped IPv6 networks are invalid, as in
/// Kubernetes' strict validation: in the kernel, they would have the key of an IPv4 network.
fn parse_net(text: &str) -> Option<IpNet> {
    text.parse::<IpNet>()
        .ok()
        .map(|net| net.trunc())
        .filter(|net| net.addr().to_canonical() == net.addr())
}

fn net(text: &str, field: impl FnOnce() -> String, reporter: &mut Reporter<'_>) -> Option<IpNet> {
    let parsed = parse_net(text);
    if parsed.is_none() {
        reporter.add(field(), text);
    }
    parsed
}

/// The ports of a rule. A missing or empty list means all ports of all protocols.
fn ports(list: Option<&[NetworkPolicyPort]>, at: &str, reporter: &mut Reporter<'_>) -> PolicyRule {
    let mut rule = PolicyRule::default();
    let Some(list) = list.filter(|list| !list.is_empty()) else {
        rule.blocks.push(Ports::ANY);
        return rule;
    };

    for (index, port) in list.iter().enumerate() {
        let field = |name: &str| format!("{at}.ports[{index}].{name}");
        // A skipped port allows nothing: only an empty list stands for all ports.
        let Some(proto) = proto_number(port.protocol.as_deref()) else {
            reporter.add(
                field("protocol"),
                port.protocol.as_deref().unwrap_or_default(),
            );
            continue;
        };

        match &port.port {
            None => rule.blocks.push(Ports::all_of(proto)),
            Some(IntOrString::String(name)) => rule.named.push((name.clone(), proto)),
            Some(IntOrString::Int(number)) => {
                let last = port.end_port.unwrap_or(*number);
                match (u16::try_from(*number), u16::try_from(last)) {
                    (Ok(first), Ok(last)) if first > 0 => {
                        rule.blocks.extend(Ports::range(proto, first, last));
                    }
                    _ => reporter.add(field("port"), &format!("{number}-{last}")),
                }
            }
        }
    }
    rule
}
