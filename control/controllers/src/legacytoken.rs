//! Secrets of the type `kubernetes.io/service-account-token`. Each gets a token for its
//! ServiceAccount, and is deleted with it. A rotation of the signing key replaces the token.

use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ObjectReference, Secret, ServiceAccount};
use kube::api::DeleteParams;
use skep_https::{ClusterTrust, PREVIOUS_TOKEN_ANNOTATION, sha256_hex};
use skep_reconcile::Reconciler;
use tokio::sync::watch;

use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, uid};
use crate::options::TokenSigner;
use crate::rootca::on_rotation;

const TYPE: &str = "kubernetes.io/service-account-token";
const NAME: &str = "kubernetes.io/service-account.name";
const UID: &str = "kubernetes.io/service-account.uid";

pub(crate) async fn run(
    context: Context,
    signer: TokenSigner,
    trust: Option<watch::Receiver<ClusterTrust>>,
) {
    let controller = Controller {
        secrets: Objects::namespaced(&context.informers),
        accounts: Objects::namespaced(&context.informers),
        signer,
        trust: trust.clone(),
    };
    let queue = context.queue::<Controller>("legacytoken");
    controller.secrets.enqueue_if(&queue, "Secret", is_token);
    let keys = queue.clone();
    let secrets = controller.secrets.clone();
    controller.accounts.informer().on_change(move |change| {
        // Only the creation or deletion of an account matters.
        if let (Some(_), Some(_)) = (&change.old, &change.new) {
            return;
        }
        let Some(account) = change.latest() else {
            return;
        };
        let namespace = account.metadata.namespace.as_deref().unwrap_or_default();
        for secret in secrets
            .list(namespace)
            .iter()
            .filter(|secret| is_token(secret))
        {
            if annotation(secret, NAME) == account.metadata.name.as_deref().unwrap_or_default() {
                keys.add(ObjectKey::of(&**secret), "ServiceAccount");
            }
        }
    });
    tokio::select! {
        () = context.run(controller, queue.clone()) => {}
        () = on_rotation(trust, || queue.resync()) => {}
    }
}

fn is_token(secret: &Secret) -> bool {
    secret.type_.as_deref() == Some(TYPE)
}

fn annotation<'a>(secret: &'a Secret, key: &str) -> &'a str {
    secret
        .metadata
        .annotations
        .as_ref()
        .and_then(|it| it.get(key))
        .map(String::as_str)
        .unwrap_or_default()
}

struct Controller {
    secrets: Objects<Secret>,
    accounts: Objects<ServiceAccount>,
    signer: TokenSigner,
    trust: Option<watch::Receiver<ClusterTrust>>,
}

struct Observed {
    secret: Arc<Secret>,
    account: Option<Arc<ServiceAccount>>,
    trust: Option<ClusterTrust>,
}

#[derive(Debug, PartialEq)]
enum Plan {
    Nothing,
    /// The account does not exist, or another one has its name.
    Delete,
    /// Data is missing or stale. `token` is true if the token is.
    Fill {
        token: bool,
    },
}

fn plan(observed: &Observed) -> Plan {
    let secret = &observed.secret;
    if secret.metadata.deletion_timestamp.is_some() {
        return Plan::Nothing;
    }
    let Some(account) = &observed.account else {
        return Plan::Delete;
    };
    let bound = annotation(secret, UID);
    if !bound.is_empty() && bound != uid(&**account) {
        return Plan::Delete;
    }
    let data = |key: &str| {
        secret
            .data
            .as_ref()
            .and_then(|data| data.get(key))
            .map(|value| value.0.as_slice())
    };
    let trust = observed.trust.as_ref();
    let token = data("token")
        .is_none_or(|it| it.is_empty() || trust.is_some_and(|now| now.is_stale_token(it)));
    let ca = trust.is_some_and(|trust| data("ca.crt") != Some(trust.ca_bundle.as_bytes()));
    let namespace = data("namespace").is_none_or(<[u8]>::is_empty);
    if token || ca || namespace || bound.is_empty() {
        Plan::Fill { token }
    } else {
        Plan::Nothing
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        self.secrets
            .all()
            .iter()
            .filter(|secret| is_token(secret))
            .map(|secret| ObjectKey::of(&**secret))
            .collect()
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.secrets.regarding(key)
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(secret) = self.secrets.get(key).filter(|secret| is_token(secret)) else {
            return Ok(None);
        };
        let account = self
            .accounts
            .get(&ObjectKey::new(&key.namespace, annotation(&secret, NAME)));
        Ok(Some(Observed {
            secret,
            account,
            trust: self.trust.as_ref().map(|trust| trust.borrow().clone()),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, key: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let token = match plan {
            Plan::Nothing => return Ok(()),
            Plan::Delete => {
                return self
                    .secrets
                    .delete(&observed.secret, DeleteParams::default())
                    .await;
            }
            Plan::Fill { token } => *token,
        };
        let Some(account) = &observed.account else {
            return Ok(());
        };
        let mut secret = Secret::clone(&observed.secret);
        let data = secret.data.get_or_insert_default();
        let annotations = secret.metadata.annotations.get_or_insert_default();
        if let Some(previous) = data
            .get("token")
            .filter(|previous| token && !previous.0.is_empty())
        {
            annotations.insert(
                PREVIOUS_TOKEN_ANNOTATION.to_owned(),
                sha256_hex(&previous.0),
            );
        }
        let mut set = |name: &str, value: &str| {
            data.insert(name.to_owned(), ByteString(value.as_bytes().to_vec()))
        };
        if token {
            let name = annotation(&observed.secret, NAME);
            match self
                .signer
                .0
                .sign(&key.namespace, (name, uid(&**account)), &key.name)
            {
                Ok(token) => set("token", &token),
                Err(error) => {
                    tracing::warn!(secret = %key, error, "failed to sign a service account token");
                    return Ok(());
                }
            };
        }
        if let Some(trust) = &observed.trust {
            set("ca.crt", &trust.ca_bundle);
        }
        set("namespace", &key.namespace);
        annotations.insert(UID.to_owned(), uid(&**account).to_owned());
        self.secrets.replace(&secret).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn observed(annotations: Value, data: Value, account: Option<&str>) -> Observed {
        let secret = json!({
            "metadata": {"name": "s", "namespace": "n", "annotations": annotations},
            "type": TYPE,
            "data": data,
        });
        let account = account.map(|uid| {
            Arc::new(from_value(json!({"metadata": {"name": "bot", "uid": uid}})).unwrap())
        });
        let trust = Some(ClusterTrust {
            ca_bundle: "ca".to_owned(),
            ..ClusterTrust::default()
        });
        Observed {
            secret: Arc::new(from_value(secret).unwrap()),
            account,
            trust,
        }
    }

    #[test]
    fn a_secret_is_filled_kept_and_goes_with_its_account() {
        let named = json!({NAME: "bot"});
        let bound = json!({NAME: "bot", UID: "1"});
        let full = json!({"token": "dA==", "ca.crt": "Y2E=", "namespace": "bg=="});
        assert_eq!(
            plan(&observed(named.clone(), json!({}), Some("1"))),
            Plan::Fill { token: true }
        );
        assert_eq!(
            plan(&observed(named.clone(), full.clone(), Some("1"))),
            Plan::Fill { token: false }
        );
        assert_eq!(
            plan(&observed(bound.clone(), full.clone(), Some("1"))),
            Plan::Nothing
        );
        assert_eq!(plan(&observed(bound, full, Some("2"))), Plan::Delete);
        assert_eq!(plan(&observed(named, json!({}), None)), Plan::Delete);
    }
}
