//! The Services whose specs also depend on the nodes, or on the slices of a backup.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use skep_balancing::{BACKUP, Clusters, Prefer};

use super::linked;
use super::specs::{List, backends_of, local_backends};
use super::{Model, Outcome};
use crate::adjust::Overlay;
use crate::backups::{BACKUP_USERS_MAX, Backups};
use crate::candidates::Candidates;
use crate::census::{Areas, Census, NodeId};
use crate::service::Port;
use crate::tiers::{BackendTier, Member, Rank, Tiers};
use crate::traffic::{Hints, Locality, Policy};
use crate::{Backend, BackendState, Cause, ObjectName, Problem, Protocol, ServiceSpec};

#[derive(Debug, Default)]
pub(super) struct Tiering {
    census: Arc<Census>,
    /// The Services that prefer near backends.
    preferring: BTreeSet<ObjectName>,
    pub(super) backups: Backups,
    /// The Services that use linked clusters.
    clusters: HashMap<ObjectName, Clusters>,
}

/// The inputs of one Service's tiers, besides its own slices.
#[derive(Clone, Copy)]
pub(super) struct TierContext<'a> {
    census: &'a Census,
    node: &'a str,
    pub(super) backup: &'a [Candidates],
    pub(super) clusters: Option<&'a Clusters>,
}

/// How the endpoints of a spec become members of its tiers. It depends on all of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Ranking {
    policy: Policy,
    has_backup: bool,
    prefer: Option<Prefer>,
}

impl Model {
    /// Sets the ready nodes. Until they include this one, no backend is preferred.
    pub fn replace_census(&mut self, census: Arc<Census>) -> Outcome {
        self.tiering.census = census;
        self.refresh_each(self.tiering.preferring.iter().cloned().collect())
    }

    /// Records the annotations of a Service that has been decoded, or with `None` removed.
    pub(super) fn link_tiers(&mut self, name: &ObjectName, service: Option<&Service>) -> Outcome {
        let prefers = self
            .services
            .get(name)
            .and_then(|decoded| decoded.ports.first()?.options.prefer)
            .is_some();
        if prefers {
            self.tiering.preferring.insert(name.clone());
        } else {
            self.tiering.preferring.remove(name);
        }

        let annotations = service.and_then(|service| service.metadata.annotations.as_ref());
        match annotations.and_then(|all| Clusters::parse(all).ok()?) {
            Some(clusters) => self.tiering.clusters.insert(name.clone(), clusters),
            None => self.tiering.clusters.remove(name),
        };

        let changed = self.tiering.backups.set(name, service);
        self.refresh_each(changed)
    }

    /// Refreshes the Services that have this backup, after a change of its slices.
    pub(super) fn refresh_backed(&mut self, backup: &ObjectName) -> Outcome {
        let mut all = Outcome::default();
        let users = Vec::from_iter(self.tiering.backups.users(backup).cloned());
        // Unlike `refresh`, this keeps the summaries, so that large Services are only edited.
        for service in &users {
            all.extend(self.invalidate(service));
        }
        all
    }

    pub(super) fn tier_context(&self, service: &ObjectName) -> TierContext<'_> {
        let backup = self.tiering.backups.of(service);
        let backup = backup.map_or(&[][..], |backup| self.slices_of(backup));
        TierContext {
            census: &self.tiering.census,
            node: &self.node.name,
            backup,
            clusters: self.tiering.clusters.get(service),
        }
    }

    pub(super) fn backup_problem(&self, service: &ObjectName) -> Option<Problem> {
        self.tiering.backups.is_refused(service).then(|| {
            let text = format!(
                "more than {BACKUP_USERS_MAX} Services name this backup; it is not used for this \
                 one"
            );
            Problem::limit(
                "Service",
                service,
                &format!("metadata.annotations[{BACKUP}]"),
                Cause::Limit(text),
            )
        })
    }

    fn refresh_each(&mut self, services: Vec<ObjectName>) -> Outcome {
        let mut all = Outcome::default();
        for service in &services {
            all.extend(self.refresh(service));
        }
        all
    }
}

impl TierContext<'_> {
    /// The local backends that the health check for load balancers counts.
    pub(super) fn local_backends(self, port: &Port, own: &[Candidates]) -> Vec<IpAddr> {
        let uses_own = self.backup.is_empty()
            || self.clusters.is_some()
            || backends_of(port, own).iter().any(is_ready);
        local_backends(port, if uses_own { own } else { self.backup }).collect()
    }

    /// Adds tiers to a spec, whose backends its traffic policy and hints have selected from `all`.
    pub(super) fn add_tiers(
        self,
        spec: &mut ServiceSpec,
        port: &Port,
        list: List,
        all: &[(Backend, Locality)],
    ) {
        if !spec.options.has_tiers() {
            return;
        }

        // A pod that both Services select counts as the Service's own.
        let mut backup = backends_of(port, self.backup);
        let ends: BTreeSet<_> = all.iter().map(|(backend, _)| backend.end()).collect();
        backup.retain(|(backend, _)| !ends.contains(&backend.end()));

        if let Some(clusters) = self.clusters {
            return linked::add_tiers(spec, clusters, list.policy, all, &backup);
        }

        let hints = Hints::of(all.iter().copied());
        let ranking @ Ranking {
            prefer, has_backup, ..
        } = self.ranking(port, list, &hints, backup.len());
        // Without a preference, the spec must not change with the nodes.
        let (own, nodes) = if prefer.is_some() {
            (self.own(), self.census.nodes())
        } else {
            (Areas::default(), 0)
        };
        let tiers = Tiers::new(
            self.members(ranking, &hints, all, &backup),
            own,
            nodes,
            prefer,
        );

        spec.backends = tiers.backends(&Overlay::default());
        spec.remote_only = spec.backends.is_empty() && (has_backup || !all.is_empty());
        spec.tiers = Some(Arc::new(tiers));
    }

    /// `hints` count the Service's own backends, and `backups` those of its backup.
    pub(super) fn ranking(self, port: &Port, list: List, hints: &Hints, backups: usize) -> Ranking {
        let policy = list.policy;
        // A UDP flow keeps any listed backend, so it would never leave a backup that stands by.
        let can_fail_over =
            port.protocol != Protocol::Udp && (policy == Policy::Cluster || !hints.has_remote());
        // Connections that are not counted as demand go to all backends alike. Those from outside
        // may all enter at one node, and would overload its zone.
        let is_demand = !list.is_external && self.own().node.is_some();
        // Traffic policies and hints win over a preference.
        let has_choice = is_demand && policy == Policy::Cluster && hints.allow_all();
        let has_backup = backups > 0 && (can_fail_over || !hints.has_active());
        Ranking {
            policy,
            has_backup,
            prefer: port.options.prefer.filter(|_| has_choice),
        }
    }

    /// The members for some backends of the Service and of its backup.
    pub(super) fn members(
        self,
        Ranking {
            policy,
            has_backup,
            prefer,
        }: Ranking,
        hints: &Hints,
        backends: &[(Backend, Locality)],
        backup: &[(Backend, Locality)],
    ) -> Vec<Member> {
        let is_allowed =
            |(_, locality): &&(Backend, Locality)| policy == Policy::Cluster || locality.is_local();
        let own = self.own();
        let member = |(backend, locality): &(Backend, Locality), rank| {
            let areas = prefer
                .map(|_| self.census.areas(locality.id))
                .unwrap_or_default();
            let tier = match prefer {
                _ if rank == Rank::Backup => BackendTier::Backup,
                Some(Prefer::Node) if locality.is_local() => BackendTier::Node,
                Some(_) if own.zone.is_some() && areas.zone == own.zone => BackendTier::Zone,
                _ => BackendTier::Cluster,
            };
            Member {
                backend: Backend {
                    tier: Some(tier),
                    ..*backend
                },
                rank,
                node: locality.id,
                areas,
            }
        };

        let ranked =
            backends
                .iter()
                .filter(is_allowed)
                .filter_map(|one| match hints.selects(policy, one) {
                    true => Some(member(one, Rank::Selected)),
                    // Backends that hints give to other nodes are still tried before the backup.
                    false => has_backup.then(|| member(one, Rank::HintedAway)),
                });
        let backup = backup.iter().filter(|one| has_backup && is_allowed(one));
        ranked
            .chain(backup.map(|one| member(one, Rank::Backup)))
            .collect()
    }

    fn own(self) -> Areas {
        self.census.areas(NodeId::of(self.node))
    }
}

fn is_ready((backend, _): &(Backend, Locality)) -> bool {
    backend.state == BackendState::Active
}
