//! Each server's copy of the IssuedCertificates, which outlives a restore of the store (ADR 337).
//!
//! One task follows the API, saves the copy in `pki/`, and writes back the records that the store
//! has lost. Listeners refuse what the copy lists as revoked, so they do not depend on those
//! writes.

mod state;

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::api::{ListParams, PostParams};
use kube::{Api, Client};
use serde_json::Value;
use skep_apiserver::ApiServer;
use skep_controllers::{IssuedCertificate, IssuedCertificateSpec};
use skep_https::{Credential, ISSUED_CERTIFICATES_PATH, Revoked};
use skep_informer::{ListWatch, RawObject, Representation, WatchEvent, list_and_watch};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::state::{Records, State, merge};
use crate::pki::write_private;
use crate::{credentials, startup};

/// The copy, relative to the state directory.
pub const LEDGER_FILE: &str = "pki/certificates.json";
const LIST_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a starting server waits for lost records to be written back, so that nodes never get a
/// list without them.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Ledger {
    client: Client,
    file: PathBuf,
    state: watch::Sender<State>,
    revoked: watch::Sender<Option<HashSet<String>>>,
    /// Notified when there may be records to write to the store.
    has_writes: Notify,
}

/// Counts the revocations that a server with this state directory enforces whatever its store says.
///
/// # Errors
/// [`LEDGER_FILE`] is unreadable or malformed.
pub fn count_saved_revocations(state_dir: &Path) -> Result<usize> {
    Ok(read(&state_dir.join(LEDGER_FILE))?
        .values()
        .filter(|record| record.revoked)
        .count())
}

impl Ledger {
    /// Runs until `stop`. Returns after the initial list, with a server that uses the ledger.
    pub(crate) async fn start(
        api: ApiServer,
        state_dir: &Path,
        tasks: &mut JoinSet<Result<()>>,
        stop: CancellationToken,
    ) -> Result<(ApiServer, Revoked)> {
        let client = api.client("system:apiserver", &["system:masters"]);
        startup::retry(|| credentials::publish(&client)).await?;
        let file = state_dir.join(LEDGER_FILE);
        let state = watch::Sender::new(State::new(read(&file)?));
        let this = Arc::new(Self {
            client,
            file,
            state,
            revoked: watch::Sender::default(),
            has_writes: Notify::new(),
        });
        let ledger = Arc::clone(&this);
        tasks.spawn(async move {
            let run = || {
                stop.run_until_cancelled(futures::future::join3(
                    ledger.follow(),
                    ledger.save(),
                    ledger.write(),
                ))
            };
            skep_supervisor::supervise("certificate-ledger", &stop, run).await;
            Ok(())
        });
        let mut revoked = this.revoked.subscribe();
        let is_listed = timeout(LIST_TIMEOUT, revoked.wait_for(Option::is_some))
            .await
            .is_ok();
        anyhow::ensure!(is_listed, "failed to list revoked certificates");
        let mut state = this.state.subscribe();
        if timeout(
            WRITE_BACK_TIMEOUT,
            state.wait_for(|state| state.lost().is_empty()),
        )
        .await
        .is_err()
        {
            let count = state.borrow().lost().len();
            tracing::warn!(
                count,
                "certificate records are not restored yet; nodes may accept revoked certificates"
            );
        }
        Ok((
            api.with_revoked(revoked.clone())
                .on_certificate(move |credential| this.notice(credential)),
            revoked,
        ))
    }

    /// Records a client's verified certificate if it is unknown, so that it can be revoked.
    fn notice(&self, credential: &Credential) {
        // The saved records do not change yet.
        self.state.send_if_modified(|state| {
            if state.notice(credential) {
                self.has_writes.notify_one();
            }
            false
        });
    }

    async fn follow(&self) {
        let watch = ListWatch {
            path: ISSUED_CERTIFICATES_PATH.to_owned(),
            selector: "",
            representation: Representation::Object,
        };
        let mut events = std::pin::pin!(list_and_watch(self.client.clone(), watch));
        let mut listing = None;
        while let Some(event) = events.next().await {
            match (event, &mut listing) {
                (WatchEvent::Init, _) => listing = Some(Records::new()),
                (WatchEvent::Apply(object), Some(listed)) => {
                    listed.extend(decode(&object).map(|it| (object.name, it)));
                }
                (WatchEvent::Delete(object), Some(listed)) => drop(listed.remove(&object.name)),
                (WatchEvent::InitDone(_), _) => {
                    self.state.send_modify(|state| {
                        state.relist(listing.take().unwrap_or_default());
                    });
                    let revoked = self.state.borrow().revoked();
                    self.revoked.send_replace(Some(revoked));
                    self.has_writes.notify_one();
                }
                (WatchEvent::Apply(object), None) => self.change(&object.name, decode(&object)),
                (WatchEvent::Delete(object), None) => self.change(&object.name, None),
            }
        }
    }

    fn change(&self, id: &str, stored: Option<IssuedCertificateSpec>) {
        self.state.send_modify(|state| state.change(id, stored));
        let is_revoked = self
            .state
            .borrow()
            .records
            .get(id)
            .is_some_and(|record| record.revoked);
        self.revoked.send_if_modified(|ids| {
            ids.as_mut().is_some_and(|ids| {
                if is_revoked {
                    ids.insert(id.to_owned())
                } else {
                    ids.remove(id)
                }
            })
        });
    }

    /// Changes during one write are saved together by the next.
    async fn save(&self) {
        let mut state = self.state.subscribe();
        state.mark_changed();
        while state.changed().await.is_ok() {
            let file = self.file.clone();
            let records = state.borrow_and_update().records.clone();
            let saved = tokio::task::spawn_blocking(move || {
                write_private(&file, &serde_json::to_string(&records)?)
            });
            if let Err(error) = saved.await.map_err(Into::into).flatten() {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to save certificate records; a restore may undo revocations"
                );
                sleep(RETRY_INTERVAL).await;
                state.mark_changed();
            }
        }
    }

    async fn write(&self) {
        loop {
            if let Err(error) = self.write_missing().await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to record a certificate; retrying"
                );
            }
            let _woken = timeout(RETRY_INTERVAL, self.has_writes.notified()).await;
        }
    }

    async fn write_missing(&self) -> Result<()> {
        let mut missing = self.state.borrow().lost();
        let presented = self.state.borrow().presented();
        if !presented.is_empty() {
            // A joining node's UID is its request's. The controller must be first to record a join,
            // because it then revokes the node's earlier certificates.
            let requests = Api::<CertificateSigningRequest>::all(self.client.clone());
            let requests = requests
                .list_metadata(&ListParams::default())
                .await
                .context("list certificate requests")?;
            let joins: HashSet<_> = requests
                .into_iter()
                .filter_map(|request| request.metadata.uid)
                .collect();
            missing.extend(
                presented
                    .iter()
                    .filter(|it| !joins.contains(&it.uid))
                    .map(|it| (it.id.clone(), it.into())),
            );
        }
        let mut outcome = Ok(());
        for (id, record) in missing {
            outcome = outcome.and(self.ensure_stored(&id, record).await.context(id));
        }
        outcome
    }

    async fn ensure_stored(&self, id: &str, record: IssuedCertificateSpec) -> kube::Result<()> {
        let api = Api::<IssuedCertificate>::all(self.client.clone());
        let params = PostParams::default();
        let written = match api.get_opt(id).await? {
            Some(stored) if merge(&stored.spec, &record) == stored.spec => return Ok(()),
            Some(mut stored) => {
                stored.spec = merge(&stored.spec, &record);
                api.replace(id, &params, &stored).await
            }
            // The store has also lost the Node, which must be able to register again.
            None => {
                api.create(
                    &params,
                    &IssuedCertificate::new(
                        id.to_owned(),
                        IssuedCertificateSpec {
                            node_uid: None,
                            ..record
                        },
                    ),
                )
                .await
            }
        };
        match written {
            // Another server or the controller was faster. The next pass checks the result.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            written => written.map(|it| {
                tracing::info!(
                    id,
                    user = it.spec.user,
                    revoked = it.spec.revoked,
                    "certificate recorded"
                );
            }),
        }
    }
}

/// The schema admits dates that do not decode. Such a record must still revoke.
fn decode(object: &RawObject) -> Option<IssuedCertificateSpec> {
    object
        .decode::<IssuedCertificate>()
        .map(|record| record.spec)
        .ok()
        .or_else(|| {
            let mut spec = object.decode::<Value>().ok()?.get_mut("spec")?.take();
            *spec.get_mut("notAfter")? = "9999-01-01T00:00:00Z".into();
            skep_codec::from_value(spec).ok()
        })
}

fn read(file: &Path) -> Result<Records> {
    let records = match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Records::new()),
        read => read.and_then(|json| Ok(serde_json::from_slice(&json)?)),
    };
    records.with_context(|| {
        format!(
            "read {}; remove it to use only the store's revocations",
            file.display()
        )
    })
}
