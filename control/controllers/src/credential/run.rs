//! Watches CSRs, IssuedCertificates and Nodes.

use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kube::api::DeleteParams;
use skep_informer::{Index, Informers};
use skep_reconcile::{Options, Reconciler, Requeue};
use skep_shares::CHARGED_TO;
use skep_wallclock::Reading;

use super::api::IssuedCertificate;
use super::plan::{Origin, Write, node_name, plan_record, plan_requests, record_of, time_left};
use crate::context::{Context, wait};
use crate::csr::{NODE_CLIENT, NODE_PREFIX};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, uid};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Key {
    Request(String),
    Record(String),
}

impl skep_reconcile::Key for Key {}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Request(name) | Self::Record(name)) = self;
        f.write_str(name)
    }
}

struct Controller {
    requests: Objects<CertificateSigningRequest>,
    nodes: Objects<Node>,
    records: Objects<IssuedCertificate>,
    by_user: Index<IssuedCertificate>,
    /// The signed requests for nodes' certificates.
    requests_by_user: Index<CertificateSigningRequest>,
}

enum Observed {
    Requests {
        issued: Vec<(IssuedCertificate, Origin)>,
        existing: Vec<Arc<IssuedCertificate>>,
    },
    Record {
        record: Arc<IssuedCertificate>,
        node_uid: Option<String>,
        clock: Reading,
    },
}

pub(crate) async fn run(context: Context) {
    // The CRD may be missing, which must not delay other controllers.
    let own = Informers::new(context.client.clone(), context.stop.clone());
    let records = Objects::<IssuedCertificate>::cluster(&own);
    let requests = Objects::<CertificateSigningRequest>::cluster(&context.informers);
    let controller = Controller {
        requests_by_user: requests.informer().index("node user", |csr| {
            Vec::from_iter(
                record_of(csr)
                    .filter(|_| csr.spec.signer_name == NODE_CLIENT)
                    .map(|record| record.spec.user),
            )
        }),
        requests,
        nodes: Objects::cluster(&context.informers),
        by_user: records
            .informer()
            .index("user", |record| vec![record.spec.user.clone()]),
        records,
    };
    let queue = context.queue::<Controller>("issuedcertificate");
    let [for_requests, for_records, for_nodes] = [(); 3].map(|()| queue.clone());
    controller.requests.informer().on_change(move |change| {
        change
            .new
            .iter()
            .for_each(|new| for_requests.add(Key::Request(name(&**new).to_owned()), "request"));
    });
    controller.records.informer().on_change(move |change| {
        change
            .new
            .iter()
            .for_each(|new| for_records.add(Key::Record(name(&**new).to_owned()), "record"));
    });
    let by_user = controller.by_user.clone();
    controller.nodes.informer().on_change(move |change| {
        let is_same = change
            .old
            .as_ref()
            .zip(change.new.as_ref())
            .is_some_and(|(old, new)| uid(&**old) == uid(&**new));
        let Some(node) = change.latest().filter(|_| !is_same) else {
            return;
        };
        for record in by_user.get(&format!("{NODE_PREFIX}{}", name(&**node))) {
            for_nodes.add(Key::Record(name(&*record).to_owned()), "Node");
        }
    });
    if own.synced().await {
        // One worker, so that two joins with the same name see each other.
        context
            .run_with(
                controller,
                queue,
                Options {
                    workers: 1,
                    ..context.reconcile.clone()
                },
            )
            .await;
    }
}

impl Reconciler for Controller {
    type Key = Key;
    type Observed = Observed;
    type Plan = Vec<Write>;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<Key> {
        let requests = self
            .requests
            .keys()
            .into_iter()
            .map(|key| Key::Request(key.name));
        requests
            .chain(
                self.records
                    .keys()
                    .into_iter()
                    .map(|key| Key::Record(key.name)),
            )
            .collect()
    }

    fn regarding(&self, key: &Key) -> Option<ObjectReference> {
        match key {
            Key::Request(name) => self.requests.regarding(&ObjectKey::new("", name)),
            Key::Record(name) => self.records.regarding(&ObjectKey::new("", name)),
        }
    }

    async fn observe(&self, key: &Key) -> Result<Option<Observed>, Error> {
        match key {
            Key::Request(name) => {
                let Some(csr) = self.requests.get(&ObjectKey::new("", name)) else {
                    return Ok(None);
                };
                self.observe_request(csr).await
            }
            Key::Record(name) => {
                let Some(record) = self.records.get(&ObjectKey::new("", name)) else {
                    return Ok(None);
                };
                Ok(Some(Observed::Record {
                    node_uid: self.node_uid(&record).await?,
                    record,
                    clock: skep_wallclock::read(),
                }))
            }
        }
    }

    fn plan(observed: &Observed) -> Vec<Write> {
        match observed {
            Observed::Requests { issued, existing } => plan_requests(issued, existing),
            Observed::Record {
                record,
                node_uid,
                clock,
            } => Vec::from_iter(plan_record(record, node_uid.as_deref(), *clock)),
        }
    }

    async fn apply(&self, _: &Key, _: &Observed, plan: &Vec<Write>) -> Result<(), Error> {
        for write in plan {
            match write {
                Write::Create(record) => drop(self.records.create(record).await?),
                Write::Replace(record) => {
                    self.records.replace(record).await?;
                    if record.spec.revoked {
                        tracing::info!(
                            id = name(record),
                            user = record.spec.user,
                            "certificate revoked"
                        );
                    }
                }
                Write::Delete(record) => {
                    self.records
                        .delete_unchanged(record, DeleteParams::default())
                        .await?;
                }
            }
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &Key,
        observed: &Observed,
        plan: &Vec<Write>,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(match observed {
            Observed::Record { record, clock, .. } if plan.is_empty() => {
                Requeue::After(wait(time_left(record, *clock)))
            }
            _ => Requeue::No,
        })
    }
}

impl Controller {
    /// Includes the node's other unrecorded requests, because their order matters.
    async fn observe_request(
        &self,
        csr: Arc<CertificateSigningRequest>,
    ) -> Result<Option<Observed>, Error> {
        let clock = skep_wallclock::read();
        let valid_record =
            |csr: &_| record_of(csr).filter(|record| time_left(record, clock).is_positive());
        let Some(record) = valid_record(&csr) else {
            return Ok(None);
        };
        let existing = self.by_user.get(&record.spec.user);
        let is_new = |record: &IssuedCertificate| {
            existing
                .iter()
                .all(|it| it.metadata.name != record.metadata.name)
        };
        let mut requests = vec![(Arc::clone(&csr), record.clone())];
        if is_new(&record) {
            let others = self
                .requests_by_user
                .get(&record.spec.user)
                .into_iter()
                .filter(|other| name(&**other) != name(&*csr));
            requests.extend(others.filter_map(|other| {
                valid_record(&other)
                    .filter(is_new)
                    .map(|record| (other, record))
            }));
        }
        // The certificate is the last thing written to a request.
        requests.sort_by_key(|(csr, _)| {
            csr.metadata
                .resource_version
                .as_ref()
                .and_then(|text| text.parse::<u64>().ok())
        });
        let mut issued = Vec::new();
        for (csr, mut record) in requests {
            let is_join = csr.spec.signer_name == NODE_CLIENT
                && csr.spec.username.as_ref() != Some(&record.spec.user);
            let origin = if is_join {
                // The record outlives the request, so the token pays for it too.
                let token = csr.spec.username.clone().unwrap_or_default();
                record.metadata.annotations = Some([(CHARGED_TO.to_owned(), token)].into());
                Origin::Join(self.node_uid(&record).await?)
            } else {
                Origin::Renewal
            };
            issued.push((record, origin));
        }
        Ok(Some(Observed::Requests { issued, existing }))
    }

    /// The UID of a certificate's Node. The cache may lag behind the record, so it is trusted only
    /// if it leads to no change.
    async fn node_uid(&self, record: &IssuedCertificate) -> Result<Option<String>, Error> {
        let Some(key) = node_name(record).map(|name| ObjectKey::new("", name)) else {
            return Ok(None);
        };
        let cached = self
            .nodes
            .get(&key)
            .and_then(|node| node.metadata.uid.clone());
        if record.spec.revoked || cached == record.spec.node_uid {
            return Ok(cached);
        }
        Ok(self
            .nodes
            .read(&key)
            .await?
            .and_then(|node| node.metadata.uid.clone()))
    }
}
