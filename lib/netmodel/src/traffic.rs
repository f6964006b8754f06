//! Selection of backends by traffic policies and topology hints (KEP-2433, KEP-3015).

use std::net::IpAddr;

use crate::NodeId;
use crate::slice::Endpoint;
use crate::spec::{Backend, BackendState};

/// The node that the tables are for. Its name never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Name of the Node object.
    pub name: String,
    /// Its zone, by the label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// The node's addresses that serve host ports, including loopback.
    pub addresses: Vec<IpAddr>,
    /// Cluster IPs at which the node itself answers DNS queries.
    pub dns_addresses: Vec<IpAddr>,
}

/// `internalTrafficPolicy` or `externalTrafficPolicy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Policy {
    /// To any backend.
    #[default]
    Cluster,
    /// To backends on this node.
    Local,
}

impl Policy {
    pub(crate) fn of(text: Option<&str>) -> Self {
        if text == Some("Local") {
            Self::Local
        } else {
            Self::Cluster
        }
    }
}

/// Location of an endpoint, relative to this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Locality {
    /// Whether it is on this node.
    local: bool,
    /// Its node.
    pub(crate) id: NodeId,
    /// Whether its hints name this zone; `None` without hints for zones.
    pub(crate) zone_hint: Option<bool>,
    /// Whether its hints name this node; `None` without hints for nodes.
    node_hint: Option<bool>,
}

impl Locality {
    pub(crate) fn is_local(&self) -> bool {
        self.local
    }

    /// Compares an endpoint with this node's name and id. Leaves out the zone, which can change.
    pub(crate) fn of(endpoint: &Endpoint, own_name: &String, own_id: NodeId) -> Self {
        let hinted = &endpoint.for_nodes;
        Self {
            local: endpoint.node == own_id,
            id: endpoint.node,
            zone_hint: None,
            node_hint: (!hinted.is_empty()).then(|| hinted.contains(own_name)),
        }
    }
}

/// Counts the backends of a port, and the hints of the active ones for nodes and for zones.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hints {
    backends: usize,
    active: usize,
    /// The active ones on other nodes.
    remote: usize,
    /// The active ones without a hint, for nodes and for zones.
    missing: [usize; 2],
    /// The active ones whose hint names this node, and this zone.
    matching: [usize; 2],
}

impl Hints {
    pub(crate) fn of(candidates: impl Iterator<Item = (Backend, Locality)>) -> Self {
        let mut all = Self::default();
        for (backend, locality) in candidates {
            all.backends += 1;
            if backend.state == BackendState::Active {
                all.active += 1;
                all.remote += usize::from(!locality.local);
                for (level, hint) in [locality.node_hint, locality.zone_hint]
                    .into_iter()
                    .enumerate()
                {
                    all.missing[level] += usize::from(hint.is_none());
                    all.matching[level] += usize::from(hint == Some(true));
                }
            }
        }
        all
    }

    /// Replaces some of the backends. Returns `false` if that changes which hints are used, or
    /// whether the port has any backend or any active one.
    pub(crate) fn replace(&mut self, [removed, added]: [Self; 2]) -> bool {
        let before = (self.level(), self.backends == 0, self.has_active());
        self.backends = self.backends + added.backends - removed.backends;
        self.active = self.active + added.active - removed.active;
        self.remote = self.remote + added.remote - removed.remote;
        self.missing = [0, 1].map(|level: usize| {
            self.missing[level] + added.missing[level] - removed.missing[level]
        });
        self.matching = [0, 1].map(|level: usize| {
            self.matching[level] + added.matching[level] - removed.matching[level]
        });
        before == (self.level(), self.backends == 0, self.has_active())
    }

    /// The candidates that a traffic policy and the hints allow.
    pub(crate) fn select(
        &self,
        policy: Policy,
        candidates: impl Iterator<Item = (Backend, Locality)>,
    ) -> Vec<Backend> {
        candidates
            .filter(|one| self.selects(policy, one))
            .map(|(backend, _)| backend)
            .collect()
    }

    pub(crate) fn selects(
        &self,
        policy: Policy,
        (backend, locality): &(Backend, Locality),
    ) -> bool {
        match (policy, self.level()) {
            (Policy::Local, _) => locality.local,
            // Hints do not restrict terminating backends, which are the last resort.
            (_, Some(level)) if backend.state == BackendState::Active => {
                [locality.node_hint, locality.zone_hint][level] == Some(true)
            }
            _ => true,
        }
    }

    /// Whether the hints give no backend to other nodes only.
    pub(crate) fn allow_all(&self) -> bool {
        self.level()
            .is_none_or(|level| self.matching[level] == self.active)
    }

    pub(crate) fn has_active(&self) -> bool {
        self.active > 0
    }

    /// Whether an active backend is on another node.
    pub(crate) fn has_remote(&self) -> bool {
        self.remote > 0
    }

    /// Hints are used only if every active backend has them and at least one names this node or
    /// zone. So incomplete hints never leave a client without backends.
    fn level(&self) -> Option<usize> {
        (0..2).find(|&level| self.missing[level] == 0 && self.matching[level] > 0)
    }
}
