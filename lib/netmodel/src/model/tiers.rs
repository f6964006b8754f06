//! The Services whose specs also depend on the nodes, or on the slices of a backup.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use skep_balancing::{BACKUP, Prefer};

use super::{Model, Outcome, backends_of, local_backends};
use crate::backups::{BACKUP_USERS_MAX, Backups};
use crate::census::{Areas, Census, NodeId};
use crate::service::Port;
use crate::slice::Slice;
use crate::tiers::{BackendTier, Member, Rank, Tiers};
use crate::traffic::{Locality, Policy};
use crate::{Backend, BackendState, Cause, ObjectName, Problem, Protocol, ServiceSpec};

#[derive(Debug, Default)]
pub(super) struct Tiering {
    census: Arc<Census>,
    /// The Services that prefer near backends.
    preferring: BTreeSet<ObjectName>,
    backups: Backups,
}

/// The inputs of one Service's tiers, besides its own slices.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    census: &'a Census,
    node: &'a str,
    pub(super) backup: &'a [(String, Slice)],
}

impl Model {
    /// Sets the ready nodes. Until they include this one, no backend is preferred.
    pub fn replace_census(&mut self, census: Arc<Census>) -> Outcome {
        self.tiering.census = census;
        self.refresh_each(self.tiering.preferring.iter().cloned().collect())
    }

    /// Records the annotations of a Service that has been decoded, or with `None` removed.
    pub(super) fn link_tiers(&mut self, name: &ObjectName, service: Option<&Service>) -> Outcome {
        let prefers = self.services.get(name).and_then(|decoded| decoded.ports.first()?.options.prefer).is_some();
        let Tiering { preferring, backups, .. } = &mut self.tiering;
        let _changed = if prefers { preferring.insert(name.clone()) } else { preferring.remove(name) };
        let changed = backups.set(name, service);
        self.refresh_each(changed)
    }

    /// Refreshes the Services that have this backup, after a change of its slices.
    pub(super) fn refresh_backed(&mut self, backup: &ObjectName) -> Outcome {
        self.refresh_each(self.tiering.backups.users(backup).cloned().collect())
    }

    pub(super) fn surroundings(&self, service: &ObjectName) -> Surroundings<'_> {
        let backup = self.tiering.backups.of(service).and_then(|backup| self.slices.get(backup));
        let backup = backup.map(Vec::as_slice).unwrap_or_default();
        Surroundings { census: &self.tiering.census, node: &self.node.name, backup }
    }

    pub(super) fn backup_problem(&self, service: &ObjectName) -> Option<Problem> {
        self.tiering.backups.is_refused(service).then(|| {
            let text = format!("more than {BACKUP_USERS_MAX} Services name this backup; it is not used for this one");
            Problem::limit("Service", service, &format!("metadata.annotations[{BACKUP}]"), Cause::Limit(text))
        })
    }

    fn refresh_each(&mut self, services: Vec<ObjectName>) -> Outcome {
        let mut all = Outcome::default();
        services.iter().for_each(|service| all.extend(self.refresh(service)));
        all
    }
}

impl Surroundings<'_> {
    /// The local backends that the health check for load balancers counts.
    pub(super) fn local_backends(self, port: &Port, own: &[(String, Slice)]) -> Vec<IpAddr> {
        let uses_own = self.backup.is_empty() || backends_of(port, own).iter().any(is_ready);
        local_backends(port, if uses_own { own } else { self.backup }).collect()
    }

    /// Adds tiers to a spec, whose backends its traffic policy and hints have selected from `all`.
    pub(super) fn add_tiers(self, spec: &mut ServiceSpec, port: &Port, policy: Policy, all: &[(Backend, Locality)]) {
        if !spec.options.has_tiers() {
            return;
        }
        let is_allowed = |(_, place): &&(Backend, Locality)| policy == Policy::Cluster || place.is_local();
        // A UDP flow keeps any listed backend, so it would never leave a backup that stands by.
        let can_fail_over = |one| !is_ready(one) || (spec.protocol != Protocol::Udp && is_allowed(&one));
        let mut backup = if all.iter().all(can_fail_over) { backends_of(port, self.backup) } else { Vec::new() };
        let ends: BTreeSet<_> = all.iter().map(|(backend, _)| backend.end()).collect();
        backup.retain(|(backend, _)| !ends.contains(&backend.end()));

        let own = self.census.areas(NodeId::of(self.node));
        let has_choice = policy == Policy::Cluster && spec.backends.len() == all.len() && own.node.is_some();
        let prefer = spec.options.prefer.filter(|_| has_choice);
        let member = |(backend, place): &(Backend, Locality), rank| {
            let areas = prefer.map(|_| self.census.areas(place.id)).unwrap_or_default();
            let tier = match prefer {
                _ if rank == Rank::Backup => BackendTier::Backup,
                Some(Prefer::Node) if place.is_local() => BackendTier::Node,
                Some(_) if own.zone.is_some() && areas.zone == own.zone => BackendTier::Zone,
                _ => BackendTier::Cluster,
            };
            Member { backend: Backend { tier: Some(tier), ..*backend }, rank, node: place.id, areas }
        };
        let ranked = all.iter().filter(is_allowed).filter_map(|one| match spec.backends.binary_search(&one.0) {
            Ok(_) => Some(member(one, Rank::Selected)),
            Err(_) => (!backup.is_empty()).then(|| member(one, Rank::HintedAway)),
        });
        let members = ranked.chain(backup.iter().filter(is_allowed).map(|one| member(one, Rank::Backup))).collect();
        let (own, nodes) = if prefer.is_some() { (own, self.census.nodes()) } else { (Areas::default(), 0) };
        let tiers = Tiers { members, own, nodes, prefer };
        spec.backends = tiers.backends(&[], |backend| backend.weight);
        spec.remote_only = spec.backends.is_empty() && !(all.is_empty() && backup.is_empty());
        spec.tiers = Some(Arc::new(tiers));
    }
}

fn is_ready((backend, _): &(Backend, Locality)) -> bool {
    backend.state == BackendState::Active
}
