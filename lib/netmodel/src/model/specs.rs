//! Computes all specs of a Service or of a pod with host ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::tiers::TierContext;
use super::{Change, Model, Outcome};
use crate::candidates::Candidates;
use crate::claims::HOST_PORT_CREATED_S;
use crate::host_port;
use crate::service::{Decoded, Port};
use crate::spec::{Backend, BackendState, Frontend, HealthCheck, Scope, ServiceSpec};
use crate::traffic::{Hints, Locality, Policy};
use crate::{Cause, ObjectName, PortName, Problem};

/// A list of backends of a port, which becomes a spec.
#[derive(Clone, Copy)]
pub(super) struct List {
    /// See [`PortName::external`].
    pub(super) is_external: bool,
    pub(super) policy: Policy,
}

impl Model {
    /// Computes the specs of a Service or a pod, and of those that gain or lose room or an address
    /// by it. No two specs have the same frontend afterwards, even if Services are deferred.
    pub(super) fn refresh_specs(&mut self, owner: &ObjectName) -> Outcome {
        let mut all = Outcome::default();
        let mut owners = BTreeSet::from([owner.clone()]);
        // Only for the first owner. For the others, more than their slices has changed.
        let mut summary = self.summaries.remove(owner);
        while let Some(owner) = owners.pop_first() {
            if self.deferred.remove(&owner) {
                owners.extend(self.take_outdated(&owner));
            }
            owners.extend(self.admit(&owner, &mut all));

            if let Some(edited) = summary
                .take()
                .and_then(|summary| self.edit(&owner, summary))
            {
                all.extend(edited);
                continue;
            }

            let (mut next, created_s) = match host_port::pod_of(&owner) {
                Some(pod) => {
                    let specs = |ports| {
                        host_port::specs_of(&pod, ports, &self.node.addresses, &mut all.problems)
                    };
                    (
                        self.host_ports.get(&pod).map(specs).unwrap_or_default(),
                        HOST_PORT_CREATED_S,
                    )
                }
                None => (
                    self.service_specs(&owner, &mut all),
                    self.services.get(&owner).map_or(0, |it| it.created_s),
                ),
            };

            // Claims come before the specs are stored, because they decide which frontends stay.
            let current = self
                .specs
                .get(&owner)
                .into_iter()
                .flatten()
                .map(|spec| &**spec);
            let node = &self.node.addresses;
            let claimant = (&owner, created_s);
            owners.extend(
                self.claims
                    .set(claimant, current, &mut next, node, &mut all.problems),
            );
            all.problems.extend(self.remove_taken(&owner, &mut next));
            all.changes.extend(self.replace_specs(&owner, next));

            // A deferred Service may still hold a cluster IP or a node port that this one has now.
            owners.extend(self.take_outdated(&owner));
            match self.summarize(&owner) {
                Some(summary) => self.summaries.insert(owner, summary),
                None => self.summaries.remove(&owner),
            };
        }
        all
    }

    /// Removes the frontends that other owners hold. The problem names the first.
    fn remove_taken(
        &self,
        owner: &ObjectName,
        specs: &mut BTreeMap<PortName, ServiceSpec>,
    ) -> Option<Problem> {
        let mut first = None;
        specs.retain(|_, spec| {
            let protocol = spec.protocol;
            let is_taken =
                |frontend: &mut Frontend| !self.claims.is_granted(owner, protocol, frontend);
            let taken = spec.frontends.extract_if(.., is_taken).min();
            first = first.or(taken.map(|frontend| (frontend, protocol)));
            !spec.frontends.is_empty()
        });

        let (mut frontend, protocol) = first?;
        // The message names the address, not the clients that it is for.
        frontend.scope = Scope::External;
        let cause = Cause::Taken(format!("{frontend}/{protocol}"));
        Some(match host_port::pod_of(owner) {
            Some(pod) => Problem::limit("Pod", &pod, "hostPort", cause),
            None => Problem::limit(
                "Service",
                owner,
                "spec.externalIPs or status.loadBalancer.ingress",
                cause,
            ),
        })
    }

    /// The specs that a Service asks for. Its health check and problems are added to `outcome`.
    fn service_specs(
        &mut self,
        service: &ObjectName,
        outcome: &mut Outcome,
    ) -> BTreeMap<PortName, ServiceSpec> {
        // A Service beyond a limit is computed as one without ports.
        let problem = self.size_problem(service);
        let none = Decoded::default();
        let decoded = self
            .services
            .get(service)
            .filter(|_| problem.is_none())
            .unwrap_or(&none);
        let slices = self.slices_of(service);
        let context = self.tier_context(service);
        outcome.problems.extend(self.backup_problem(service));

        let check = decoded.health_port.map(|port| {
            let local: BTreeSet<IpAddr> = decoded
                .ports
                .iter()
                .flat_map(|port| context.local_backends(port, slices))
                .collect();
            HealthCheck {
                port,
                local: local.len(),
            }
        });

        let specs = decoded
            .ports
            .iter()
            .flat_map(|port| specs_of(decoded, port, slices, context));
        let next: BTreeMap<PortName, ServiceSpec> =
            specs.map(|spec| (spec.name.clone(), spec)).collect();

        let current = match check {
            Some(check) => self.health.insert(service.clone(), check),
            None => self.health.remove(service),
        };
        outcome
            .health
            .extend((current != check).then(|| (service.clone(), check)));
        outcome.problems.extend(problem);
        next
    }

    /// Sets all specs of an owner, and returns the changes.
    fn replace_specs(
        &mut self,
        owner: &ObjectName,
        next: BTreeMap<PortName, ServiceSpec>,
    ) -> Vec<Change> {
        let previous = self.specs.remove(owner).unwrap_or_default();
        let gone = previous
            .iter()
            .filter(|spec| !next.contains_key(&spec.name));
        let mut changes: Vec<Change> = gone.map(|spec| Change::Remove(spec.name.clone())).collect();

        let mut specs = Vec::with_capacity(next.len());
        for (name, spec) in next {
            // An unchanged spec keeps its `Arc`, which the tables share.
            let same = previous
                .binary_search_by(|it| it.name.cmp(&name))
                .ok()
                .filter(|at| *previous[*at] == spec);
            let spec = same.map_or_else(|| Arc::new(spec), |at| Arc::clone(&previous[at]));
            changes.extend(same.is_none().then(|| Change::Set(Arc::clone(&spec))));
            specs.push(spec);
        }

        if !specs.is_empty() {
            self.specs.insert(owner.clone(), specs);
        }
        changes
    }
}

/// The lists of a port. It has two if the backends depend on the frontend or the client.
pub(super) fn lists_of(service: &Decoded, port: &Port) -> impl Iterator<Item = List> + use<> {
    let is_uniform = port.internal == Policy::Cluster
        && port.external == Policy::Cluster
        && port.options.prefer.is_none();
    let is_exposed = |frontend: Frontend| !frontend.address.is_internal();
    let is_split = !is_uniform && service.frontends(port).any(is_exposed);

    let inside = List {
        is_external: false,
        // With a local external policy, clients inside still reach any backend at those frontends.
        policy: if is_split && port.external == Policy::Local {
            Policy::Cluster
        } else {
            port.internal
        },
    };
    let outside = List {
        is_external: true,
        policy: port.external,
    };
    std::iter::once(inside).chain(is_split.then_some(outside))
}

/// Addresses of active backends on this node.
pub(super) fn local_backends(port: &Port, slices: &[Candidates]) -> impl Iterator<Item = IpAddr> {
    let best = backends_of(port, slices).into_iter();
    best.filter(|(backend, locality)| backend.state == BackendState::Active && locality.is_local())
        .map(|(one, _)| one.address)
}

/// Backends of a port, in its family. If several slices have a backend, its best state counts.
pub(super) fn backends_of(port: &Port, slices: &[Candidates]) -> Vec<(Backend, Locality)> {
    let mut best: Vec<_> = slices
        .iter()
        .flat_map(|slice| slice.backends(port))
        .collect();
    // Of equal addresses, `dedup` keeps the first: active before terminating, local cluster first.
    best.sort_by_key(|(backend, _)| {
        (
            backend.address,
            backend.port,
            backend.state,
            backend.cluster,
            backend.weight,
        )
    });
    best.dedup_by_key(|(backend, _)| (backend.address, backend.port));
    best
}

/// One spec for each list of a port. The internal policy applies to the cluster IP, and the
/// external one to the other frontends. There, clients inside the cluster reach any backend.
fn specs_of(
    service: &Decoded,
    port: &Port,
    slices: &[Candidates],
    context: TierContext<'_>,
) -> Vec<ServiceSpec> {
    let best = backends_of(port, slices);
    let spec = |list: List, mut frontends: Vec<Frontend>| {
        frontends.shrink_to_fit();
        let mut backends =
            Hints::of(best.iter().copied()).select(list.policy, best.iter().copied());
        backends.sort_unstable();
        backends.shrink_to_fit();
        let mut spec = ServiceSpec {
            name: PortName {
                external: list.is_external,
                ..port.name.clone()
            },
            protocol: port.protocol,
            frontends,
            // Backends exist, but the traffic policy allows none of them here.
            remote_only: backends.is_empty() && !best.is_empty(),
            tiers: None,
            backends,
            affinity_timeout_s: port.affinity_timeout_s,
            sources: service.sources(port).collect(),
            options: port.options,
        };
        context.add_tiers(&mut spec, port, list, &best);
        spec
    };
    let lists = Vec::from_iter(lists_of(service, port));
    let [inside, outside] = lists[..] else {
        return vec![spec(lists[0], service.frontends(port).collect())];
    };

    let is_inside = |frontend: &Frontend| match frontend.scope {
        _ if frontend.address.is_internal() => inside.policy == port.internal,
        Scope::Internal => inside.policy == Policy::Cluster,
        Scope::External => false,
    };
    // Each external frontend gets a twin for clients inside the cluster.
    let scopes = |frontend: Frontend| {
        let twin = Frontend {
            scope: Scope::Internal,
            ..frontend
        };
        std::iter::once(frontend).chain((!frontend.address.is_internal()).then_some(twin))
    };
    let frontends = service.frontends(port).flat_map(scopes);
    let (for_inside, for_outside) = frontends.partition(is_inside);
    vec![spec(inside, for_inside), spec(outside, for_outside)]
}
