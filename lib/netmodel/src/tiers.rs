//! Turns a Service's tiers into the states and weights of its backends on one node (ADR 355).
//! Shares are computed for classes of backends, so most changes leave the others alone (ADR 359).

mod linking;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use serde::Serialize;
use skep_balancing::{Prefer, WEIGHT_DEFAULT};

pub(crate) use self::linking::Linking;
use crate::adjust::Overlay;
use crate::census::{Area, Areas, NodeId};
use crate::edit::splice;
use crate::slice::ClusterId;
use crate::spec::{Backend, BackendState, Ejection};

/// Demand below this is a rounding error. The unit is the demand of one node.
const NEGLIGIBLE: f64 = 1e-9;

/// A backend's tier, as one node sees it. A tier gets the connections that those before it have no
/// capacity for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendTier {
    /// On this node.
    Node,
    /// In this node's zone.
    Zone,
    /// Any other backend of the Service.
    Cluster,
    /// A backend of the backup Service, or of a cluster that has no share.
    Backup,
    /// In a linked cluster that has a share. It serves beside [`BackendTier::Cluster`].
    Linked,
}

/// The input from which the backends of a service port with tiers are computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tiers {
    /// Sorted.
    members: Vec<Member>,
    /// The members that share the demand of their node, sorted.
    by_node: Vec<(NodeId, SocketAddr)>,
    /// The number of ready members in each class.
    classes: BTreeMap<Class, usize>,
    /// This node's areas.
    own: Areas,
    /// The nodes of the cluster that have demand.
    nodes: u32,
    prefer: Option<Prefer>,
    linking: Option<Arc<Linking>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    /// With the state and the weight of its endpoint.
    pub(crate) backend: Backend,
    pub(crate) rank: Rank,
    pub(crate) node: NodeId,
    pub(crate) areas: Areas,
}

/// Only the first rank that has a healthy backend gets connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Selected,
    /// A backend of the Service that topology hints give to other nodes.
    HintedAway,
    Backup,
}

/// All that the share of a ready backend depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    rank: Rank,
    cluster: ClusterId,
    zone: Option<Area>,
    /// If nodes are preferred: whether it is on this one, and the capacity of its rank on its node.
    node: Option<(bool, u64)>,
    capacity: u16,
}

/// Tiers with a node's ejections and slow starts.
struct View<'a> {
    tiers: &'a Tiers,
    overlay: &'a Overlay,
    /// The rank that gets connections.
    serving: Option<Rank>,
    ejected: BTreeMap<SocketAddr, Ejection>,
    /// The clusters whose backends are all ejected.
    down: BTreeSet<ClusterId>,
    /// For the classes of that rank. With 0, a class stands by.
    weights: BTreeMap<Class, u16>,
}

/// One of the `count` backends of a class while demand is assigned.
struct Load {
    class: Class,
    count: f64,
    /// Its unassigned capacity.
    spare: f64,
    /// The fraction of this node's connections that it gets.
    share: f64,
}

impl BackendTier {
    /// All tiers, in order.
    pub const ALL: [Self; 5] = [
        Self::Node,
        Self::Zone,
        Self::Cluster,
        Self::Backup,
        Self::Linked,
    ];

    /// Its name in metrics and `skep net`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Zone => "zone",
            Self::Cluster => "cluster",
            Self::Backup => "backup",
            Self::Linked => "linked",
        }
    }

    /// The fraction of new connections that each tier of a list gets. Empty if it has no tiers.
    pub fn shares(backends: impl IntoIterator<Item = Backend>) -> Vec<(Self, f64)> {
        let mut weights = BTreeMap::<Self, u64>::new();
        for backend in backends {
            // A list has tiers for all of its backends, or for none.
            let Some(tier) = backend.tier else { break };
            let sum = weights.entry(tier).or_default();
            if backend.state == BackendState::Active {
                *sum += u64::from(backend.weight);
            }
        }

        let total = weights.values().sum::<u64>().max(1) as f64;
        weights
            .into_iter()
            .map(|(tier, weight)| (tier, weight as f64 / total))
            .collect()
    }
}

impl Tiers {
    /// The node that a backend's endpoint names.
    pub fn node_of(&self, backend: SocketAddr) -> Option<NodeId> {
        self.member(backend).map(|member| member.node)
    }

    pub(crate) fn new(
        mut members: Vec<Member>,
        own: Areas,
        nodes: u32,
        prefer: Option<Prefer>,
    ) -> Self {
        members.sort_unstable();
        members.shrink_to_fit();
        let mut tiers = Self {
            members,
            by_node: Vec::new(),
            classes: BTreeMap::new(),
            own,
            nodes,
            prefer,
            linking: None,
        };

        tiers.by_node = tiers.node_keys(&tiers.members);
        tiers.by_node.sort_unstable();
        tiers.classes = tiers.recount([
            Vec::new(),
            tiers.classify(&tiers.members, |it| Some(it.weight)),
        ]);
        tiers
    }

    pub(crate) fn linked(members: Vec<Member>, linking: Linking) -> Self {
        Self {
            linking: Some(Arc::new(linking)),
            ..Self::new(members, Areas::default(), 0, None)
        }
    }

    /// Whether a cluster has a ready backend.
    pub fn has_cluster(&self, cluster: ClusterId) -> bool {
        self.classes.keys().any(|class| class.cluster == cluster)
    }

    /// These tiers without some members and with others.
    pub(crate) fn edited(&self, changed: &[Vec<Member>; 2]) -> Self {
        let by_node = splice(
            &self.by_node,
            &changed.each_ref().map(|members| self.node_keys(members)),
        );
        let mut next = Self {
            members: splice(&self.members, changed),
            by_node,
            classes: BTreeMap::new(),
            linking: self.linking.clone(),
            ..*self
        };

        let affected = Self::affected(
            [self, &next],
            changed
                .iter()
                .flatten()
                .map(|it| it.backend.end())
                .collect(),
        );
        next.classes =
            self.recount(affected.map(|members| self.classify(&members, |it| Some(it.weight))));
        next
    }

    /// The sorted list for the kernel.
    pub(crate) fn backends(&self, overlay: &Overlay) -> Vec<Backend> {
        let mut backends = self.view(overlay).backends(&self.members);
        backends.sort_unstable();
        backends
    }

    /// The parts of two lists outside of which they are equal, if members and overlays differ only
    /// at `ends`. These are the whole lists if the weight of a class may have changed.
    pub(crate) fn compare(
        versions: [(&Self, &Overlay); 2],
        ends: BTreeSet<SocketAddr>,
    ) -> [BTreeSet<Backend>; 2] {
        let [former, next] = versions.map(|(tiers, overlay)| tiers.view(overlay));
        let stays =
            |(class, weight): (&Class, &u16)| next.weights.get(class).is_none_or(|it| it == weight);
        if former.serving != next.serving
            || !former.weights.iter().all(stays)
            || next.tiers.linking.is_some()
        {
            return [former, next]
                .map(|view| BTreeSet::from_iter(view.backends(&view.tiers.members)));
        }
        let [before, after] = Self::affected([former.tiers, next.tiers], ends);
        [former.backends(&before), next.backends(&after)].map(BTreeSet::from_iter)
    }

    fn member(&self, end: SocketAddr) -> Option<&Member> {
        self.members.get(
            self.members
                .binary_search_by_key(&end, |it| it.backend.end())
                .ok()?,
        )
    }

    /// The node whose demand a member gets first.
    fn home(&self, member: &Member) -> Option<NodeId> {
        (self.prefer == Some(Prefer::Node) && member.areas.node.is_some()).then_some(member.node)
    }

    fn node_keys(&self, members: &[Member]) -> Vec<(NodeId, SocketAddr)> {
        members
            .iter()
            .filter_map(|it| Some((self.home(it)?, it.backend.end())))
            .collect()
    }

    /// The members of each version whose class may depend on those at `ends`.
    fn affected<const N: usize>(
        versions: [&Self; N],
        mut ends: BTreeSet<SocketAddr>,
    ) -> [Vec<Member>; N] {
        let mut nodes = BTreeSet::new();
        for tiers in versions {
            nodes.extend(
                ends.iter()
                    .filter_map(|end| tiers.home(tiers.member(*end)?)),
            );
        }

        // A member's class has the capacity of its whole node, so its neighbors there change too.
        for node in nodes {
            for Self { by_node, .. } in versions {
                let rest = &by_node[by_node.partition_point(|it| it.0 < node)..];
                ends.extend(rest.iter().take_while(|it| it.0 == node).map(|it| it.1));
            }
        }
        versions.map(|tiers| {
            ends.iter()
                .filter_map(|end| tiers.member(*end))
                .copied()
                .collect()
        })
    }

    /// The class of each member that is ready and has a capacity. The members of one
    /// [home](Self::home) must be given together.
    fn classify(
        &self,
        members: &[Member],
        capacity: impl Fn(&Backend) -> Option<u16>,
    ) -> Vec<Option<Class>> {
        let capacity = |member: &Member| capacity(&member.backend).filter(|_| member.is_active());
        let mut totals = BTreeMap::<(NodeId, Rank), u64>::new();
        for member in members.iter().filter(|it| self.home(it).is_some()) {
            *totals.entry((member.node, member.rank)).or_default() +=
                capacity(member).map_or(0, u64::from);
        }

        let class = |it: &Member| {
            let node = totals
                .get(&(it.node, it.rank))
                .map(|total| (it.areas.node == self.own.node, *total));
            Some(Class {
                rank: it.rank,
                cluster: it.backend.cluster,
                zone: it.areas.zone,
                node,
                capacity: capacity(it)?,
            })
        };
        members.iter().map(class).collect()
    }

    /// The sizes of the classes after some members have left, and others have joined.
    fn recount(&self, [left, joined]: [Vec<Option<Class>>; 2]) -> BTreeMap<Class, usize> {
        let mut classes = self.classes.clone();
        // Add first, so that no count falls below zero.
        for class in joined.into_iter().flatten() {
            *classes.entry(class).or_default() += 1;
        }
        for class in left.into_iter().flatten() {
            *classes.entry(class).or_default() -= 1;
        }
        classes.retain(|_, count| *count > 0);
        classes
    }

    fn view<'a>(&'a self, overlay: &'a Overlay) -> View<'a> {
        let down = self.plan_outages(overlay);
        let (serving, ejected) = self.plan_ejections(&overlay.failed, &down);
        let mut view = View {
            tiers: self,
            overlay,
            serving,
            ejected,
            down,
            weights: BTreeMap::new(),
        };

        // Only adjusted members move to other classes, so the others are not visited.
        let [adjusted] = Self::affected([self], overlay.ends().collect());
        let mut classes = self.recount([
            self.classify(&adjusted, |it| Some(it.weight)),
            view.classify(&adjusted),
        ]);
        if let (Some(linking), Some(serving)) = (&self.linking, serving) {
            classes.retain(|class, _| !view.down.contains(&class.cluster));
            view.weights = linking.weigh(&classes, serving, &overlay.outages);
            return view;
        }
        classes.retain(|class, _| Some(class.rank) == serving);

        // A failed backend that stays in use could otherwise get all connections.
        view.weights = match self.prefer.is_some() && view.ejected.len() == overlay.failed.len() {
            true => self.weigh(&classes),
            false => classes
                .into_keys()
                .map(|class| (class, class.capacity))
                .collect(),
        };
        view
    }

    /// The clusters that get no connections. If they have all backends, they keep serving.
    fn plan_outages(&self, overlay: &Overlay) -> BTreeSet<ClusterId> {
        let is_down = |cluster: &ClusterId| overlay.outages.get(cluster) == Some(&0);
        let clusters = || self.classes.keys().map(|class| class.cluster);
        if clusters().all(|it| is_down(&it)) {
            return BTreeSet::new();
        }
        clusters().filter(is_down).collect()
    }

    /// The rank that gets connections, and the backends to eject. At most half of that rank is
    /// ejected, unless a healthy backup stands behind it.
    fn plan_ejections(
        &self,
        failed: &[(SocketAddr, Ejection)],
        down: &BTreeSet<ClusterId>,
    ) -> (Option<Rank>, BTreeMap<SocketAddr, Ejection>) {
        let mut ejected: BTreeMap<_, _> = failed.iter().copied().collect();
        let mut ready = BTreeMap::<Rank, usize>::new();
        let classes = self.classes.iter();
        for (class, count) in classes.filter(|(class, _)| !down.contains(&class.cluster)) {
            *ready.entry(class.rank).or_default() += *count;
        }

        let failed = Vec::from_iter(
            failed
                .iter()
                .filter_map(|(end, _)| self.member(*end))
                .filter(|it| it.is_active() && !down.contains(&it.backend.cluster)),
        );
        let failed_in = |rank: Rank| failed.iter().filter(move |it| it.rank == rank);
        let is_healthy = |rank: &Rank| {
            ready
                .get(rank)
                .is_some_and(|count| *count > failed_in(*rank).count())
        };

        // If every backend has failed, the first rank keeps serving.
        let serving = ready
            .keys()
            .copied()
            .find(is_healthy)
            .or_else(|| ready.keys().next().copied());

        if let Some(rank) =
            serving.filter(|rank| *rank == Rank::Backup || !is_healthy(&Rank::Backup))
        {
            for kept in failed_in(rank).skip(ready[&rank] / 2) {
                ejected.remove(&kept.backend.end());
            }
        }
        (serving, ejected)
    }

    /// Assigns each node's demand to its own backends if nodes are preferred, then each zone's, and
    /// the rest to all that have spare capacity. Returns this node's part as weights.
    fn weigh(&self, classes: &BTreeMap<Class, usize>) -> BTreeMap<Class, u16> {
        let total: f64 = classes
            .iter()
            .map(|(class, count)| f64::from(class.capacity) * *count as f64)
            .sum();
        // Capacities are scaled so that they add up to the demand of all nodes.
        let unit = f64::from(self.nodes) / total;

        let mut loads = Vec::new();
        let mut served = BTreeMap::<Option<Area>, f64>::new();
        for (&class, &count) in classes {
            let capacity = f64::from(class.capacity) * unit;
            let count = count as f64;
            // A node's demand of 1 is divided among its backends, up to their capacity.
            let taken = class.node.map_or(0.0, |(_, on_node)| {
                capacity / (on_node as f64 * unit).max(1.0)
            });
            *served.entry(class.zone).or_default() += taken * count;
            let share = if matches!(class.node, Some((true, _))) {
                taken
            } else {
                0.0
            };
            loads.push(Load {
                class,
                count,
                spare: capacity - taken,
                share,
            });
        }

        self.fill_zones(&mut loads, &served);

        // The remaining demand is divided by spare capacity.
        let left = unassigned(&loads);
        let spare = loads
            .iter()
            .map(|load| load.spare * load.count)
            .sum::<f64>()
            .max(NEGLIGIBLE);
        for load in &mut loads {
            load.share += left * load.spare / spare;
        }

        let largest = loads
            .iter()
            .map(|load| load.share)
            .fold(NEGLIGIBLE, f64::max);
        let backends = classes.values().sum::<usize>() as f64;
        // Weights are large enough that rounding matters little, and small enough for 16 bits.
        let scale = total
            .max(backends * f64::from(WEIGHT_DEFAULT))
            .min(f64::from(u16::MAX) / largest);
        loads
            .iter()
            .map(|load| (load.class, (load.share * scale).round() as u16))
            .collect()
    }

    /// Assigns each zone's demand, less what is `served` on its nodes, to its own backends, as far
    /// as they have spare capacity.
    fn fill_zones(&self, loads: &mut [Load], served: &BTreeMap<Option<Area>, f64>) {
        let left = unassigned(loads);
        let mut spare = BTreeMap::<Option<Area>, f64>::new();
        for load in &*loads {
            *spare.entry(load.class.zone).or_default() += load.spare * load.count;
        }

        for load in loads {
            let key @ Some(zone) = load.class.zone else {
                continue;
            };
            // Every zone takes from its backends' capacity, but only this node's zone adds to its
            // shares.
            let demand = (f64::from(zone.nodes) - served[&key]).max(NEGLIGIBLE);
            let taken = load.spare * demand / spare[&key].max(demand);
            load.spare -= taken;
            if key == self.own.zone {
                load.share += left * taken / demand;
            }
        }
    }
}

impl View<'_> {
    fn classify(&self, members: &[Member]) -> Vec<Option<Class>> {
        self.tiers.classify(members, |it| {
            (!self.ejected.contains_key(&it.end())).then(|| self.overlay.weight(it))
        })
    }

    /// Some members with their states and weights for the kernel.
    fn backends(&self, members: &[Member]) -> Vec<Backend> {
        let backend = |(member, class): (&Member, Option<Class>)| {
            let backend = member.backend;
            match (
                self.ejected.get(&backend.end()),
                class.and_then(|class| self.weights.get(&class)),
            ) {
                _ if !member.is_active() => backend,
                _ if self.down.contains(&backend.cluster) => Backend {
                    state: BackendState::Ejected(Ejection::Unreachable),
                    ..backend
                },
                (Some(reason), _) => Backend {
                    state: BackendState::Ejected(*reason),
                    ..backend
                },
                // Its rank does not serve, or nearer backends have room for all connections.
                (None, None | Some(0)) => Backend {
                    state: BackendState::Standby,
                    ..backend
                },
                (None, Some(&weight)) => Backend { weight, ..backend },
            }
        };
        members
            .iter()
            .zip(self.classify(members))
            .map(backend)
            .filter(|it| self.tiers.linking.as_ref().is_none_or(|all| all.lists(it)))
            .collect()
    }
}

impl Member {
    fn is_active(&self) -> bool {
        self.backend.state == BackendState::Active
    }
}

/// By address and port first.
impl Ord for Member {
    fn cmp(&self, other: &Self) -> Ordering {
        let rest = |it: &Self| (it.backend, it.rank, it.node, it.areas);
        self.backend
            .end()
            .cmp(&other.backend.end())
            .then_with(|| rest(self).cmp(&rest(other)))
    }
}

impl PartialOrd for Member {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The fraction of this node's connections that no backend has yet.
fn unassigned(loads: &[Load]) -> f64 {
    1.0 - loads
        .iter()
        .map(|load| load.share * load.count)
        .sum::<f64>()
}

#[cfg(test)]
mod tests;
