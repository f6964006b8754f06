//! The rotation of the cluster's CAs and of the key of service account tokens (ADR 296).
//!
//! A record in the store names the phase. Each server applies it to its own keys and acknowledges
//! it. An administrator's client asks for the next phase when the current one is complete, so two
//! servers are never more than one phase apart.

mod exchange;
mod record;
mod status;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use http::{Request, header};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt as _};
use skep_apiserver::ApiServer;
use skep_https::{ClusterTrust, TRUST_ANNOTATION, TRUST_PATH};
use skep_store::{Revision, Storage};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use self::exchange::TransferKey;
use self::record::Record;
pub use self::status::RotationStatus;
pub(crate) use self::status::Step;
use crate::pki::{Ca, Phase, Pki, Version};
use crate::{discovery, store};

const ROTATION_PATH: &str = "/skep/rotation";
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// The number of syncs between checks of the nodes that missed a rotation.
const SYNCS_PER_PRUNE: u32 = 5;

/// This server's part in rotations.
pub(crate) struct Rotation {
    pub(crate) pki: Arc<Pki>,
    pub(crate) store: Arc<dyn Storage>,
    /// The embedded store.
    pub(crate) members: Option<skep_raft::Store>,
    /// The ID of this member of the embedded store, or else the server's identity.
    pub(crate) server: String,
    /// `https://HOST:PORT` for nodes.
    pub(crate) url: String,
    pub(crate) api: ApiServer,
    pub(crate) client: Client,
    pub(crate) trust: watch::Sender<ClusterTrust>,
    pub(crate) progress: Mutex<Progress>,
}

#[derive(Default)]
pub(crate) struct Progress {
    /// The record's revision and the version of the keys when they were last announced.
    applied: Option<(Revision, Option<Version>)>,
    transfer_key: Option<TransferKey>,
}

/// The cluster's CAs as the server knows them.
///
/// # Errors
/// The request fails or is forbidden.
pub async fn cluster_trust(client: &Client) -> Result<ClusterTrust> {
    client
        .request(Request::get(TRUST_PATH).body(Vec::new())?)
        .await
        .context("read the cluster's CAs")
}

/// The progress of the latest rotation. `client` is an administrator's.
///
/// # Errors
/// The request fails or is forbidden.
pub async fn rotation_status(client: &Client) -> Result<RotationStatus> {
    client
        .request(Request::get(ROTATION_PATH).body(Vec::new())?)
        .await
        .context("read the state of the rotation")
}

/// Begins the phase after `from`, or a new rotation after the last phase.
///
/// # Errors
/// Status 409 if the rotation is not at `from`, or not [`RotationStatus::is_ready`]. Also if the
/// request fails or is forbidden.
pub async fn advance_rotation(
    client: &Client,
    from: Option<Version>,
    force: bool,
) -> Result<RotationStatus> {
    let request = Request::post(ROTATION_PATH).header(header::CONTENT_TYPE, "application/json");
    client
        .request(request.body(serde_json::to_vec(&Step { from, force })?)?)
        .await
        .context("advance the rotation")
}

impl Rotation {
    /// Follows the record until `stop`.
    pub(crate) async fn supervise(self: Arc<Self>, stop: CancellationToken) {
        skep_supervisor::supervise("ca-rotation", &stop, || {
            stop.run_until_cancelled(self.run())
        })
        .await;
    }

    async fn run(&self) {
        for round in (0..SYNCS_PER_PRUNE).cycle() {
            tokio::time::sleep(SYNC_INTERVAL).await;
            let outcome = match self.sync().await {
                Ok((Some(record), revision)) if round == 0 => self.prune(record, revision).await,
                synced => synced.map(drop),
            };
            match outcome {
                Ok(()) => {}
                // The store reports its own failures.
                Err(error) if error.is::<skep_store::StoreError>() => {
                    tracing::debug!(%error, "failed to sync CA rotation; retrying");
                }
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to follow the CA rotation; retrying"
                    );
                }
            }
        }
    }

    /// Applies the record, announces the keys, and acknowledges. Returns the record with its
    /// revision. A record that does not match this server's keys, as after a restore, is ignored.
    pub(crate) async fn sync(&self) -> Result<(Option<Record>, Revision)> {
        let mut progress = self.progress.lock().await;
        let (mut record, mut revision) = record::read(&*self.store).await?;
        if let Some(changed) = self
            .exchange(record.as_ref(), &mut progress.transfer_key)
            .await?
        {
            // After a conflict, the next sync tries again.
            record::replace(&*self.store, revision, &changed, Vec::new()).await?;
            (record, revision) = record::read(&*self.store).await?;
        }
        let is_changed = progress.applied != Some((revision, self.pki.version()));
        if is_changed {
            self.use_keys(record.clone()).await?;
        }
        let own = self.pki.version();
        let record = record.filter(|Record { version, .. }| {
            own.map_or(version.phase == Phase::Trust, |own| {
                own.id == version.id || (own.id < version.id && version.phase == Phase::Trust)
            })
        });
        if is_changed {
            let bundle = |ca| {
                self.pki
                    .authority(ca)
                    .map(|authority| authority.bundle_pem())
            };
            discovery::publish(
                &self.client,
                &self.url,
                &bundle(Ca::Cluster)?,
                &bundle(Ca::FrontProxy)?,
            )
            .await?;
            discovery::publish_node_ca(&self.client, &bundle(Ca::Nodes)?).await?;
            if let Some(record) = record
                .as_ref()
                .filter(|record| own.is_some_and(|own| own.id == record.version.id))
            {
                record::acknowledge(&*self.store, &self.server, record.version).await?;
            }
            progress.applied = Some((revision, own));
        }
        Ok((record, revision))
    }

    /// The part of [`Rotation::sync`] that must precede the first connection. It writes no object,
    /// so it needs no admission webhook.
    pub(crate) async fn load(&self) -> Result<()> {
        self.use_keys(record::read(&*self.store).await?.0).await
    }

    async fn use_keys(&self, record: Option<Record>) -> Result<()> {
        let pki = Arc::clone(&self.pki);
        tokio::task::spawn_blocking(move || record.map_or(Ok(()), |record| apply(&pki, &record)))
            .await??;
        let token_key_id = self.api.replace_token_keys(&self.pki.token_keys()?)?;
        let mut trust = ClusterTrust {
            ca_bundle: self.pki.authority(Ca::Cluster)?.bundle_pem(),
            ..Default::default()
        };
        if let Some(version) = self.pki.version() {
            let retired_issuers = self.pki.retired_issuers()?;
            trust = ClusterTrust {
                version: version.to_string(),
                retired_issuers,
                token_key_id,
                ..trust
            };
        }
        self.trust
            .send_if_modified(|it| std::mem::replace(it, trust.clone()) != trust);
        Ok(())
    }

    /// Stops accepting the old certificates of nodes that have caught up or were deleted.
    async fn prune(&self, mut record: Record, revision: Revision) -> Result<()> {
        let nodes = Api::<Node>::all(self.client.clone());
        let version = record.version.to_string();
        let before = record.late_nodes.len();
        for name in record.late_nodes.keys().cloned().collect::<Vec<_>>() {
            let node = nodes
                .get_metadata_opt(&name)
                .await
                .with_context(|| format!("read the Node {name}"))?;
            if node.is_none_or(|node| node.annotations().get(TRUST_ANNOTATION) == Some(&version)) {
                record.late_nodes.remove(&name);
            }
        }
        if record.late_nodes.len() < before {
            record::replace(&*self.store, revision, &record, Vec::new()).await?;
        }
        Ok(())
    }
}

/// Brings the keys on disk and in memory to the record's phase.
fn apply(pki: &Pki, record: &Record) -> Result<()> {
    let Version { id, phase } = record.version;
    let before = pki.version();
    // A restored record of an earlier rotation must not make its late nodes trusted again.
    let is_outdated = before.is_some_and(|own| own.id > id);
    // First, so that no connection of a late node is closed in between.
    pki.pin(
        record
            .late_nodes
            .values()
            .flatten()
            .filter(|_| !is_outdated)
            .cloned()
            .collect(),
    )?;
    if before.is_none_or(|own| own.id != id) {
        if phase != Phase::Trust && before.is_none_or(|own| own.id < id) {
            tracing::error!(
                rotation = id,
                "the pki directory predates the last CA rotation, so replaced keys are trusted again; restore a newer \
                 one, or run `skep certificate rotate-ca`"
            );
        }
        return Ok(());
    }
    pki.advance(phase)?;
    if pki.version() != before {
        tracing::info!(version = %record.version, "entered a phase of the CA rotation");
    }
    store::renew_client_files(pki)
}
