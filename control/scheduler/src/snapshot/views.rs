//! Memoized results that equal pods share: the nodes that a selector selects, the domain of each
//! node, and the number of selected pods per domain (ADR 260).
//!
//! A view is built on first use. On later uses it catches up with the snapshot's journals. No
//! result depends on which views exist.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{PodQuery, Snapshot};
use crate::node_info::{NodeId, NodeInfo};
use crate::selector::NodeQuery;

/// When a kind has more views than this, all are dropped.
const VIEWS_MAX: usize = 512;
const NO_DOMAIN: u32 = u32::MAX;

#[derive(Default)]
pub(super) struct Views {
    node_sets: Memo<NodeQuery, NodeSet>,
    domains: Memo<String, Domains>,
    tallies: Memo<(PodQuery, String, NodeQuery), Tally>,
}

struct Memo<K, V>(Mutex<HashMap<K, Arc<V>>>);

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Clone + Hash + Eq, V: Clone + Default> Memo<K, V> {
    /// The view of a key, after `update` has run on it if it is not current.
    fn get(
        &self,
        key: &K,
        is_current: impl FnOnce(&V) -> bool,
        update: impl FnOnce(&mut V),
    ) -> Arc<V> {
        let mut views = self.0.lock();
        if let Some(view) = views.get_mut(key) {
            if !is_current(view) {
                update(Arc::make_mut(view));
            }
            return Arc::clone(view);
        }
        if views.len() >= VIEWS_MAX {
            views.clear();
        }
        let mut view = V::default();
        update(&mut view);
        Arc::clone(views.entry(key.clone()).or_insert(Arc::new(view)))
    }
}

/// The nodes that a query selects.
#[derive(Clone, Default)]
pub(crate) struct NodeSet {
    selected: Vec<bool>,
    seen: u64,
}

impl NodeSet {
    pub(crate) fn contains(&self, node: &NodeInfo) -> bool {
        self.has(node.id)
    }

    fn has(&self, node: NodeId) -> bool {
        self.selected.get(node) == Some(&true)
    }
}

/// The values of one label, as numbers.
#[derive(Clone, Default)]
struct Domains {
    of_node: Vec<u32>,
    numbers: HashMap<String, u32>,
    seen: u64,
}

impl Domains {
    fn of(&self, node: NodeId) -> Option<usize> {
        self.of_node
            .get(node)
            .filter(|domain| **domain != NO_DOMAIN)
            .map(|domain| *domain as usize)
    }

    fn update(&mut self, key: &str, snapshot: &Snapshot) {
        // Most values belong to nodes that are gone.
        if self.numbers.len() > 2 * snapshot.slots.len() {
            *self = Self::default();
        }
        self.of_node.resize(snapshot.slots.len(), NO_DOMAIN);
        for node in snapshot.nodes_changed_since(self.seen) {
            let next = self.numbers.len() as u32;
            let number = |value: &str| *self.numbers.entry(value.to_owned()).or_insert(next);
            self.of_node[node] = snapshot.slots[node].label(key).map_or(NO_DOMAIN, number);
        }
        self.seen = snapshot.node_journal.end;
    }
}

/// The number of pods in each domain.
#[derive(Clone, Default)]
struct Tally {
    pods: Vec<i32>,
    total: i32,
    /// How many domains with selected nodes have each number of pods.
    levels: BTreeMap<i32, usize>,
    /// The ends of the journals of nodes and pods.
    seen: (u64, u64),
    /// The numbering of the domains. The reference goes stale when that changes or is dropped.
    domains: Weak<Domains>,
}

impl Tally {
    fn is_by(&self, domains: &Arc<Domains>) -> bool {
        std::ptr::eq(self.domains.as_ptr(), Arc::as_ptr(domains))
    }

    fn update(
        &mut self,
        query: &PodQuery,
        domains: &Arc<Domains>,
        nodes: &NodeSet,
        snapshot: &Snapshot,
    ) {
        let domain_of = |node: NodeId| domains.of(node).filter(|_| nodes.has(node));
        let has_same_nodes = self.seen.0 == snapshot.node_journal.end && self.is_by(domains);
        match snapshot
            .pod_journal
            .since(self.seen.1)
            .filter(|_| has_same_nodes)
        {
            Some(changes) => {
                for (class, node, change) in changes {
                    if let Some(domain) = domain_of(*node) {
                        self.add(domain, change * query.count(class, snapshot));
                    }
                }
            }
            None => self.recount(query, domains.numbers.len(), domain_of, snapshot),
        }
        self.seen = (snapshot.node_journal.end, snapshot.pod_journal.end);
        self.domains = Arc::downgrade(domains);
    }

    fn recount(
        &mut self,
        query: &PodQuery,
        len: usize,
        domain_of: impl Fn(NodeId) -> Option<usize>,
        snapshot: &Snapshot,
    ) {
        let mut has_nodes = vec![false; len];
        (0..snapshot.slots.len())
            .filter_map(&domain_of)
            .for_each(|domain| has_nodes[domain] = true);
        let domains = has_nodes.iter().filter(|has_nodes| **has_nodes).count();
        *self = Self {
            pods: vec![0; len],
            ..Self::default()
        };
        self.levels.extend((domains > 0).then_some((0, domains)));
        for members in snapshot.index.candidates(query) {
            let each = query.count(&members.class, snapshot);
            for (node, pods) in members.nodes.iter().take_while(|_| each != 0) {
                if let Some(domain) = domain_of(*node) {
                    self.add(domain, each * pods);
                }
            }
        }
    }

    fn add(&mut self, domain: usize, change: i32) {
        if change == 0 {
            return;
        }
        let before = self.pods[domain];
        self.pods[domain] += change;
        self.total += change;
        *self.levels.entry(before + change).or_default() += 1;
        match self.levels.get_mut(&before) {
            Some(domains) if *domains > 1 => *domains -= 1,
            _ => drop(self.levels.remove(&before)),
        }
    }
}

/// How many pods of a query are in each domain of a label. Only pods on selected nodes count.
pub(crate) struct Counts<'a> {
    snapshot: &'a Snapshot,
    query: PodQuery,
    domains: Arc<Domains>,
    nodes: Arc<NodeSet>,
    tally: Arc<Tally>,
}

impl Counts<'_> {
    /// The number of a node's domain, below [`Counts::domain_numbers`]. `None` if it lacks the
    /// label.
    pub(crate) fn domain(&self, node: &NodeInfo) -> Option<usize> {
        self.domains.of(node.id)
    }

    pub(crate) fn domain_numbers(&self) -> usize {
        self.tally.pods.len()
    }

    /// The pods in a node's domain, in the snapshot. `None` if it lacks the label.
    pub(crate) fn in_domain_of(&self, node: &NodeInfo) -> Option<i32> {
        self.domain(node).map(|domain| self.tally.pods[domain])
    }

    /// The pods in all domains, in the snapshot.
    pub(crate) fn total(&self) -> i32 {
        self.tally.total
    }

    /// How many more pods count on a copy of a node than in the snapshot.
    #[inline]
    pub(crate) fn simulated(&self, node: &NodeInfo) -> i32 {
        let counted = node
            .simulated()
            .filter(|_| self.nodes.contains(node) && self.domain(node).is_some());
        counted
            .map(|(pod, change)| change * self.query.count(&pod.class, self.snapshot))
            .sum()
    }

    /// For each number of pods, from the smallest: how many domains with selected nodes have it.
    pub(crate) fn levels(&self) -> impl Iterator<Item = (i32, usize)> {
        self.tally
            .levels
            .iter()
            .map(|(pods, domains)| (*pods, *domains))
    }
}

impl Snapshot {
    /// The nodes that a query selects.
    pub(crate) fn select_nodes(&self, query: &NodeQuery) -> Arc<NodeSet> {
        let end = self.node_journal.end;
        let update = |set: &mut NodeSet| {
            set.selected.resize(self.slots.len(), false);
            for node in self.nodes_changed_since(set.seen) {
                set.selected[node] = query.selects(&self.slots[node]);
            }
            set.seen = end;
        };
        self.views
            .node_sets
            .get(query, |set| set.seen == end, update)
    }

    /// Counts pods by the domains of the label `topology_key`.
    pub(crate) fn count_pods(
        &self,
        pods: PodQuery,
        topology_key: &str,
        nodes: NodeQuery,
    ) -> Counts<'_> {
        let key = (pods, topology_key.to_owned(), nodes);
        let ends = (self.node_journal.end, self.pod_journal.end);
        let nodes = self.select_nodes(&key.2);
        let domains = self.views.domains.get(
            &key.1,
            |view| view.seen == ends.0,
            |view| view.update(&key.1, self),
        );
        let tally = self.views.tallies.get(
            &key,
            |tally| tally.seen == ends && tally.is_by(&domains),
            |tally| tally.update(&key.0, &domains, &nodes, self),
        );
        Counts {
            snapshot: self,
            query: key.0,
            domains,
            nodes,
            tally,
        }
    }

    fn nodes_changed_since(&self, seen: u64) -> Vec<NodeId> {
        self.node_journal.since(seen).map_or_else(
            || (0..self.slots.len()).collect(),
            |nodes| nodes.copied().collect(),
        )
    }
}
