//! The policies that decide on wakes, decoded once for all requests in a minute.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use skep_netmodel::reference::Cluster;
use skep_netstream::hash;
use skep_shares::{Ledger, WAKE_POLICIES};

use crate::observed::decode;
use crate::preview::is_enforced;
use crate::record::Encoded;

/// The NetworkPolicies of one namespace that a server evaluates for a wake, the smallest first.
/// Larger ones are left out, and still apply on the nodes.
#[doc(alias = "limit")]
const NAMESPACE_POLICY_BYTES_MAX: usize = 2 << 20;
const TTL: Duration = Duration::from_secs(60);

/// The policies for a connection, as they are sent to nodes.
pub(super) struct Policies {
    /// The namespaces of both ends.
    pub(super) namespaces: Vec<Namespace>,
    /// The NetworkPolicies of each.
    pub(super) namespaced: Vec<Vec<Encoded>>,
    pub(super) cluster: Vec<Encoded>,
}

/// A cache of decoded [`Policies`]. Clones share it.
#[derive(Clone)]
pub(super) struct Decoded(Arc<Mutex<State>>);

struct State {
    by_digest: HashMap<u64, Arc<Cluster>>,
    ledger: Ledger<String>,
}

impl Policies {
    pub(super) fn is_empty(&self) -> bool {
        self.cluster.is_empty() && self.namespaced.iter().all(Vec::is_empty)
    }

    fn truncate(&mut self) {
        for all in &mut self.namespaced {
            all.sort_unstable_by_key(|it| (it.bytes.len(), it.hash));
            let mut bytes = 0_usize;
            all.retain(|it| {
                bytes = bytes.saturating_add(it.bytes.len());
                bytes <= NAMESPACE_POLICY_BYTES_MAX
            });
        }
    }

    fn entries(&self) -> impl Iterator<Item = &Encoded> {
        self.namespaced.iter().flatten().chain(&self.cluster)
    }

    fn digest(&self) -> u64 {
        let namespaces = hash(serde_json::to_string(&self.namespaces).unwrap_or_default());
        let hashes = self.entries().map(|entry| entry.hash);
        hashes.fold(namespaces, u64::wrapping_add)
    }

    fn decode(self) -> Cluster {
        let policies = self.namespaced.iter().flatten().filter_map(decode);
        let cluster_policies = self.cluster.iter().filter_map(decode);
        Cluster {
            policies: policies.filter(is_enforced).collect(),
            cluster_policies: cluster_policies.filter(is_enforced).collect(),
            namespaces: self.namespaces,
            pods: Vec::new(),
        }
    }
}

impl Default for Decoded {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State {
            by_digest: HashMap::new(),
            ledger: Ledger::new(WAKE_POLICIES),
        })))
    }
}

impl Decoded {
    /// Decodes policies, unless they are cached. They are then cached if the payer has room.
    /// Blocks, and needs a Tokio runtime.
    pub(super) fn get(&self, payer: &str, mut policies: Policies) -> Arc<Cluster> {
        policies.truncate();
        let digest = policies.digest();
        if let Some(cached) = self.0.lock().by_digest.get(&digest) {
            return Arc::clone(cached);
        }

        let bytes = policies.entries().map(|it| it.bytes.len() as u64).sum();
        let cluster = Arc::new(policies.decode());
        let mut state = self.0.lock();
        if !state.by_digest.contains_key(&digest) && state.ledger.take(payer.to_owned(), bytes) {
            state.by_digest.insert(digest, Arc::clone(&cluster));
            tokio::spawn(self.clone().expire(digest, payer.to_owned(), bytes));
        }
        cluster
    }

    async fn expire(self, digest: u64, payer: String, bytes: u64) {
        tokio::time::sleep(TTL).await;
        let mut state = self.0.lock();
        state.by_digest.remove(&digest);
        state.ledger.release(&payer, bytes);
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use serde_json::json;
    use skep_netstream::Streamed as _;

    use super::*;

    /// Policies of 100 KB each.
    fn policies(count: usize) -> Policies {
        let policy = |number: usize| {
            let policy = json!({
                "metadata": {"namespace": "a", "name": number.to_string()},
                "spec": {"podSelector": {"matchLabels": {"a": "b".repeat(100_000)}}},
            });
            let policy: NetworkPolicy = skep_codec::from_value(policy).unwrap();
            Encoded::of(&policy.entry()).unwrap()
        };
        Policies {
            namespaces: Vec::new(),
            namespaced: vec![(0..count).map(policy).collect()],
            cluster: Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn policies_are_decoded_once_up_to_a_size_until_they_change_or_expire() {
        let decoded = Decoded::default();
        let first = decoded.get("a", policies(1));
        assert!(Arc::ptr_eq(&first, &decoded.get("b", policies(1))));
        assert_eq!(decoded.get("a", policies(21)).policies.len(), 20);

        tokio::time::sleep(TTL.saturating_mul(2)).await;
        assert_eq!(decoded.0.lock().ledger.used(), 0);
        assert!(!Arc::ptr_eq(&first, &decoded.get("a", policies(1))));
    }
}
