//! The projection `podCertificate` (KEP-4317). Upstream: `pkg/kubelet/podcertificate`.
//!
//! Each mount or update of a volume advances its certificates by one step. Keys exist only in
//! memory and in the volume's tmpfs, so a restarted kubelet requests new certificates. It cannot
//! read them back: a volume may lack the key or the chain, and never has the signer's refresh time.

mod key;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection, ServiceAccount, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Api, ObjectMeta, PostParams};
use parking_lot::Mutex;
use skep_informer::{Informer, Informers};
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::key::{Key, NextKey};
use super::payload::Credential;
use super::plugin::MountRequest;
use super::trust_bundle::{decode, encode};
use crate::context::SharedContext;

/// The `podCertificate` sources in all volumes of a pod. Beyond the limit, these volumes are not
/// mounted, and the pod gets an Event.
#[doc(alias = "limit")]
const POD_CERTIFICATES_MAX: usize = 32;
/// How long one step waits for the key, and for the signer.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How late a refresh may be before the pod gets an Event.
const OVERDUE: SignedDuration = SignedDuration::from_mins(10);

type Slot = Arc<tokio::sync::Mutex<State>>;

/// The certificates of the node's pods.
#[derive(Default)]
pub(crate) struct PodCertificates {
    pods: Arc<Pods>,
    /// The node's requests. The watch starts when the first pod needs it.
    requests: OnceLock<(Informer<PodCertificateRequest>, DropGuard)>,
}

/// By pod UID.
type Pods = Mutex<HashMap<String, Certificates>>;

/// The certificates of one pod.
#[derive(Default)]
struct Certificates {
    /// By volume and position.
    slots: HashMap<(String, usize), Slot>,
    /// Signals a change of one of the pod's requests.
    changed: Arc<Notify>,
}

impl PodCertificates {
    fn slot(&self, uid: &str, volume: &str, position: usize) -> Slot {
        let mut pods = self.pods.lock();
        Arc::clone(
            pods.entry(uid.to_owned())
                .or_default()
                .slots
                .entry((volume.to_owned(), position))
                .or_default(),
        )
    }

    /// Drops the keys of a pod.
    pub(crate) fn release(&self, uid: &str) {
        self.pods.lock().remove(uid);
    }
}

fn requests(context: &SharedContext) -> &Informer<PodCertificateRequest> {
    let start = || {
        let stop = CancellationToken::new();
        let pods = Arc::clone(&context.pod_certificates.pods);
        let selector = format!("spec.nodeName={}", context.options.node_name).leak();
        let requests: Informer<PodCertificateRequest> =
            Informers::new(context.client.clone(), stop.clone()).selected(selector);
        requests.on_change(move |change| {
            let pods = pods.lock();
            if let Some(pod) = change
                .latest()
                .and_then(|request| pods.get(&request.spec.pod_uid))
            {
                pod.changed.notify_waiters();
            }
        });
        (requests, stop.drop_guard())
    };
    &context.pod_certificates.requests.get_or_init(start).0
}

#[derive(Default)]
struct State {
    /// The certificate in use. It stays until another is issued.
    issued: Option<Issued>,
    /// The key of all requests until one is issued, so that a retry generates none.
    next_key: Option<NextKey>,
    pending: Option<Pending>,
    /// Why the signer refused a request. No further one is sent.
    refusal: Option<String>,
}

/// Key and chain are in PEM.
struct Issued {
    key: String,
    chain: String,
    refresh_at: Timestamp,
    not_after: Timestamp,
}

struct Pending {
    name: String,
    key: String,
}

impl State {
    fn needs_request(&self, now: Timestamp) -> bool {
        let is_due = self
            .issued
            .as_ref()
            .is_none_or(|issued| now >= issued.refresh_at);
        is_due && self.pending.is_none() && self.refusal.is_none()
    }

    /// Ends the pending request with the signer's decision; `None` if the request was deleted.
    /// Returns the reason for an Event if the signer refused.
    fn settle(&mut self, status: Option<PodCertificateRequestStatus>) -> Option<&'static str> {
        let Pending { name, key } = self.pending.take()?;
        let status = status?;
        let condition = status.conditions.as_ref()?.first()?;
        let (event, outcome) = match condition.type_.as_str() {
            "Issued" => {
                let chain = decode(status.certificate_chain.as_ref()?)
                    .map(|der| encode("CERTIFICATE", der))
                    .collect();
                let refresh_at = status.begin_refresh_at?.0;
                let not_after = status.not_after?.0;
                self.issued = Some(Issued {
                    key,
                    chain,
                    refresh_at,
                    not_after,
                });
                self.next_key = None;
                return None;
            }
            "Denied" => ("Denied", "was denied"),
            _ => ("Failed", "failed"),
        };
        let reason = &condition.reason;
        let message = &condition.message;
        self.refusal = Some(format!(
            "PodCertificateRequest {name} {outcome}, reason={reason:?}, message={message:?}"
        ));
        Some(event)
    }
}

fn sources(volume: &Volume) -> impl Iterator<Item = &PodCertificateProjection> {
    let projections = volume
        .projected
        .iter()
        .flat_map(|source| source.sources.iter().flatten());
    projections.filter_map(|projection| projection.pod_certificate.as_ref())
}

/// The files of a volume's `podCertificate` sources.
pub(super) async fn files(request: &MountRequest<'_>) -> Result<Vec<Credential>, String> {
    let own: Vec<_> = sources(request.source.volume).collect();
    if own.is_empty() {
        return Ok(Vec::new());
    }
    let count = request
        .pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .flat_map(sources)
        .count();
    if count > POD_CERTIFICATES_MAX {
        return Err(format!(
            "{count} podCertificate sources exceed the limit of {POD_CERTIFICATES_MAX} for a pod"
        ));
    }
    let mut steps = Vec::new();
    for (position, source) in own.into_iter().enumerate() {
        steps.push(source_files(request, position, source));
    }
    let files: Result<Vec<Vec<Credential>>, String> = join_all(steps).await.into_iter().collect();
    Ok(files?.into_iter().flatten().collect())
}

async fn source_files(
    request: &MountRequest<'_>,
    position: usize,
    source: &PodCertificateProjection,
) -> Result<Vec<Credential>, String> {
    let slot = request.context.pod_certificates.slot(
        &request.key.uid,
        &request.source.volume.name,
        position,
    );
    let mut state = slot.lock().await;
    let advanced = advance(request, source, &mut state).await;
    let Some(issued) = &state.issued else {
        advanced?;
        let waiting = || {
            format!(
                "waiting for signer {:?} to issue a certificate",
                source.signer_name
            )
        };
        return Err(state.refusal.clone().unwrap_or_else(waiting));
    };
    if let Err(error) = advanced {
        tracing::warn!(
            pod = request.key.name,
            error,
            "failed to refresh a pod certificate; keeping the old one"
        );
    }
    warn_if_late(request, issued, skep_wallclock::now());
    let Issued { key, chain, .. } = issued;
    let files = [
        (&source.credential_bundle_path, format!("{key}{chain}")),
        (&source.key_path, key.clone()),
        (&source.certificate_chain_path, chain.clone()),
    ];
    Ok(files
        .into_iter()
        .filter_map(|(path, text)| {
            Some(Credential {
                path: path.clone()?,
                text,
            })
        })
        .collect())
}

fn warn_if_late(request: &MountRequest<'_>, issued: &Issued, now: Timestamp) {
    let recorder = &request.context.recorder;
    if now > issued.not_after {
        recorder.warning(
            request.pod,
            None,
            "CertificateExpired",
            "PodCertificate expired",
        );
    } else if now.duration_since(issued.refresh_at) > OVERDUE {
        recorder.warning(
            request.pod,
            None,
            "CertificateOverdueForRefresh",
            "PodCertificate refresh overdue",
        );
    }
}

/// Sends a request if one is due, and waits briefly for the signer.
async fn advance(
    request: &MountRequest<'_>,
    source: &PodCertificateProjection,
    state: &mut State,
) -> Result<(), String> {
    if state.needs_request(skep_wallclock::now()) {
        let generate = || key::generate(&request.key.namespace, &source.key_type);
        let key = state.next_key.get_or_insert_with(generate).clone();
        let key = tokio::time::timeout(STEP_TIMEOUT, key).await;
        let key = key.map_err(|_| {
            format!(
                "waiting for the node to generate an {} key",
                source.key_type
            )
        })?;
        let key = key.inspect_err(|_| state.next_key = None)?;
        state.pending = Some(send(request, source, &key).await?);
    }
    let Some(pending) = &state.pending else {
        return Ok(());
    };
    let Ok(status) = tokio::time::timeout(STEP_TIMEOUT, decision(request, &pending.name)).await
    else {
        return Ok(());
    };
    if let Some(reason) = state.settle(status) {
        request.context.recorder.warning(
            request.pod,
            None,
            reason,
            state.refusal.clone().unwrap_or_default(),
        );
    }
    Ok(())
}

fn account_of(pod: &Pod) -> &str {
    let name = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.service_account_name.as_deref());
    name.filter(|name| !name.is_empty()).unwrap_or("default")
}

/// Creates the request for a key.
async fn send(
    request: &MountRequest<'_>,
    source: &PodCertificateProjection,
    key: &Key,
) -> Result<Pending, String> {
    let context = request.context;
    let pod = request.key;
    let account_name = account_of(request.pod);
    let account = Api::<ServiceAccount>::namespaced(context.client.clone(), &pod.namespace)
        .get(account_name)
        .await;
    let account = account.map_err(|error| {
        format!(
            "failed to get service account {account_name:?}: {}",
            crate::chain(error)
        )
    })?;
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: pod.name.clone(),
        uid: pod.uid.clone(),
        ..OwnerReference::default()
    };
    let spec = PodCertificateRequestSpec {
        signer_name: source.signer_name.clone(),
        pod_name: pod.name.clone(),
        pod_uid: pod.uid.clone(),
        service_account_name: account_name.to_owned(),
        service_account_uid: account.metadata.uid.unwrap_or_default(),
        node_name: context.options.node_name.clone(),
        node_uid: context.node_uid.borrow().clone(),
        max_expiration_seconds: source.max_expiration_seconds,
        stub_pkc_s10_request: ByteString(key.request.clone()),
        unverified_user_annotations: source.user_annotations.clone(),
    };
    let metadata = ObjectMeta {
        generate_name: Some("req-".to_owned()),
        owner_references: Some(vec![owner]),
        ..Default::default()
    };
    let api = Api::<PodCertificateRequest>::namespaced(context.client.clone(), &pod.namespace);
    let created = api
        .create(
            &PostParams::default(),
            &PodCertificateRequest {
                metadata,
                spec,
                status: None,
            },
        )
        .await;
    let created = created.map_err(|error| {
        format!(
            "failed to create a PodCertificateRequest: {}",
            crate::chain(error)
        )
    })?;
    let name = created.metadata.name.clone().unwrap_or_default();
    requests(context).record(created);
    Ok(Pending {
        name,
        key: encode("PRIVATE KEY", key.pkcs8.clone()),
    })
}

/// Waits until a request has a condition. `None` if the request is gone.
async fn decision(request: &MountRequest<'_>, name: &str) -> Option<PodCertificateRequestStatus> {
    let changed = Arc::clone(
        &request
            .context
            .pod_certificates
            .pods
            .lock()
            .get(&request.key.uid)?
            .changed,
    );
    loop {
        let next_change = changed.notified();
        let status = requests(request.context)
            .get(&request.key.namespace, name)?
            .status
            .clone();
        if status
            .as_ref()
            .and_then(|status| status.conditions.as_ref())
            .is_some_and(|all| !all.is_empty())
        {
            return status;
        }
        next_change.await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(60 * minute).unwrap()
    }

    fn decide(state: &mut State, key: &str, type_: Option<&str>) -> Option<&'static str> {
        state.pending = Some(Pending {
            name: "req-a".to_owned(),
            key: key.to_owned(),
        });
        assert!(!state.needs_request(at(99)));
        let condition = json!({"type": type_, "status": "True", "reason": "Test", "message": "",
            "lastTransitionTime": at(0).to_string()});
        let status = json!({"conditions": [condition], "certificateChain": "",
            "beginRefreshAt": at(30).to_string(), "notAfter": at(60).to_string()});
        state.settle(type_.map(|_| from_value(status).unwrap()))
    }

    #[test]
    fn a_certificate_stays_until_the_next_is_issued_and_a_refusal_is_final() {
        let key = |state: &State| state.issued.as_ref().map(|issued| issued.key.clone());
        let mut state = State::default();
        assert!(state.needs_request(at(0)));
        assert_eq!(decide(&mut state, "first", Some("Issued")), None);
        assert!(!state.needs_request(at(29)) && state.needs_request(at(30)));
        assert_eq!(decide(&mut state, "lost", None), None);
        assert_eq!(
            (key(&state).as_deref(), state.needs_request(at(31))),
            (Some("first"), true)
        );
        assert_eq!(decide(&mut state, "second", Some("Issued")), None);
        assert_eq!(decide(&mut state, "third", Some("Denied")), Some("Denied"));
        assert_eq!(
            (key(&state).as_deref(), state.needs_request(at(99))),
            (Some("second"), false)
        );
    }

    #[test]
    fn a_key_is_requested_again_until_it_has_a_certificate() {
        let mut state = State {
            next_key: Some(std::future::pending().boxed().shared()),
            ..State::default()
        };
        decide(&mut state, "key", None);
        assert!(state.next_key.is_some());
        decide(&mut state, "key", Some("Issued"));
        assert!(state.next_key.is_none());
    }
}
