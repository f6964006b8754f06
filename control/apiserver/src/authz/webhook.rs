//! Webhook authorizers (`SubjectAccessReview`).

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use parking_lot::Mutex;
use serde_json::Value;
use skep_admission_policy::{Access, Conditions, Input};
use skep_clock::InstantExt as _;
use skep_rbac::Action;
use tokio::time::Instant;

use super::{Decision, Reason};
use crate::extension::WebhookServer;
use crate::request::UserInfo;

/// Maximum number of cached responses.
const CACHE_LEN_MAX: usize = 8_192;
/// Longer requests are not cached, so that clients cannot exhaust memory.
const KEY_LEN_MAX: usize = 10_000;

pub(super) struct WebhookAuthorizer {
    pub name: String,
    pub server: WebhookServer,
    pub timeout: Duration,
    /// Cache TTL for authorized responses.
    pub authorized_ttl: Duration,
    /// Cache TTL for unauthorized responses.
    pub unauthorized_ttl: Duration,
    /// Whether a failed call denies the request.
    pub denies_on_failure: bool,
    pub conditions: Conditions,
    pub known: Mutex<HashMap<String, (Instant, Decision)>>,
}

/// Match conditions of authorizers have no authorizer.
struct Nobody;

impl skep_admission_policy::Authorizer for Nobody {
    fn decide(&self, _: &Access, _: &str) -> skep_admission_policy::Decision {
        skep_admission_policy::Decision {
            allowed: false,
            reason: String::new(),
        }
    }
}

fn some(text: &str) -> Option<String> {
    Some(text.to_owned()).filter(|text| !text.is_empty())
}

fn spec(user: &UserInfo, action: &Action<'_>) -> SubjectAccessReviewSpec {
    let mut spec = SubjectAccessReviewSpec {
        user: some(&user.name),
        groups: Some(user.groups.clone()),
        uid: some(&user.uid),
        extra: Some(user.extra.clone()).filter(|extra| !extra.is_empty()),
        ..SubjectAccessReviewSpec::default()
    };
    match action {
        Action::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace,
            name,
        } => {
            spec.resource_attributes = Some(ResourceAttributes {
                verb: some(verb),
                group: some(group),
                resource: some(resource),
                subresource: some(subresource),
                namespace: namespace.and_then(some),
                name: name.and_then(some),
                ..ResourceAttributes::default()
            });
        }
        Action::Path { verb, path } => {
            spec.non_resource_attributes = Some(NonResourceAttributes {
                verb: some(verb),
                path: some(path),
            });
        }
    }
    spec
}

impl WebhookAuthorizer {
    pub(super) async fn decide(&self, user: &UserInfo, action: &Action<'_>) -> Decision {
        let spec = spec(user, action);
        let request = serde_json::to_value(&spec).unwrap_or_default();
        match self.matches(&request) {
            Ok(true) => {}
            Ok(false) => return Decision::NoOpinion(String::new()),
            Err(error) => return self.failed(&error),
        }
        let key = request.to_string();
        if let Some((until, decision)) = self.known.lock().get(&key)
            && Instant::now() < *until
        {
            return decision.clone();
        }
        let review = SubjectAccessReview {
            spec,
            ..SubjectAccessReview::default()
        };
        let answer = self.server.review(&review, self.timeout).await;
        let status = match answer {
            Ok(review) => review.status.unwrap_or_default(),
            Err(error) => return self.failed(&error.to_string()),
        };
        let reason = status.reason.unwrap_or_default();
        let (decision, ttl) = match (status.allowed, status.denied.unwrap_or_default()) {
            (true, false) => (
                Decision::Allowed(Reason::Webhook(reason)),
                self.authorized_ttl,
            ),
            (false, false) => (Decision::NoOpinion(reason), self.unauthorized_ttl),
            // Upstream rejects a response that both allows and denies.
            (_, true) => (Decision::Denied(reason), self.unauthorized_ttl),
        };
        if key.len() <= KEY_LEN_MAX && !ttl.is_zero() {
            self.remember(key, Instant::now().plus(ttl), decision.clone());
        }
        decision
    }

    /// The cause is only logged, because it may contain internal addresses.
    fn failed(&self, error: &str) -> Decision {
        tracing::error!(
            webhook = self.name,
            error,
            "authorization webhook failed; using failurePolicy"
        );
        Decision::Failed {
            error: format!("webhook {:?} failed", self.name),
            is_denied: self.denies_on_failure,
        }
    }

    fn matches(&self, request: &Value) -> Result<bool, String> {
        let none = &Value::Null;
        let input = Input {
            object: none,
            old_object: none,
            request,
            params: none,
            namespace: none,
            authorizer: &Nobody,
        };
        self.conditions.matches(&input)
    }

    fn remember(&self, key: String, until: Instant, decision: Decision) {
        let mut known = self.known.lock();
        if known.len() >= CACHE_LEN_MAX {
            let now = Instant::now();
            known.retain(|_, (until, _)| now < *until);
            if known.len() >= CACHE_LEN_MAX {
                known.clear();
            }
        }
        known.insert(key, (until, decision));
    }
}
