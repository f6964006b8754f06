//! The tiers of a Service that uses linked clusters (ADR 425).

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_balancing::{Clusters, LOCAL_CLUSTER};

use crate::adjust::Overlay;
use crate::census::Areas;
use crate::slice::ClusterId;
use crate::tiers::{BackendTier, Linking, Member, Rank, Tiers};
use crate::traffic::{Hints, Locality, Policy};
use crate::{Backend, Protocol, ServiceSpec};

/// Adds tiers to a spec. `own` has the backends of the Service's slices, and `imported` those of
/// its derived Service.
pub(super) fn add_tiers(
    spec: &mut ServiceSpec,
    clusters: &Clusters,
    policy: Policy,
    own: &[(Backend, Locality)],
    imported: &[(Backend, Locality)],
) {
    let is_local = |(backend, _): &&(Backend, Locality)| backend.cluster == ClusterId::LOCAL;
    // The import has copies of this cluster's endpoints too, which may lag behind.
    let all = own.iter().chain(imported.iter().filter(|it| !is_local(it)));
    let hints = Hints::of(own.iter().filter(is_local).copied());
    let shares = shares(clusters);

    let member = |one @ (backend, locality): &(Backend, Locality)| {
        let has_share = match clusters {
            Clusters::Backup => is_local(&one),
            Clusters::All => true,
            Clusters::Weighted(_) => shares.contains_key(&backend.cluster),
        };
        let (rank, tier) = match (has_share, is_local(&one)) {
            (false, _) => (Rank::Backup, BackendTier::Backup),
            (true, false) => (Rank::Selected, BackendTier::Linked),
            (true, true) if hints.selects(policy, one) => (Rank::Selected, BackendTier::Cluster),
            (true, true) => (Rank::HintedAway, BackendTier::Cluster),
        };
        Member {
            backend: Backend {
                tier: Some(tier),
                ..*backend
            },
            rank,
            node: locality.id,
            areas: Areas::default(),
        }
    };
    let has_any = all.clone().next().is_some();
    let allowed = all.filter(|(_, locality)| policy == Policy::Cluster || locality.is_local());
    let members = allowed.map(member).collect();

    let linking = Linking {
        shares,
        lists_only_used: spec.protocol == Protocol::Udp,
    };
    let tiers = Tiers::linked(members, linking);
    spec.backends = tiers.backends(&Overlay::default());
    spec.remote_only = spec.backends.is_empty() && has_any;
    spec.tiers = Some(Arc::new(tiers));
}

fn shares(clusters: &Clusters) -> BTreeMap<ClusterId, u16> {
    let Clusters::Weighted(weights) = clusters else {
        return BTreeMap::new();
    };
    let id = |name: &str| match name {
        LOCAL_CLUSTER => ClusterId::LOCAL,
        linked => ClusterId::of(linked),
    };
    weights
        .iter()
        .map(|(name, weight)| (id(name), *weight))
        .collect()
}

#[cfg(test)]
mod tests;
