//! The ConfigMap `kube-root-ca.crt` in each namespace. Pods use it to verify the API server.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_https::ClusterTrust;
use skep_reconcile::Reconciler;
use tokio::sync::watch;

use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, with_keys_of};
use crate::serviceaccount::is_active;

const NAME: &str = "kube-root-ca.crt";
const SELECTOR: &str = "metadata.name=kube-root-ca.crt";
const KEY: &str = "ca.crt";
const DESCRIPTION: (&str, &str) = (
    "kubernetes.io/description",
    "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as the \
     internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes \
     clusters.",
);

pub(crate) async fn run(context: Context, trust: watch::Receiver<ClusterTrust>) {
    let controller = Controller {
        namespaces: Objects::cluster(&context.informers),
        config_maps: Objects::selected(&context.informers, SELECTOR),
        trust: trust.clone(),
    };
    let queue = context.queue::<Controller>("rootca");
    controller.namespaces.enqueue_on_change(&queue, "Namespace");
    let keys = queue.clone();
    controller.config_maps.informer().on_change(move |change| {
        if let Some(config_map) = change.latest() {
            keys.add(
                ObjectKey::new(
                    "",
                    config_map.metadata.namespace.as_deref().unwrap_or_default(),
                ),
                "ConfigMap",
            );
        }
    });
    tokio::select! {
        () = context.run(controller, queue.clone()) => {}
        () = on_rotation(Some(trust), || queue.resync()) => {}
    }
}

/// Calls `action` after each change of the cluster's keys. Never returns.
pub(crate) async fn on_rotation(trust: Option<watch::Receiver<ClusterTrust>>, action: impl Fn()) {
    if let Some(mut trust) = trust {
        while trust.changed().await.is_ok() {
            action();
        }
    }
    std::future::pending::<()>().await;
}

struct Controller {
    namespaces: Objects<Namespace>,
    config_maps: Objects<ConfigMap>,
    trust: watch::Receiver<ClusterTrust>,
}

struct Observed {
    namespace: Arc<Namespace>,
    config_map: Option<Arc<ConfigMap>>,
    ca_pem: String,
}

enum Plan {
    Nothing,
    Create(Box<ConfigMap>),
    Update(Box<ConfigMap>),
}

fn plan(observed: &Observed) -> Plan {
    if !is_active(&observed.namespace) {
        return Plan::Nothing;
    }
    let data = Some(BTreeMap::from([(KEY.to_owned(), observed.ca_pem.clone())]));
    let description = BTreeMap::from([(DESCRIPTION.0.to_owned(), DESCRIPTION.1.to_owned())]);
    match &observed.config_map {
        Some(known) if known.data == data => Plan::Nothing,
        Some(known) => {
            let mut updated = ConfigMap::clone(known);
            updated.data = data;
            updated
                .metadata
                .annotations
                .get_or_insert_default()
                .extend(description);
            Plan::Update(Box::new(updated))
        }
        None => {
            let metadata = ObjectMeta {
                name: Some(NAME.to_owned()),
                namespace: observed.namespace.metadata.name.clone(),
                annotations: Some(description),
                ..ObjectMeta::default()
            };
            Plan::Create(Box::new(ConfigMap {
                metadata,
                data,
                ..ConfigMap::default()
            }))
        }
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(namespaces);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(namespace) = self.namespaces.get(key) else {
            return Ok(None);
        };
        let config_map = self.config_maps.get(&ObjectKey::new(&key.name, NAME));
        Ok(Some(Observed {
            namespace,
            config_map,
            ca_pem: self.trust.borrow().ca_bundle.clone(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, _: &Observed, plan: &Plan) -> Result<(), Error> {
        match plan {
            Plan::Nothing => Ok(()),
            Plan::Create(config_map) => match self.config_maps.create(config_map).await {
                Err(error) if error.is_already_exists() || error.is_namespace_terminating() => {
                    Ok(())
                }
                result => result.map(|_| ()),
            },
            Plan::Update(config_map) => self.config_maps.replace(config_map).await.map(|_| ()),
        }
    }
}
