//! Counts the table entries of Services, and admits those that fit.

use std::sync::Arc;

use super::specs::lists_of;
use super::{Model, Outcome};
use crate::candidates::Candidates;
use crate::service::Decoded;
use crate::spec::table_size;
use crate::traffic::Policy;
use crate::{Cause, ObjectName, Problem};

/// Table entries for the Services of one namespace on a node. A frontend or a source range counts
/// as 16, and a backend or four table slots as one. Beyond the limit, the largest
/// Services of the namespace are not served and get an Event.
#[doc(alias = "limit")]
pub(super) const NAMESPACE_SERVICE_ENTRIES_MAX: u64 = 1 << 21;
/// Table entries for one Service, counted like those of a namespace. A node computes a Service in
/// one step, for which all others wait. A larger one is not served and gets an Event.
#[doc(alias = "limit")]
pub(super) const SERVICE_ENTRIES_MAX: u64 = 300_000;
/// Table entries for the Services of all namespaces on a node. Beyond the limit, the largest
/// Services of the cluster are not served and get an Event.
#[doc(alias = "limit")]
pub(super) const NODE_SERVICE_ENTRIES_MAX: u64 = 1 << 24;
/// How many backends take about as much memory as one frontend.
pub(super) const FRONTEND_ENTRIES: usize = 16;
/// The same for a backend of a Service with tiers.
const TIERED_BACKEND_ENTRIES: usize = 2;
/// Slots of a Maglev table in one entry.
pub(super) const MAGLEV_SLOTS: usize = 4;

impl Model {
    /// Counts a Service's entries. Returns the others that its change admits or displaces.
    pub(super) fn admit(&mut self, service: &ObjectName, outcome: &mut Outcome) -> Vec<ObjectName> {
        let slices = self
            .slices_of(service)
            .iter()
            .chain(self.tier_context(service).backup);
        let size = self
            .services
            .get(service)
            .map_or(0, |decoded| entries(decoded, slices));
        // Removing entries takes time too.
        outcome.entries += size.max(self.quota.size(service));

        let fits = size <= SERVICE_ENTRIES_MAX;
        if fits {
            self.oversized.remove(service);
        } else {
            self.oversized.insert(service.clone());
        }
        self.quota
            .set(service, if fits { size } else { 0 })
            .into_iter()
            .map(Arc::unwrap_or_clone)
            .collect()
    }

    /// Why a Service is not served. `None` if it is within all limits.
    pub(super) fn size_problem(&self, service: &ObjectName) -> Option<Problem> {
        let refusal = if self.oversized.contains(service) {
            format!(
                "more than the limit of {SERVICE_ENTRIES_MAX} entries for one Service are needed"
            )
        } else {
            self.quota.refusal(service)?.to_string()
        };
        let text = format!("for its frontends and backends, {refusal}; the Service is not served");
        Some(Problem::limit(
            "Service",
            service,
            "spec.ports",
            Cause::Limit(text),
        ))
    }
}

/// The entries of a Service. Counting stops soon after its limit.
pub(super) fn entries<'a>(
    service: &Decoded,
    slices: impl Iterator<Item = &'a Candidates> + Clone,
) -> u64 {
    let mut total = 0;
    let has_weights = slices.clone().any(|slice| slice.has_weights());
    for port in &service.ports {
        // A slice without backends costs time for each port too.
        let backends = slices
            .clone()
            .map(|slice| slice.backends_len(port))
            .sum::<usize>();
        let backends = backends.max(slices.clone().count());

        // Slow start and preferences give unequal weights, which need a table.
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
        let backend_entries = if port.options.has_tiers() {
            TIERED_BACKEND_ENTRIES
        } else {
            1
        };
        let backends = backends * backend_entries;

        let specs = lists_of(service, port).count();
        // A second table that is only for this node's backends is usually small.
        let whole = lists_of(service, port).filter(|list| list.policy == Policy::Cluster);
        let tables = whole.count().max(1) * slots.div_ceil(MAGLEV_SLOTS);
        total += (specs * (frontends * FRONTEND_ENTRIES + backends) + tables) as u64;
        if total > SERVICE_ENTRIES_MAX {
            break;
        }
    }
    total
}
