//! Creates, publishes and rotates the node's WireGuard keys, and writes its peers (ADR 324).

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Map, Value, json};
use skep_cni::{WireGuard, WireGuardStatus};
use skep_netmodel::{
    Keys, NodeSpec, Nodes, PublicKey, RoutingMode, WIREGUARD_KEYS, WIREGUARD_ROTATE, plan_routing,
    plan_wireguard,
};

use crate::options::Options;

/// A key is replaced at this age, in seconds. WireGuard renews its session keys every two minutes.
const KEY_AGE_MAX_S: i64 = 30 * 24 * 3_600;
/// The old key stays this long after all nodes have shaken hands with the new one, so that they
/// notice that too.
const SETTLE: Duration = Duration::from_secs(15);
/// How long a node keeps its old WireGuard key while another node has not accepted the new one.
/// A node whose daemon is still down then loses its traffic with this one.
#[doc(alias = "limit")]
const KEY_OVERLAP_MAX: Duration = Duration::from_secs(600);
const PATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's side of encryption, for one run of the routing loop.
pub(crate) struct Encryptor {
    api: Api<Node>,
    /// `None` without encryption.
    wireguard: Option<Arc<WireGuard>>,
    /// The keys in the kernel.
    keys: Keys,
    /// The times of keys that the Node does not show yet.
    created: HashMap<String, i64>,
    /// Set during a rotation.
    overlap: Option<Overlap>,
    is_pending: bool,
}

/// The time in which the Node shows both the old and the new key.
#[derive(Clone, Copy)]
struct Overlap {
    began: Instant,
    /// Since when all nodes have accepted the new key.
    settled: Option<Instant>,
}

impl Encryptor {
    pub(crate) fn new(client: kube::Client, wireguard: Option<Arc<WireGuard>>) -> Self {
        Self {
            api: Api::all(client),
            wireguard,
            keys: Keys::default(),
            created: HashMap::new(),
            overlap: None,
            is_pending: false,
        }
    }

    /// Whether a handshake or the end of a rotation is awaited, which no event announces.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending || self.overlap.is_some()
    }

    /// Writes keys and peers. Returns the tunnel endpoints that are reached through WireGuard.
    ///
    /// # Errors
    /// A netlink request fails.
    pub(crate) async fn write(
        &mut self,
        options: &Options,
        nodes: &Nodes,
    ) -> Result<BTreeSet<IpAddr>> {
        let Some(wireguard) = self.wireguard.clone() else {
            return Ok(BTreeSet::new());
        };
        let own = nodes.get(&options.name);
        let is_required = options.requires_encryption();

        let mut status = wireguard
            .status()
            .await
            .context("read the WireGuard devices")?;
        self.observe_keys(&status, own);
        if let Some((slot, has_key)) = self.plan_key(own) {
            wireguard
                .set_key(slot, has_key)
                .await
                .context("set the WireGuard key")?;
            tracing::info!(
                slot,
                "{} WireGuard key",
                if has_key {
                    "created a"
                } else {
                    "retired the old"
                }
            );
            status = wireguard
                .status()
                .await
                .context("read the WireGuard devices")?;
            self.observe_keys(&status, own);
        }

        let remotes = plan_routing(nodes.specs(), &options.name, RoutingMode::Vxlan, &[]).remotes;
        let has_handshake = |device: usize, key: &str| {
            status.peers[device]
                .get(key)
                .is_some_and(|it| it.handshake.is_some())
        };
        // In permissive mode, a node that was once reached through WireGuard does not fall back to
        // clear text.
        let is_committed = |end| is_required || status.routes.contains_key(&end);
        let spec = plan_wireguard(
            &self.keys,
            nodes.specs(),
            &remotes,
            has_handshake,
            is_committed,
        );

        for (node, error) in wireguard
            .apply(&spec, &status)
            .await
            .context("write WireGuard peers")?
        {
            tracing::warn!(%node, %error, "failed to route a node through WireGuard");
        }
        for &address in &options.node_ips {
            let ensured = wireguard
                .ensure_rule(address, options.settings.tunnel_port, is_required)
                .await;
            ensured.context("route the tunnel through WireGuard")?;
        }

        self.is_pending = spec.is_pending();
        self.update_overlap(own);
        Ok(spec.routes.into_keys().collect())
    }

    fn update_overlap(&mut self, own: Option<&NodeSpec>) {
        // While the API server is down, no other node learns the new key, so that time does not
        // count.
        let is_published = own.is_some_and(|own| own.keys == self.keys);
        if !is_published || self.keys.contains(&None) {
            self.overlap = None;
            return;
        }

        let now = Instant::now();
        let overlap = self.overlap.get_or_insert(Overlap {
            began: now,
            settled: None,
        });
        overlap.settled = (!self.is_pending).then(|| overlap.settled.unwrap_or(now));
    }

    /// Writes the public keys to the Node, unless it has them. Call it after [`Self::write`], so
    /// that the node answers the handshakes of those who see them.
    ///
    /// # Errors
    /// The API server fails.
    pub(crate) async fn publish(&self, own: Option<&NodeSpec>) -> Result<()> {
        let Some(own) = own.filter(|own| own.keys != self.keys) else {
            return Ok(());
        };
        let text = |key: &Option<PublicKey>| Value::from(key.as_ref().map(ToString::to_string));
        let mut annotations: Map<String, Value> = WIREGUARD_KEYS
            .map(str::to_owned)
            .into_iter()
            .zip(self.keys.iter().map(text))
            .collect();
        // Publishing a new key answers the request for a rotation.
        if self
            .keys
            .iter()
            .any(|key| key.is_some() && !own.keys.contains(key))
        {
            annotations.insert(WIREGUARD_ROTATE.to_owned(), Value::Null);
        }

        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
        let params = PatchParams::default();
        tokio::time::timeout(
            PATCH_TIMEOUT,
            self.api.patch_metadata(&own.name, &params, &patch),
        )
        .await??;
        Ok(())
    }

    /// Reads the keys from the kernel, and their creation times from the Node. A key that the Node
    /// does not show is the newest.
    fn observe_keys(&mut self, status: &WireGuardStatus, own: Option<&NodeSpec>) {
        let published = own.iter().flat_map(|own| own.keys.iter().flatten());
        self.created
            .extend(published.map(|it| (it.key.clone(), it.created_s)));
        self.created
            .retain(|key, _| status.keys.iter().flatten().any(|it| it == key));

        // A new key must look newer than the others, even if the clock was set back.
        let after_all = self
            .created
            .values()
            .max()
            .map_or(0, |latest| latest.saturating_add(1));
        let now = skep_wallclock::now().as_second().max(after_all);
        self.keys = status.keys.clone().map(|key| {
            let key = key?;
            Some(PublicKey {
                created_s: *self.created.entry(key.clone()).or_insert(now),
                key,
            })
        });
    }

    /// The slot to change, and whether it gets a key or loses it.
    fn plan_key(&self, own: Option<&NodeSpec>) -> Option<(usize, bool)> {
        match &self.keys {
            [None, None] => Some((0, true)),
            // A rotation is under way. It ends by erasing the older key.
            [Some(first), Some(second)] => {
                let Overlap { began, settled } = self.overlap?;
                let is_over = settled.is_some_and(|at| at.elapsed() >= SETTLE)
                    || began.elapsed() >= KEY_OVERLAP_MAX;
                is_over.then_some((usize::from(second.created_s <= first.created_s), false))
            }
            [Some(key), None] | [None, Some(key)] => {
                let is_old = skep_wallclock::now()
                    .as_second()
                    .saturating_sub(key.created_s)
                    >= KEY_AGE_MAX_S;
                // Other nodes must first drop the key that the free slot had.
                let is_due =
                    own.is_some_and(|own| own.keys == self.keys && (own.must_rotate || is_old));
                is_due.then_some((usize::from(self.keys[0].is_some()), true))
            }
        }
    }
}
