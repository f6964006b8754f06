//! The desired service tables of one node, updated by single changes.

mod edit;
mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use self::edit::Summary;
use self::tiers::{TierContext, Tiering};
use crate::candidates::{Candidates, SliceKey};
use crate::claims::{Claims, HOST_PORT_CREATED_S};
use crate::host_port::{self, HostPorts};
use crate::service::{Decoded, Port, decode_service, is_own};
use crate::slice::{Origin, Slice};
use crate::spec::{
    Backend, BackendState, Frontend, FrontendAddress, HealthCheck, Scope, ServiceSpec, table_size,
};
use crate::traffic::{Hints, Locality, NodeIdentity, Policy};
use crate::{Cause, Edit, ObjectName, PortName, Problem, Quota};

/// Table entries for the Services of one namespace on a node. A frontend or a source range counts
/// as 16, and a backend or four table slots as one. Beyond the limit, the largest
/// Services of the namespace are not served and get an Event.
#[doc(alias = "limit")]
const NAMESPACE_SERVICE_ENTRIES_MAX: u64 = 1 << 21;
/// Table entries for one Service, counted like those of a namespace. A node writes a Service in one
/// step, for which all others wait. A larger one is not served and gets an Event.
#[doc(alias = "limit")]
const SERVICE_ENTRIES_MAX: u64 = 300_000;
/// Table entries for the Services of all namespaces on a node. Beyond the limit, the largest
/// Services of the cluster are not served and get an Event.
#[doc(alias = "limit")]
const NODE_SERVICE_ENTRIES_MAX: u64 = 1 << 24;
/// How many backends take about as much memory as one frontend.
const FRONTEND_ENTRIES: usize = 16;
/// The same for a backend of a Service with tiers.
const TIERED_BACKEND_ENTRIES: usize = 2;
/// Slots of a Maglev table in one entry.
const MAGLEV_SLOTS: usize = 4;

/// Services and EndpointSlices, and the specs derived from them.
#[derive(Debug)]
pub struct Model {
    node: NodeIdentity,
    services: HashMap<ObjectName, Decoded>,
    /// By Service; sorted by key.
    slices: HashMap<ObjectName, Vec<Candidates>>,
    /// The Service of each slice. The label may change.
    slice_service: HashMap<Origin, ObjectName>,
    /// By owner; sorted by name, and never empty.
    specs: HashMap<ObjectName, Vec<Arc<ServiceSpec>>>,
    summaries: BTreeMap<ObjectName, Summary>,
    health: BTreeMap<ObjectName, HealthCheck>,
    /// Addresses of endpoints on this node, and the number of slices that have each.
    local: BTreeMap<IpAddr, usize>,
    /// By pod.
    host_ports: BTreeMap<ObjectName, HostPorts>,
    quota: Quota,
    /// Services beyond [`SERVICE_ENTRIES_MAX`], which take nothing of the quota.
    oversized: BTreeSet<ObjectName>,
    claims: Claims,
    tiering: Tiering,
    /// Services whose specs are out of date.
    deferred: BTreeSet<ObjectName>,
    /// The cluster IPs and node ports in the specs of deferred Services.
    outdated: HashMap<(FrontendAddress, u16), ObjectName>,
    is_deferring: bool,
}

/// A service port whose desired state changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The new spec.
    Set(Arc<ServiceSpec>),
    /// The port is removed.
    Remove(PortName),
}

/// The effects of a change.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Service ports that changed, sorted by name.
    pub changes: Vec<Change>,
    /// For some of the changes, the backends that differ.
    pub edits: Vec<Edit>,
    /// Services whose health check for load balancers changed; `None` if there is no check any
    /// more.
    pub health: Vec<(ObjectName, Option<HealthCheck>)>,
    /// Addresses of endpoints that were added to this node (`true`) or removed.
    pub local: Vec<(IpAddr, bool)>,
    /// Fields that are invalid or exceed a limit.
    pub problems: Vec<Problem>,
    /// Services that have become [deferred](Model::defer).
    pub deferred: Vec<ObjectName>,
    /// The table entries of the Services that were computed, as a measure of the work.
    pub entries: u64,
}

impl Model {
    /// An empty model for a node.
    pub fn new(node: NodeIdentity) -> Self {
        Self {
            node,
            services: HashMap::new(),
            slices: HashMap::new(),
            slice_service: HashMap::new(),
            specs: HashMap::new(),
            summaries: BTreeMap::new(),
            health: BTreeMap::new(),
            local: BTreeMap::new(),
            host_ports: BTreeMap::new(),
            quota: Quota::new(NAMESPACE_SERVICE_ENTRIES_MAX, NODE_SERVICE_ENTRIES_MAX),
            claims: Claims::default(),
            tiering: Tiering::default(),
            deferred: BTreeSet::new(),
            oversized: BTreeSet::new(),
            outdated: HashMap::new(),
            is_deferring: false,
        }
    }

    /// All service ports of the node, by name.
    pub fn specs(&self) -> impl Iterator<Item = &Arc<ServiceSpec>> {
        let mut owners = Vec::from_iter(&self.specs);
        owners.sort_unstable_by_key(|(owner, _)| *owner);
        owners.into_iter().flat_map(|(_, specs)| specs)
    }

    /// The addresses of endpoints on this node.
    pub fn local(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.local.keys().copied()
    }

    /// Adds or updates a Service.
    pub fn upsert_service(&mut self, service: &Service) -> Outcome {
        let mut problems = Vec::new();
        let Some(name) = object_name("Service", &service.metadata, &mut problems) else {
            return Outcome {
                problems,
                ..Outcome::default()
            };
        };
        let decoded = match is_own(service, &self.node.dns_addresses) {
            true => Decoded::default(),
            false => decode_service(service, &name, &mut problems),
        };
        self.services.insert(name.clone(), decoded);
        let mut outcome = self.link_tiers(&name, Some(service));
        outcome.extend(self.refresh(&name));
        outcome.problems.extend(problems);
        outcome
    }

    /// Removes a Service.
    pub fn remove_service(&mut self, namespace: &str, name: &str) -> Outcome {
        let name = ObjectName::new(namespace, name);
        self.services.remove(&name);
        let mut outcome = self.link_tiers(&name, None);
        outcome.extend(self.refresh(&name));
        outcome
    }

    /// Adds or updates an EndpointSlice.
    pub fn upsert_slice(&mut self, slice: &Slice) -> Outcome {
        let mut problems = Vec::new();
        if object_name("EndpointSlice", &slice.metadata, &mut problems).is_none() {
            return Outcome {
                problems,
                ..Outcome::default()
            };
        }
        problems.extend(slice.problems());
        let origin = slice.origin();
        let decoded = Candidates::new(SliceKey::of(&origin), slice, &self.node);
        let service = slice.service_name().filter(|_| !slice.skips_proxy);
        let mut outcome = Outcome {
            problems,
            ..Outcome::default()
        };
        // Added before the old slice is removed, so that addresses in both do not change.
        if service.is_some() {
            self.add_local(&decoded, &mut outcome.local);
        }
        let former = self.unlink_slice(&origin, &mut outcome.local);
        let mut touched: BTreeSet<ObjectName> = former.into_iter().collect();
        if let Some(service) = service {
            self.remember_slice(&service, &decoded.key, None);
            let slices = self.slices.entry(service.clone()).or_default();
            let at = slices.partition_point(|it| it.key < decoded.key);
            // Most Services have one slice, and there are many Services.
            slices.reserve_exact(1);
            slices.insert(at, decoded);
            self.slice_service.insert(origin, service.clone());
            touched.insert(service);
        }
        touched
            .iter()
            .for_each(|service| outcome.extend(self.refresh_slices(service)));
        touched
            .iter()
            .for_each(|service| outcome.extend(self.refresh_backed(service)));
        outcome
    }

    /// Removes an EndpointSlice.
    pub fn remove_slice(&mut self, origin: &Origin) -> Outcome {
        let mut outcome = Outcome::default();
        if let Some(service) = self.unlink_slice(origin, &mut outcome.local) {
            outcome.extend(self.refresh_slices(&service));
            outcome.extend(self.refresh_backed(&service));
        }
        outcome
    }

    /// Removes all Services that are not listed, after a relist.
    pub fn retain_services(&mut self, listed: &[ObjectName]) -> Outcome {
        let mut all = Outcome::default();
        for name in missing(self.services.keys(), listed) {
            all.extend(self.remove_service(&name.namespace, &name.name));
        }
        all
    }

    /// Removes all EndpointSlices that are not listed, after a relist.
    pub fn retain_slices(&mut self, listed: &[Origin]) -> Outcome {
        let mut all = Outcome::default();
        for origin in missing(self.slice_service.keys(), listed) {
            all.extend(self.remove_slice(&origin));
        }
        all
    }

    /// Sets the pods of this node that have host ports. They are shown as
    /// `NAMESPACE/pod/NAME:PORT-PROTOCOL`.
    pub fn replace_host_ports(&mut self, pods: &BTreeMap<ObjectName, HostPorts>) -> Outcome {
        let mut all = Outcome::default();
        let gone: Vec<ObjectName> = self
            .host_ports
            .keys()
            .filter(|pod| !pods.contains_key(*pod))
            .cloned()
            .collect();
        for pod in gone {
            self.host_ports.remove(&pod);
            all.extend(self.refresh_specs(&host_port::owner(&pod)));
        }
        for (pod, ports) in pods {
            if self.host_ports.get(pod) == Some(ports) {
                continue;
            }
            self.host_ports.insert(pod.clone(), ports.clone());
            all.extend(self.refresh_specs(&host_port::owner(pod)));
        }
        all
    }

    /// Sets the node's addresses, which serve host ports.
    pub fn replace_node_addresses(&mut self, addresses: Vec<IpAddr>) -> Outcome {
        if self.node.addresses == addresses {
            return Outcome::default();
        }
        self.node.addresses = addresses;
        let pods = std::mem::take(&mut self.host_ports);
        let mut all = self.replace_host_ports(&pods);
        for service in self.claims.node_dependent_owners() {
            all.extend(self.refresh(&service));
        }
        all
    }

    /// Sets the node's zone, which a cloud or an administrator may give it at any time.
    pub fn replace_zone(&mut self, zone: Option<String>) -> Outcome {
        let mut all = Outcome::default();
        if self.node.zone == zone {
            return all;
        }
        self.node.zone = zone;
        let mut hinted = BTreeSet::new();
        for (service, slices) in &mut self.slices {
            for slice in slices {
                hinted.extend(
                    slice
                        .set_zone(self.node.zone.as_ref())
                        .then(|| service.clone()),
                );
            }
        }
        hinted
            .iter()
            .for_each(|service| all.extend(self.refresh(service)));
        all
    }

    /// Defers changes of Services and slices. A Service's specs are computed on its next change
    /// that is not deferred, or by [`Model::flush`] or [`Model::flush_service`]. Many changes of a
    /// large Service thus cost as much as one.
    pub fn defer(&mut self, is_deferring: bool) {
        self.is_deferring = is_deferring;
    }

    /// Ends deferring, and computes the specs that are out of date.
    pub fn flush(&mut self) -> Outcome {
        self.is_deferring = false;
        let mut all = Outcome::default();
        while let Some(service) = self.deferred.first().cloned() {
            all.extend(self.flush_service(&service));
        }
        all
    }

    /// Computes the specs of a Service, if they are out of date.
    pub fn flush_service(&mut self, service: &ObjectName) -> Outcome {
        if self.is_deferred(service) {
            self.refresh_specs(service)
        } else {
            Outcome::default()
        }
    }

    /// Whether the specs of a Service are out of date.
    pub fn is_deferred(&self, service: &ObjectName) -> bool {
        self.deferred.contains(service)
    }

    fn unlink_slice(
        &mut self,
        origin: &Origin,
        local: &mut Vec<(IpAddr, bool)>,
    ) -> Option<ObjectName> {
        let service = self.slice_service.remove(origin)?;
        let key = SliceKey::of(origin);
        if let Some(slices) = self.slices.get_mut(&service) {
            let former = slices
                .binary_search_by(|it| it.key.cmp(&key))
                .map(|at| slices.remove(at));
            if slices.is_empty() {
                self.slices.remove(&service);
            }
            if let Ok(former) = former {
                self.remove_local(&former, local);
                self.remember_slice(&service, &key, Some(former));
            }
        }
        Some(service)
    }

    fn add_local(&mut self, slice: &Candidates, changes: &mut Vec<(IpAddr, bool)>) {
        for address in slice.local() {
            let slices = self.local.entry(address).or_default();
            *slices += 1;
            if *slices == 1 {
                changes.push((address, true));
            }
        }
    }

    fn remove_local(&mut self, slice: &Candidates, changes: &mut Vec<(IpAddr, bool)>) {
        for address in slice.local() {
            let left = self.local.get(&address).map_or(0, |slices| slices - 1);
            if left > 0 {
                self.local.insert(address, left);
            } else {
                self.local.remove(&address);
                changes.push((address, false));
            }
        }
    }

    /// Follows any change of a Service.
    fn refresh(&mut self, service: &ObjectName) -> Outcome {
        self.summaries.remove(service);
        self.invalidate(service)
    }

    /// Follows a change of a Service's slices alone.
    fn refresh_slices(&mut self, service: &ObjectName) -> Outcome {
        let is_known = self.services.contains_key(service) || self.is_deferred(service);
        if is_known {
            self.invalidate(service)
        } else {
            Outcome::default()
        }
    }

    /// Computes the specs of a Service, or marks them as out of date if that is deferred.
    fn invalidate(&mut self, service: &ObjectName) -> Outcome {
        if !self.is_deferring {
            return self.refresh_specs(service);
        }
        let is_new = self.deferred.insert(service.clone());
        if is_new {
            let current: Vec<_> = self
                .allocated(service)
                .map(|key| (key, service.clone()))
                .collect();
            self.outdated.extend(current);
        }
        Outcome {
            deferred: Vec::from_iter(is_new.then(|| service.clone())),
            ..Outcome::default()
        }
    }

    /// The cluster IPs, with port 0, and the node ports that a Service is served at.
    fn allocated<'a>(
        &'a self,
        service: &'a ObjectName,
    ) -> impl Iterator<Item = (FrontendAddress, u16)> {
        let frontends = self
            .specs
            .get(service)
            .into_iter()
            .flatten()
            .flat_map(|spec| &spec.frontends);
        let keys = frontends.filter_map(|frontend| match frontend.address {
            FrontendAddress::Ip(_) => Some((frontend.address, 0)),
            FrontendAddress::Node => Some((frontend.address, frontend.port)),
            _ => None,
        });
        keys.chain(
            self.health
                .get(service)
                .map(|check| (FrontendAddress::Node, check.port)),
        )
    }

    /// Takes the deferred Services that hold one of a Service's cluster IPs or node ports.
    fn take_outdated(&mut self, service: &ObjectName) -> Vec<ObjectName> {
        let keys = if self.outdated.is_empty() {
            Vec::new()
        } else {
            self.allocated(service).collect()
        };
        keys.iter()
            .filter_map(|key| self.outdated.remove(key))
            .filter(|other| other != service)
            .collect()
    }

    /// Counts a Service's entries. Returns the others that its change admits or displaces.
    fn admit(&mut self, service: &ObjectName, outcome: &mut Outcome) -> Vec<ObjectName> {
        let slices = self
            .slices
            .get(service)
            .map(Vec::as_slice)
            .unwrap_or_default();
        let slices = slices.iter().chain(self.tier_context(service).backup);
        let size = self
            .services
            .get(service)
            .map_or(0, |decoded| entries(decoded, slices));
        outcome.entries += size.max(self.quota.size(service));
        let fits = size <= SERVICE_ENTRIES_MAX;
        let _changed = if fits {
            self.oversized.remove(service)
        } else {
            self.oversized.insert(service.clone())
        };
        self.quota
            .set(service, if fits { size } else { 0 })
            .into_iter()
            .map(Arc::unwrap_or_clone)
            .collect()
    }

    /// Computes the specs of a Service or a pod, and of those that gain or lose room or an address
    /// by it. No two specs have the same frontend afterwards, even if Services are deferred.
    fn refresh_specs(&mut self, owner: &ObjectName) -> Outcome {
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
        specs.retain(
            |_,
             ServiceSpec {
                 frontends,
                 protocol,
                 ..
             }| {
                let taken = frontends.extract_if(.., |frontend| {
                    !self.claims.is_granted(owner, *protocol, frontend)
                });
                first = first.or(taken.min().map(|frontend| {
                    (
                        Frontend {
                            scope: Scope::External,
                            ..frontend
                        },
                        *protocol,
                    )
                }));
                !frontends.is_empty()
            },
        );
        let cause =
            first.map(|(frontend, protocol)| Cause::Taken(format!("{frontend}/{protocol}")))?;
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
        let oversized = || {
            format!(
                "more than the limit of {SERVICE_ENTRIES_MAX} entries for one Service are needed"
            )
        };
        let refusal = self
            .quota
            .refusal(service)
            .map(|refusal| refusal.to_string());
        let problem = self
            .oversized
            .contains(service)
            .then(oversized)
            .or(refusal)
            .map(|refusal| {
                let cause = Cause::Limit(format!(
                    "for its frontends and backends, {refusal}; the Service is not served"
                ));
                Problem::limit("Service", service, "spec.ports", cause)
            });
        let none = Decoded::default();
        let decoded = self
            .services
            .get(service)
            .filter(|_| problem.is_none())
            .unwrap_or(&none);
        let slices = self
            .slices
            .get(service)
            .map(Vec::as_slice)
            .unwrap_or_default();
        let around = self.tier_context(service);
        outcome.problems.extend(self.backup_problem(service));
        let check = decoded.health_port.map(|port| {
            let local: BTreeSet<IpAddr> = decoded
                .ports
                .iter()
                .flat_map(|port| around.local_backends(port, slices))
                .collect();
            HealthCheck {
                port,
                local: local.len(),
            }
        });
        let specs = decoded
            .ports
            .iter()
            .flat_map(|port| specs_of(decoded, port, slices, around));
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

impl Outcome {
    /// Adds the effects of another change.
    pub fn extend(&mut self, other: Self) {
        self.changes.extend(other.changes);
        self.edits.extend(other.edits);
        self.health.extend(other.health);
        self.local.extend(other.local);
        self.problems.extend(other.problems);
        self.deferred.extend(other.deferred);
        self.entries += other.entries;
    }
}

impl Change {
    /// Name of the service port.
    pub fn name(&self) -> &PortName {
        match self {
            Self::Set(spec) => &spec.name,
            Self::Remove(name) => name,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remove(name) => write!(f, "remove {name}"),
            Self::Set(spec) => {
                write!(f, "set {} {} at", spec.name, spec.protocol)?;
                spec.frontends
                    .iter()
                    .try_for_each(|frontend| write!(f, " {frontend}"))?;
                f.write_str(" to")?;
                spec.backends
                    .iter()
                    .try_for_each(|backend| write!(f, " [{backend}]"))
            }
        }
    }
}

/// The entries of a Service. Counting stops soon after its limit.
fn entries<'a>(service: &Decoded, slices: impl Iterator<Item = &'a Candidates> + Clone) -> u64 {
    let mut total = 0;
    let has_weights = slices.clone().any(|slice| slice.has_weights());
    for port in &service.ports {
        // A slice without backends costs time for each port too.
        let backends = slices
            .clone()
            .map(|slice| slice.backends_len(port))
            .sum::<usize>();
        let backends = backends.max(slices.clone().count());
        let has_table =
            has_weights || port.options.algorithm.is_hashed() || port.options.slow_start_s > 0;
        let has_table = has_table || port.options.prefer.is_some();
        let slots = if has_table {
            table_size(port.options.algorithm, backends.min(u16::MAX.into())) as usize
        } else {
            0
        };
        let keys = service.frontends(port).count() * port.options.keys_per_frontend();
        let frontends = keys + service.sources(port).count();
        let backends = backends
            * if port.options.has_tiers() {
                TIERED_BACKEND_ENTRIES
            } else {
                1
            };
        let specs = if is_split(service, port) { 2 } else { 1 };
        // The second table is only for this node's backends, and usually small.
        total += (specs * (frontends * FRONTEND_ENTRIES + backends) + slots.div_ceil(MAGLEV_SLOTS))
            as u64;
        if total > SERVICE_ENTRIES_MAX {
            break;
        }
    }
    total
}

/// Whether the backends depend on the frontend or the client.
fn is_split(service: &Decoded, port: &Port) -> bool {
    [port.internal, port.external].contains(&Policy::Local)
        && service
            .frontends(port)
            .any(|frontend| !frontend.address.is_internal())
}

/// Addresses of active backends on this node.
fn local_backends(port: &Port, slices: &[Candidates]) -> impl Iterator<Item = IpAddr> {
    let best = backends_of(port, slices).into_iter();
    best.filter(|(backend, place)| backend.state == BackendState::Active && place.is_local())
        .map(|(one, _)| one.address)
}

/// Backends of a port, in its family. If several slices have a backend, its best state counts.
fn backends_of(port: &Port, slices: &[Candidates]) -> Vec<(Backend, Locality)> {
    let mut best: Vec<_> = slices
        .iter()
        .flat_map(|slice| slice.backends(port))
        .collect();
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

/// One spec for each traffic policy in use. The internal policy applies to the cluster IP, and the
/// external one to the other frontends. There, clients inside the cluster reach any backend.
fn specs_of(
    service: &Decoded,
    port: &Port,
    slices: &[Candidates],
    around: TierContext<'_>,
) -> Vec<ServiceSpec> {
    let best = backends_of(port, slices);
    let spec = |external: bool, policy: Policy, mut frontends: Vec<Frontend>| {
        frontends.shrink_to_fit();
        let mut backends = Hints::of(best.iter().copied()).select(policy, best.iter().copied());
        backends.sort_unstable();
        backends.shrink_to_fit();
        let mut spec = ServiceSpec {
            name: PortName {
                external,
                ..port.name.clone()
            },
            protocol: port.protocol,
            frontends,
            remote_only: backends.is_empty() && !best.is_empty(),
            tiers: None,
            backends,
            affinity_timeout_s: port.affinity_timeout_s,
            sources: service.sources(port).collect(),
            options: port.options,
        };
        around.add_tiers(&mut spec, port, policy, &best);
        spec
    };
    if !is_split(service, port) {
        return vec![spec(
            false,
            port.internal,
            service.frontends(port).collect(),
        )];
    }
    let policy_of = |frontend: &Frontend| match frontend.scope {
        _ if frontend.address.is_internal() => port.internal,
        Scope::External => port.external,
        Scope::Internal => Policy::Cluster,
    };
    let scopes = |frontend: Frontend| {
        let inside = Frontend {
            scope: Scope::Internal,
            ..frontend
        };
        std::iter::once(frontend).chain((!frontend.address.is_internal()).then_some(inside))
    };
    let with_policy = |policy| {
        let frontends = service
            .frontends(port)
            .flat_map(scopes)
            .filter(|frontend| policy_of(frontend) == policy);
        spec(policy == port.external, policy, frontends.collect())
    };
    [Policy::Cluster, Policy::Local].map(with_policy).into()
}

/// Names in `current` that are not listed.
fn missing<'a, T: Clone + Ord + std::hash::Hash + 'a>(
    current: impl Iterator<Item = &'a T>,
    listed: &[T],
) -> BTreeSet<T> {
    let listed: HashSet<&T> = listed.iter().collect();
    current
        .filter(|name| !listed.contains(name))
        .cloned()
        .collect()
}

fn object_name(
    kind: &'static str,
    meta: &ObjectMeta,
    problems: &mut Vec<Problem>,
) -> Option<ObjectName> {
    let name = ObjectName::new(
        meta.namespace.clone().unwrap_or_default(),
        meta.name.clone().unwrap_or_default(),
    );
    let field = if name.namespace.is_empty() {
        "metadata.namespace"
    } else if name.name.is_empty() {
        "metadata.name"
    } else {
        return Some(name);
    };
    problems.push(Problem::new(kind, &name, field.to_owned(), ""));
    None
}

#[cfg(test)]
mod tests;
