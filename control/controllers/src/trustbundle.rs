//! Publishes the API server's CAs as the only ClusterTrustBundle of their signer (KEP-3257).
//! Upstream: `pkg/controller/certificates/clustertrustbundlepublisher`.

use std::sync::Arc;

use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, ClusterTrustBundleSpec};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{DeleteParams, ObjectMeta};
use skep_https::{ClusterTrust, sha256_hex};
use skep_informer::Index;
use skep_reconcile::Reconciler;
use tokio::sync::watch;

use crate::context::Context;
use crate::error::Error;
use crate::objects::{Objects, name};
use crate::rootca::on_rotation;

/// The signer, which is also the only key.
const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
const HASH_DIGITS: usize = 24;

pub(crate) async fn run(context: Context, trust: watch::Receiver<ClusterTrust>) {
    let bundles: Objects<ClusterTrustBundle> = Objects::cluster(&context.informers);
    let by_signer = bundles.informer().index("signer", |bundle| {
        Vec::from_iter(bundle.spec.signer_name.clone())
    });
    let queue = context.queue::<Controller>("clustertrustbundlepublisher");
    let keys = queue.clone();
    bundles.informer().on_change(move |change| {
        if change
            .latest()
            .is_some_and(|bundle| bundle.spec.signer_name.as_deref() == Some(SIGNER))
        {
            keys.add(SIGNER, "ClusterTrustBundle");
        }
    });
    tokio::select! {
        () = context.run(Controller { bundles, by_signer, trust: trust.clone() }, queue.clone()) => {}
        () = on_rotation(Some(trust), || queue.resync()) => {}
    }
}

struct Controller {
    bundles: Objects<ClusterTrustBundle>,
    by_signer: Index<ClusterTrustBundle>,
    trust: watch::Receiver<ClusterTrust>,
}

struct Observed {
    bundles: Vec<Arc<ClusterTrustBundle>>,
    ca_pem: String,
}

struct Plan {
    /// The bundle to update, or to create if it has no resource version.
    write: Option<ClusterTrustBundle>,
    obsolete: Vec<Arc<ClusterTrustBundle>>,
}

impl Reconciler for Controller {
    type Key = &'static str;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<&'static str> {
        vec![SIGNER]
    }

    fn regarding(&self, _: &&'static str) -> Option<ObjectReference> {
        None
    }

    async fn observe(&self, signer: &&'static str) -> Result<Option<Observed>, Error> {
        Ok(Some(Observed {
            bundles: self.by_signer.get(signer),
            ca_pem: self.trust.borrow().ca_bundle.clone(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        let hash = sha256_hex(observed.ca_pem.as_bytes());
        let wanted = format!("{}:{hash:.HASH_DIGITS$}", SIGNER.replace('/', ":"));
        let (current, obsolete): (Vec<_>, Vec<_>) = observed
            .bundles
            .iter()
            .cloned()
            .partition(|bundle| name(bundle.as_ref()) == wanted);
        let spec = ClusterTrustBundleSpec {
            signer_name: Some(SIGNER.to_owned()),
            trust_bundle: observed.ca_pem.clone(),
        };
        let write = match current.first() {
            Some(current) if current.spec == spec => None,
            Some(current) => Some(ClusterTrustBundle {
                metadata: current.metadata.clone(),
                spec,
            }),
            None => Some(ClusterTrustBundle {
                metadata: ObjectMeta {
                    name: Some(wanted),
                    ..Default::default()
                },
                spec,
            }),
        };
        Plan { write, obsolete }
    }

    async fn apply(&self, _: &&'static str, _: &Observed, plan: &Plan) -> Result<(), Error> {
        match &plan.write {
            Some(bundle) if bundle.metadata.resource_version.is_some() => {
                _ = self.bundles.replace(bundle).await?;
            }
            Some(bundle) => _ = self.bundles.create(bundle).await?,
            None => {}
        }
        for bundle in &plan.obsolete {
            self.bundles.delete(bundle, DeleteParams::default()).await?;
        }
        Ok(())
    }
}
