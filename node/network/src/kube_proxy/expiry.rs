//! Withdraws the claims of daemons that have stopped renewing them, so that kube-proxy returns to
//! their nodes (ADR 397).
//!
//! Ages are measured by this process's clock, and only while the API server answers. Several
//! replicas may run at once, because each write is conditional on the Node that it has read.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skep_informer::{EventType, Recorder};
use skep_netmodel::PROXY_CONDITION;
use skep_netmodel::election::{HEARTBEAT_PREFIX, NAMESPACE};
use tokio_util::sync::CancellationToken;

use super::status::{COMPONENT, ProxyState};
use crate::own_node::{self, SERVING_LABEL};

const INTERVAL: Duration = Duration::from_secs(4);
/// A list that takes longer counts as an outage of the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that a daemon gets after its kubelet is heard again. Both may have been cut off.
const RETURN_GRACE: Duration = Duration::from_secs(20);
/// How often the timeout doubles for a node whose daemon restores its label but renews no Lease.
const DOUBLINGS_MAX: u32 = 6;

/// A node that has the label, or a Lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Claim {
    /// The resource version of its Lease.
    version: Option<String>,
    has_label: bool,
}

/// What is known of a claim since it last changed.
struct Record {
    claim: Claim,
    since: Instant,
    /// When the node's kubelet was last found to be unreachable.
    unreachable: Option<Instant>,
    /// Whether the Node claims nothing, so that it need not be read again.
    is_settled: bool,
    /// How often the claim was withdrawn, and was back by the next round.
    withdrawals: u32,
}

struct Expiry {
    nodes: Api<Node>,
    leases: Api<Lease>,
    recorder: Recorder,
    timeout: Duration,
    records: BTreeMap<String, Record>,
    /// Whether the API server has failed the last write, although it answers lists.
    has_failed_write: bool,
}

/// Withdraws each claim that was not renewed for `timeout`, until `stop`.
pub async fn expire_claims(client: Client, timeout: Duration, stop: CancellationToken) {
    let mut expiry = Expiry {
        nodes: Api::all(client.clone()),
        leases: Api::namespaced(client.clone(), NAMESPACE),
        recorder: Recorder::spawn(client, COMPONENT, stop.clone()),
        timeout,
        records: BTreeMap::new(),
        has_failed_write: false,
    };
    let run = async {
        loop {
            expiry.reconcile().await;
            tokio::time::sleep(INTERVAL).await;
        }
    };
    stop.run_until_cancelled(run).await;
}

impl Expiry {
    async fn reconcile(&mut self) {
        let claims = match in_time(self.observe()).await {
            Ok(claims) => claims,
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to list the nodes' claims; none expires"
                );
                // The daemons could not renew either.
                return self.records.clear();
            }
        };

        let began = Instant::now();
        for name in plan(&mut self.records, claims, began, self.timeout) {
            // After that time, a daemon may have renewed the Lease that was listed.
            if began.elapsed() > REQUEST_TIMEOUT {
                break;
            }
            match in_time(self.apply(&name)).await {
                // The other daemons have had no time to renew since writes work again.
                Ok(true) if std::mem::take(&mut self.has_failed_write) => {
                    return self.records.clear();
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(
                        node = name,
                        error = format!("{error:#}"),
                        "failed to withdraw an expired claim; retrying"
                    );
                    self.has_failed_write |= is_outage(&error);
                }
            }
        }
    }

    async fn observe(&self) -> Result<BTreeMap<String, Claim>> {
        let labeled = ListParams::default().labels(SERVING_LABEL);
        let mut claims = BTreeMap::<String, Claim>::new();
        for node in self.nodes.list_metadata(&labeled).await? {
            claims.entry(node.name_any()).or_default().has_label = true;
        }
        for lease in self.leases.list_metadata(&labeled).await? {
            if let Some(node) = lease.name_any().strip_prefix(HEARTBEAT_PREFIX) {
                claims.entry(node.to_owned()).or_default().version = lease.resource_version();
            }
        }
        Ok(claims)
    }

    /// Returns whether it has written to the Node.
    async fn apply(&mut self, name: &str) -> Result<bool> {
        let node = self.nodes.get_opt(name).await?.unwrap_or_default();
        let record = self.records.get_mut(name).context("no such claim")?;
        let conditions = node.status.iter().flat_map(|it| &it.conditions).flatten();
        let condition = |kind| conditions.clone().find(|it| it.type_ == kind);

        let reason = condition(PROXY_CONDITION).and_then(|it| it.reason.as_deref());
        let is_attached = |state: &ProxyState| reason == Some(state.reason());
        if !node.labels().contains_key(SERVING_LABEL)
            && !ProxyState::ATTACHED.iter().any(is_attached)
        {
            record.is_settled = true;
            return Ok(false);
        }

        // Nothing could start kube-proxy on that node.
        if condition("Ready").is_some_and(|ready| ready.status == "Unknown") {
            record.unreachable = Some(Instant::now());
        }
        if record
            .unreachable
            .is_some_and(|at| at.elapsed() < RETURN_GRACE)
        {
            return Ok(false);
        }

        let state = ProxyState::Expired;
        let message = state.message(None);
        let mut patch = state.patch(&message);
        patch["metadata"]["resourceVersion"] = json!(node.resource_version());
        let patch = Patch::Strategic(patch);
        match self
            .nodes
            .patch_status(name, &PatchParams::default(), &patch)
            .await
        {
            // The daemon or another replica was faster.
            Err(kube::Error::Api(status)) if status.code == 409 => return Ok(false),
            patched => patched?,
        };
        record.note_withdrawal(Instant::now());

        tracing::info!(node = name, "withdrew an expired claim");
        let node = own_node::reference(name);
        self.recorder
            .event(EventType::Warning, node, state.reason(), message);
        Ok(true)
    }
}

impl Record {
    fn note_withdrawal(&mut self, now: Instant) {
        self.since = now;
        self.withdrawals = self.withdrawals.saturating_add(1).min(DOUBLINGS_MAX);
    }

    fn is_overdue(&self, now: Instant, timeout: Duration) -> bool {
        let timeout = timeout.saturating_mul(2_u32.pow(self.withdrawals));
        !self.is_settled && now.duration_since(self.since) >= timeout
    }
}

/// Whether a request has failed for a reason that would also fail a daemon's renewal.
fn is_outage(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(kube::Error::Api(status)) => status.code >= 500 || status.code == 429,
        _ => true,
    }
}

/// Records the claims, and returns the nodes whose claims have not changed for `timeout`.
fn plan(
    records: &mut BTreeMap<String, Record>,
    claims: BTreeMap<String, Claim>,
    now: Instant,
    timeout: Duration,
) -> Vec<String> {
    let mut former = std::mem::take(records);
    for (node, claim) in claims {
        let unchanged = former.remove(&node).filter(|record| record.claim == claim);
        let record = unchanged.unwrap_or(Record {
            claim,
            since: now,
            unreachable: None,
            is_settled: false,
            withdrawals: 0,
        });
        records.insert(node, record);
    }

    let mut overdue: Vec<_> = records
        .iter()
        .filter(|(_, record)| record.is_overdue(now, timeout))
        .collect();
    // A round may end early, and many unreachable nodes must not keep it from the others.
    overdue.sort_by_key(|(_, record)| record.unreachable);
    overdue.into_iter().map(|(node, _)| node.clone()).collect()
}

async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(REQUEST_TIMEOUT, request)
        .await
        .context("timed out")?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_overdue_when_it_has_not_changed_for_the_timeout() {
        let start = Instant::now();
        let mut records = BTreeMap::new();
        let mut overdue_at = |seconds, renewed: &str| {
            let claims = [
                ("alive", Some(renewed)),
                ("dead", Some("1")),
                ("leaseless", None),
            ];
            let claims = claims.map(|(node, version)| {
                let claim = Claim {
                    version: version.map(str::to_owned),
                    has_label: true,
                };
                (node.to_owned(), claim)
            });
            let now = start + Duration::from_secs(seconds);
            plan(&mut records, claims.into(), now, Duration::from_secs(60))
        };

        assert!(overdue_at(0, "1").is_empty());
        assert!(overdue_at(59, "2").is_empty());
        assert_eq!(overdue_at(60, "2"), ["dead", "leaseless"]);
        assert_eq!(overdue_at(119, "2"), ["alive", "dead", "leaseless"]);
    }

    /// A daemon of an earlier version has no Lease, and restores its label at once.
    #[test]
    fn a_claim_that_returns_unchanged_is_withdrawn_ever_more_rarely() {
        let start = Instant::now();
        let mut records = BTreeMap::new();
        let claim = Claim {
            version: None,
            has_label: true,
        };
        let is_withdrawn = |seconds: &u64| {
            let now = start + Duration::from_secs(*seconds);
            let claims = [("old".to_owned(), claim.clone())].into();
            let overdue = plan(&mut records, claims, now, Duration::from_secs(60));
            for node in &overdue {
                records.get_mut(node).unwrap().note_withdrawal(now);
            }
            !overdue.is_empty()
        };

        let times: Vec<_> = (0..1_000).step_by(4).filter(is_withdrawn).collect();
        assert_eq!(times, [60, 180, 420, 900]);
    }
}
