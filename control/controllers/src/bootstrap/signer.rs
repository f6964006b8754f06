//! Signs the ConfigMap `cluster-info` with each bootstrap token. A joining node verifies the
//! signature with its token.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference, Secret};
use ring::hmac;
use serde_json::json;
use skep_reconcile::{Reconciler, Requeue};

use super::{data, enqueue_on_change, is_token, time_left};
use crate::context::{self, Context, now};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects};

const NAMESPACE: &str = "kube-public";
const NAME: &str = "cluster-info";
const SELECTOR: &str = "metadata.name=cluster-info";
/// The key of the signed content.
const CONTENT: &str = "kubeconfig";
/// The prefix of a signature's key, before the token's id.
const SIGNATURE: &str = "jws-kubeconfig-";

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        config_maps: Objects::selected(&context.informers, SELECTOR),
        secrets: Objects::namespaced(&context.informers),
    };
    let queue = context.queue::<Controller>("bootstrapsigner");
    enqueue_on_change(&controller.secrets, &queue, |_| key());
    let changed = queue.clone();
    controller.config_maps.informer().on_change(move |change| {
        if change
            .latest()
            .is_some_and(|object| ObjectKey::of(&**object) == key())
        {
            changed.add(key(), "ConfigMap");
        }
    });
    context.run(controller, queue).await;
}

fn key() -> ObjectKey {
    ObjectKey::new(NAMESPACE, NAME)
}

struct Controller {
    config_maps: Objects<ConfigMap>,
    secrets: Objects<Secret>,
}

struct Observed {
    config_map: Arc<ConfigMap>,
    tokens: Vec<Arc<Secret>>,
    now: Timestamp,
}

struct Plan {
    /// The new data of the ConfigMap; `None` if it does not change.
    data: Option<BTreeMap<String, String>>,
    /// The time until the next token expires.
    until: Option<SignedDuration>,
}

fn plan(observed: &Observed) -> Plan {
    let current = observed.config_map.data.clone().unwrap_or_default();
    let Some(content) = current.get(CONTENT) else {
        return Plan {
            data: None,
            until: None,
        };
    };
    let mut wanted = current.clone();
    wanted.retain(|key, _| !key.starts_with(SIGNATURE));
    let mut until: Option<SignedDuration> = None;
    for token in &observed.tokens {
        let [id, secret] = ["token-id", "token-secret"].map(|key| data(token, key));
        let left = time_left(token, observed.now);
        let over = left.is_some_and(|left| !left.is_positive());
        if over
            || id.is_empty()
            || secret.is_empty()
            || data(token, "usage-bootstrap-signing") != "true"
        {
            continue;
        }
        until = until.into_iter().chain(left).min();
        wanted.insert(format!("{SIGNATURE}{id}"), sign(content, id, secret));
    }
    Plan {
        data: (wanted != current).then_some(wanted),
        until,
    }
}

/// A JSON Web Signature by HMAC-SHA256 with detached content (RFC 7515, appendix F).
fn sign(content: &str, id: &str, secret: &str) -> String {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let header = encode(json!({"alg": "HS256", "kid": id}).to_string().as_bytes());
    let signed = format!("{header}.{}", encode(content.as_bytes()));
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
        signed.as_bytes(),
    );
    format!("{header}..{}", encode(tag.as_ref()))
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        vec![key()]
    }

    fn regarding(&self, _: &ObjectKey) -> Option<ObjectReference> {
        None
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(config_map) = self.config_maps.get(key) else {
            return Ok(None);
        };
        let mut tokens = self.secrets.list(super::NAMESPACE);
        tokens.retain(|secret| is_token(secret));
        Ok(Some(Observed {
            config_map,
            tokens,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let Some(data) = plan.data.clone() else {
            return Ok(());
        };
        let config_map = ConfigMap {
            data: Some(data),
            ..ConfigMap::clone(&observed.config_map)
        };
        self.config_maps.replace(&config_map).await.map(|_| ())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        _: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(plan
            .until
            .map_or(Requeue::No, |left| Requeue::After(context::wait(left))))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use skep_codec::from_value;

    use super::*;

    /// The values are from the upstream test.
    #[test]
    fn signatures_match_upstream() {
        let content = "Hello from the other side. I must have called a thousand times.";
        assert_eq!(
            sign(content, "joshua", "my voice is my passcode"),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }

    #[test]
    fn only_signing_tokens_sign() {
        let token = |id: &str, signs: &str, expiration: &str| {
            let text = |text: &str| ByteString(text.as_bytes().to_vec());
            Arc::new(
                from_value(json!({"data": {
                    "token-id": text(id), "token-secret": text("0123456789abcdef"),
                    "usage-bootstrap-signing": text(signs), "expiration": text(expiration),
                }}))
                .unwrap(),
            )
        };
        let map = json!({"data": {"kubeconfig": "x", "jws-kubeconfig-gone": "y", "other": "z"}});
        let mut observed = Observed {
            config_map: Arc::new(from_value(map).unwrap()),
            tokens: vec![
                token("signs1", "true", ""),
                token("signs2", "true", "2026-01-01T00:01:00Z"),
                token("silent", "false", ""),
                token("passed", "true", "2026-01-01T00:00:00Z"),
            ],
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
        };
        let Plan { data, until } = plan(&observed);
        let data = data.unwrap();
        assert_eq!(
            data.keys().collect::<Vec<_>>(),
            [
                "jws-kubeconfig-signs1",
                "jws-kubeconfig-signs2",
                "kubeconfig",
                "other"
            ]
        );
        assert_eq!(until, Some(SignedDuration::from_mins(1)));
        Arc::make_mut(&mut observed.config_map).data = Some(data);
        assert_eq!(plan(&observed).data, None, "it is signed");
    }
}
