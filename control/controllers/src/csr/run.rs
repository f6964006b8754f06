//! The three controllers for CertificateSigningRequests. Each handles one stage, and can be
//! disabled separately.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::DeleteParams;
use kube::{Api, Client};
use serde_json::json;
use skep_informer::Index;
use skep_reconcile::{Reconciler, Requeue, WorkQueue};

use super::NODE_PREFIX;
use super::approve::{self, Verdict};
use super::clean::{Requests, split_at_limit, time_left};
use super::sign::{self, SigningDecision};
use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, with_keys_of};
use crate::options::{CertificateOrder, Signer};

/// How often a request is looked at while the wall clock has jumped.
const CLOCK_RETRY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// Approves requests of nodes.
    Approve,
    /// Signs approved requests.
    Sign(Signer),
    /// Deletes old requests.
    Clean,
}

/// Runs one of the controllers until it is stopped.
pub(crate) async fn run(context: Context, stage: Stage) {
    let requests = Objects::<CertificateSigningRequest>::cluster(&context.informers);
    let controller = Controller {
        client: context.client.clone(),
        pending_by_node: requests.informer().index("pending by node", |request| {
            Vec::from_iter(waiting_node(request))
        }),
        requests,
        nodes: Objects::cluster(&context.informers),
        stage,
    };
    let queue = context.queue::<Controller>(match controller.stage {
        Stage::Approve => "csrapproving",
        Stage::Sign(_) => "csrsigning",
        Stage::Clean => "csrcleaner",
    });
    controller
        .requests
        .enqueue_on_change(&queue, "CertificateSigningRequest");
    if let Stage::Approve = controller.stage {
        controller.enqueue_on_new_addresses(&queue);
    }
    context.run(controller, queue).await;
}

struct Controller {
    client: Client,
    requests: Objects<CertificateSigningRequest>,
    pending_by_node: Index<CertificateSigningRequest>,
    nodes: Objects<Node>,
    stage: Stage,
}

struct Observed {
    request: Arc<CertificateSigningRequest>,
    node: Option<Arc<Node>>,
    /// The pending requests of the same node that are beyond the limit.
    excess: Requests,
    stage: Stage,
    now: Timestamp,
    is_clock_steady: bool,
}

enum Plan {
    Nothing,
    Approve(&'static str),
    Deny(&'static str),
    Sign(Box<CertificateOrder>),
    Fail(&'static str),
    Delete,
    /// Reconcile again when the request is due for deletion.
    After(Duration),
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(requests);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(request) = self.requests.get(key) else {
            return Ok(None);
        };
        let node = if matches!(self.stage, Stage::Approve) {
            self.node_of(&request).await?
        } else {
            None
        };
        let excess = match (&self.stage, waiting_node(&request)) {
            (Stage::Clean, Some(node)) => split_at_limit(self.pending_by_node.get(&node)).1,
            _ => Vec::new(),
        };
        Ok(Some(Observed {
            request,
            node,
            excess,
            stage: self.stage.clone(),
            now: now(),
            is_clock_steady: skep_wallclock::read().is_steady(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        match &observed.stage {
            Stage::Approve => {
                match approve::approval(&observed.request, observed.node.as_deref()) {
                    Verdict::Approve(why) => Plan::Approve(why),
                    Verdict::Deny(why) => Plan::Deny(why),
                    Verdict::Wait | Verdict::Ignore => Plan::Nothing,
                }
            }
            Stage::Sign(_) => match sign::decide(&observed.request) {
                SigningDecision::Ignore => Plan::Nothing,
                // The signer would refuse, and a request that has failed is never signed.
                SigningDecision::Sign(_) if !observed.is_clock_steady => Plan::After(CLOCK_RETRY),
                SigningDecision::Sign(order) => Plan::Sign(order),
                SigningDecision::Refuse(why) => Plan::Fail(why),
            },
            Stage::Clean => match time_left(&observed.request, observed.now) {
                left if left.is_positive() => Plan::After(wait(left)),
                _ => Plan::Delete,
            },
        }
    }

    async fn apply(&self, key: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let request = &observed.request;
        for old in &observed.excess {
            self.requests.delete(old, DeleteParams::default()).await?;
            tracing::warn!(
                request = name(old.as_ref()),
                user = old.spec.username,
                "too many pending requests, deleted one"
            );
        }
        match plan {
            Plan::Nothing | Plan::After(_) => Ok(()),
            Plan::Approve(why) => {
                self.decide(key, observed, ("Approved", "AutoApproved"), why)
                    .await
            }
            Plan::Deny(why) => {
                self.decide(key, observed, ("Denied", "NodeExists"), why)
                    .await
            }
            Plan::Sign(order) => match self.sign(order) {
                Ok(pem) => {
                    let certificate = Some(k8s_openapi::ByteString(pem.into_bytes()));
                    let set_certificate = |request: &mut CertificateSigningRequest| {
                        request.status.get_or_insert_default().certificate = certificate;
                    };
                    self.requests
                        .update_status(request, set_certificate)
                        .await?;
                    tracing::info!(
                        request = key.name,
                        user = request.spec.username,
                        "certificate signed"
                    );
                    Ok(())
                }
                Err(why) => self.fail(observed, &why).await,
            },
            Plan::Fail(why) => self.fail(observed, why).await,
            Plan::Delete => self.requests.delete(request, DeleteParams::default()).await,
        }
    }

    async fn report(
        &self,
        _: &ObjectKey,
        _: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(match plan {
            Plan::After(left) => Requeue::After(*left),
            _ => Requeue::No,
        })
    }
}

impl Controller {
    /// A node requests its serving certificate before its Node has the addresses.
    fn enqueue_on_new_addresses(&self, queue: &WorkQueue<ObjectKey>) {
        let pending = self.pending_by_node.clone();
        let queue = queue.clone();
        self.nodes.informer().on_change(move |change| {
            let addresses = |node: &Node| {
                node.status
                    .as_ref()
                    .and_then(|status| status.addresses.clone())
            };
            if let Some(node) = change.new.as_deref()
                && change.old.as_deref().map(addresses) != Some(addresses(node))
            {
                let (requests, _) = split_at_limit(pending.get(name(node)));
                requests
                    .iter()
                    .for_each(|request| queue.add(ObjectKey::of(request.as_ref()), "Node"));
            }
        });
    }

    /// The Node that a request is for. A request that keeps waiting costs no API call.
    async fn node_of(
        &self,
        request: &CertificateSigningRequest,
    ) -> Result<Option<Arc<Node>>, Error> {
        let Some(name) = approve::node_name(request) else {
            return Ok(None);
        };
        let key = ObjectKey::new("", &name);
        let cached = self.nodes.get(&key);
        match approve::approval(request, cached.as_deref()) {
            Verdict::Wait | Verdict::Ignore => Ok(cached),
            // A Node that was just created or deleted changes what a token may request.
            Verdict::Approve(_) | Verdict::Deny(_) => self.nodes.read(&key).await,
        }
    }

    fn sign(&self, order: &CertificateOrder) -> Result<String, String> {
        let Stage::Sign(signer) = &self.stage else {
            return Err("this controller does not sign".to_owned());
        };
        signer.0.sign(order)
    }

    /// Approves or denies a request, with this type and reason of the condition.
    async fn decide(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        (type_, reason): (&str, &str),
        why: &str,
    ) -> Result<(), Error> {
        let mut conditions = conditions(&observed.request);
        conditions.push(condition(type_, reason, why, observed.now));
        let meta = &observed.request.metadata;
        let patch = json!({
            "metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version},
            "status": {"conditions": conditions},
        });
        let api = Api::<CertificateSigningRequest>::all(self.client.clone());
        let patch = kube::api::Patch::Merge(patch);
        let patched = api
            .patch_subresource(
                "approval",
                &key.name,
                &kube::api::PatchParams::default(),
                &patch,
            )
            .await;
        let patched = patched.map_err(|source| {
            Error::api(
                "approve",
                format!("CertificateSigningRequest {key}"),
                source,
            )
        })?;
        self.requests.informer().record(patched);
        tracing::info!(
            request = key.name,
            user = observed.request.spec.username,
            decision = type_,
            "request decided"
        );
        Ok(())
    }

    async fn fail(&self, observed: &Observed, why: &str) -> Result<(), Error> {
        let mut conditions = conditions(&observed.request);
        conditions.push(condition(
            "Failed",
            "SignerValidationFailure",
            why,
            observed.now,
        ));
        let set_conditions = |request: &mut CertificateSigningRequest| {
            request.status.get_or_insert_default().conditions = Some(conditions);
        };
        self.requests
            .update_status(&observed.request, set_conditions)
            .await
    }
}

/// The node that made a request, while the request is pending.
fn waiting_node(request: &CertificateSigningRequest) -> Option<String> {
    let node = request
        .spec
        .username
        .as_deref()?
        .strip_prefix(NODE_PREFIX)?;
    (!approve::is_decided(request)).then(|| node.to_owned())
}

fn conditions(request: &CertificateSigningRequest) -> Vec<CertificateSigningRequestCondition> {
    request
        .status
        .as_ref()
        .and_then(|status| status.conditions.clone())
        .unwrap_or_default()
}

fn condition(
    type_: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> CertificateSigningRequestCondition {
    CertificateSigningRequestCondition {
        type_: type_.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_update_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    }
}
