//! The loop that writes the import of one name.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::DeleteParams;
use kube::{Resource, ResourceExt as _};
use skep_balancing::derived_name;
use skep_balancing::sleep::IDLE;
use skep_informer::reference;
use skep_multicluster::{ClusterLink, ImportSpec, ServiceExport, ServiceImport, SourceCluster};
use skep_netmodel::slice::IMPORTER;
use skep_reconcile::{Options, ReconcileError as _, Reconciler, Requeue};

use super::caches::Caches;
use super::condition::{Verdict, shortened};
use super::endpoints::{endpoints_max, reachable};
use super::export::{Export, Merged};
use super::plan::{
    Linked, MANAGED_BY, Observed, Plan, Source, can_update, plan, plan_derived,
    plan_export_conditions, plan_import, source_of,
};
use super::remote::Remote;
use crate::context::{Context, now, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, name};

/// No event announces that a quota has room again, or that a name is free.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn run(context: &Context, caches: Arc<Caches>) {
    let queue = caches.import_queue.clone();
    let options = Options {
        backoff_max: RETRY_INTERVAL,
        ..context.reconcile.clone()
    };
    context
        .run_with(Controller { caches }, queue, options)
        .await;
}

struct Controller {
    caches: Arc<Caches>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        let caches = &self.caches;
        let mut keys = caches.exports.keys();
        keys.extend(caches.imports.keys());
        let remotes = Vec::from_iter(caches.remotes.lock().values().cloned());
        let linked = remotes.iter().flat_map(|it| it.exports.names());
        keys.extend(linked.map(|(namespace, name)| ObjectKey { namespace, name }));
        keys
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        let caches = &self.caches;
        caches
            .imports
            .regarding(key)
            .or_else(|| caches.exports.regarding(key))
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let caches = &self.caches;
        let namespace = caches.namespaces.get("", &key.namespace);
        let is_open = namespace.is_some_and(|it| it.metadata.deletion_timestamp.is_none());
        let mut linked = Vec::new();
        for link in caches.links.all() {
            match is_open.then(|| self.observe_linked(&link, key)).flatten() {
                Some(found) => linked.push((link, found)),
                None => self.release(&link, key),
            }
        }
        if !is_open {
            return Ok(None);
        }
        linked.sort_by(|a, b| a.0.metadata.name.cmp(&b.0.metadata.name));

        let export = caches.exports.get(key);
        let local = export.as_ref().map(|export| {
            let service = caches.services.get(key);
            Export::new(&caches.cluster, export, service.as_deref()).map(|export| Source {
                export,
                slices: caches.slices_of(key),
            })
        });
        let derived = ObjectKey::new(&key.namespace, &derived_name(&key.name));
        Ok(Some(Observed {
            key: key.clone(),
            export,
            local,
            linked,
            import: caches.imports.get(key),
            derived: caches.services.get(&derived),
            slices: caches.slices_of_import(key),
            reserved: caches.reserved(),
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let caches = &self.caches;
        let Some(merged) = &plan.merged else {
            self.apply_slices(observed, plan, None).await?;
            delete_own(&caches.services, observed.derived.as_deref()).await?;
            return delete_own(&caches.imports, observed.import.as_deref()).await;
        };

        // Slices would divert the clients of a foreign Service, and nothing would update them.
        let owned = ensure_own(observed.import.as_deref());
        if let Err(error) = owned.and(ensure_own(observed.derived.as_deref())) {
            self.apply_slices(observed, &Plan::default(), None).await?;
            return Err(error);
        }
        let import = match &observed.import {
            Some(import) => ServiceImport::clone(import),
            None => {
                let first = plan_import(&observed.key, merged, None, None);
                caches.imports.create(&first).await?
            }
        };

        // A Service's own name needs only the slices, so they do not wait for a clusterset IP.
        let owner = import
            .controller_owner_ref(&())
            .map(|owner| OwnerReference {
                block_owner_deletion: None,
                ..owner
            });
        let slices = self.apply_slices(observed, plan, owner.as_ref()).await;
        let derived = self
            .apply_derived(observed, &merged.winner.spec, owner)
            .await?;
        self.apply_import(observed, merged, &import, &derived)
            .await?;
        slices
    }

    async fn report(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let caches = &self.caches;
        for (link, cause) in &plan.skipped {
            let message = shortened(&format!("Service {key}: {cause}"));
            warning(
                &caches.recorder,
                reference(&**link),
                "ImportSkipped",
                message,
            );
        }
        let failure = match applied {
            Err(error) if error.is_transient() => return Ok(Requeue::No),
            applied => applied.as_ref().err().map(Error::answer),
        };

        if let Some(import) = caches.imports.get(key).filter(|it| is_own(&**it)) {
            let set = |it: &mut ServiceImport| set_status(it, observed, plan, failure.as_deref());
            caches.imports.update_status(&import, set).await?;
        }
        if let (Some(export), Some(local)) = (&observed.export, &observed.local) {
            self.warn_of_sleep(key, export);
            let verdicts = plan_export_conditions(local, plan, failure.as_deref());
            let set = |it: &mut ServiceExport| {
                for verdict in verdicts {
                    verdict.set(&mut it.status.conditions, &it.metadata, observed.now);
                }
            };
            caches.exports.update_status(export, set).await?;
        }

        Ok(if plan.skipped.is_empty() {
            Requeue::No
        } else {
            Requeue::After(RETRY_INTERVAL)
        })
    }
}

impl Controller {
    /// `None` if a linked cluster has nothing for the name, or may not have.
    fn observe_linked(&self, link: &ClusterLink, key: &ObjectKey) -> Option<Linked> {
        let cluster = name(link);
        if !link.spec.has_namespace(&key.namespace) || cluster == self.caches.cluster {
            return None;
        }
        let remote = self.caches.remotes.lock().get(cluster).cloned();
        let is_current = |it: &Arc<Remote>| it.is_synced() && it.origin.covers(&key.namespace);
        let Some(remote) = remote.filter(is_current) else {
            return Some(Linked::Unknown);
        };

        let export = remote.exports.get(&key.namespace, &key.name)?;
        let source = match read_source(link, &remote, &export) {
            Ok(source) => source,
            Err(cause) => {
                self.release(link, key);
                return Some(Linked::Skipped(cause));
            }
        };
        let endpoints: usize = source.slices.iter().map(|it| it.endpoints().len()).sum();
        let wanted = endpoints.min(endpoints_max(&source.export));

        let mut usage = self.caches.usage.lock();
        let usage = usage.entry(cluster.to_owned()).or_default();
        Some(match usage.grant(&link.spec, key, wanted) {
            Some(granted) => Linked::Exported(Box::new(source), granted),
            None => Linked::Skipped("skipped, because the link has spec.maxServices".to_owned()),
        })
    }

    fn release(&self, link: &ClusterLink, key: &ObjectKey) {
        if let Some(usage) = self.caches.usage.lock().get_mut(name(link)) {
            usage.release(key);
        }
    }

    /// Deletes last, so that endpoints that move between slices are always in one. One slice's
    /// failure does not keep the others from being written.
    async fn apply_slices(
        &self,
        observed: &Observed,
        plan: &Plan,
        owner: Option<&OwnerReference>,
    ) -> Result<(), Error> {
        let slices = &self.caches.slices;
        let mut stale: HashMap<&str, &EndpointSlice> = observed
            .slices
            .iter()
            .map(|it| (name(&**it), &**it))
            .collect();
        stale.retain(|_, it| !plan.assumed.contains(source_of(it)));

        let mut outcome = Ok(());
        for wanted in &plan.slices {
            let mut next = wanted.clone();
            next.metadata.owner_references = owner.map(|it| vec![it.clone()]);
            let written = match stale.remove(name(wanted)) {
                Some(current) if is_same_slice(current, &next) => continue,
                Some(current) => {
                    next.metadata.resource_version = current.resource_version();
                    slices.replace(&next).await
                }
                None => slices.create(&next).await,
            };
            outcome = outcome.and(written.map(drop));
        }
        for slice in stale.into_values() {
            outcome = outcome.and(slices.delete(slice, DeleteParams::default()).await);
        }
        outcome
    }

    async fn apply_derived(
        &self,
        observed: &Observed,
        spec: &ImportSpec,
        owner: Option<OwnerReference>,
    ) -> Result<Service, Error> {
        let services = &self.caches.services;
        let current = observed.derived.as_deref();
        let kept = current.filter(|it| can_update(it, spec));
        delete_own(services, current.filter(|_| kept.is_none())).await?;

        let mut next = plan_derived(&observed.key, spec, kept);
        next.metadata.owner_references = owner.map(|it| vec![it]);
        match kept {
            Some(current) if *current == next => Ok(next),
            Some(_) => services.replace(&next).await,
            None => services.create(&next).await,
        }
    }

    async fn apply_import(
        &self,
        observed: &Observed,
        merged: &Merged,
        current: &ServiceImport,
        derived: &Service,
    ) -> Result<(), Error> {
        let next = plan_import(&observed.key, merged, Some(current), Some(derived));
        if next != *current {
            self.caches.imports.replace(&next).await?;
        }
        Ok(())
    }

    fn warn_of_sleep(&self, key: &ObjectKey, export: &ServiceExport) {
        let service = self.caches.services.get(key);
        if service.is_some_and(|it| it.annotations().contains_key(IDLE)) {
            let message = format!(
                "connections through an import do not wake the Service: remove {IDLE} from it"
            );
            let recorder = &self.caches.recorder;
            warning(recorder, reference(export), "ServiceScalesToZero", message);
        }
    }
}

fn read_source(
    link: &ClusterLink,
    remote: &Remote,
    export: &ServiceExport,
) -> Result<Source, String> {
    let key = ObjectKey::of(export);
    let service = remote.services.get(&key.namespace, &key.name);
    let export = Export::new(name(link), export, service.as_deref());
    let export = export.map_err(|invalid| format!("invalid export: {}", invalid.message))?;

    // At a quota, the same endpoints are left out each time.
    let mut slices = remote.service_slices.get(&key.to_string());
    slices.sort_by_key(|it| it.name());
    let slices = reachable(link.spec.path, &service.unwrap_or_default(), slices)?;
    Ok(Source { export, slices })
}

fn set_status(import: &mut ServiceImport, observed: &Observed, plan: &Plan, failure: Option<&str>) {
    let skipped = plan.skipped.iter();
    let skipped = skipped.map(|(link, cause)| format!("cluster {}: {cause}", name(&**link)));
    let ready = match failure {
        Some(message) if message.contains("spec.ipFamilies") => {
            Verdict::new("Ready", false, "IPFamilyNotSupported", message)
        }
        Some(message) => Verdict::new("Ready", false, "Pending", message),
        None => Verdict::new("Ready", true, "Ready", &Vec::from_iter(skipped).join("; ")),
    };

    let status = &mut import.status;
    let clusters = plan.clusters.iter().cloned();
    status.clusters = clusters.map(|cluster| SourceCluster { cluster }).collect();
    status.endpoint_slice_objects = Some("Present".to_owned());
    ready.set(&mut status.conditions, &import.metadata, observed.now);
}

fn is_same_slice(a: &EndpointSlice, b: &EndpointSlice) -> bool {
    a.endpoints == b.endpoints
        && a.ports.iter().flatten().eq(b.ports.iter().flatten())
        && a.labels() == b.labels()
        && a.annotations() == b.annotations()
        && a.owner_references() == b.owner_references()
}

fn is_own(object: &impl Resource) -> bool {
    let labels = object.meta().labels.as_ref();
    labels
        .and_then(|it| it.get(MANAGED_BY))
        .is_some_and(|it| it == IMPORTER)
}

fn ensure_own<K: Writable>(object: Option<&K>) -> Result<(), Error> {
    let Some(foreign) = object.filter(|it| !is_own(*it)) else {
        return Ok(());
    };
    let object = format!("{} {}", K::kind(&()), ObjectKey::of(foreign));
    let message = format!("the {object} exists, and is not Skep's: delete it");
    Err(Error::Unusable { object, message })
}

async fn delete_own<K: Writable>(objects: &Objects<K>, object: Option<&K>) -> Result<(), Error> {
    match object.filter(|it| is_own(*it)) {
        Some(object) => objects.delete(object, DeleteParams::default()).await,
        None => Ok(()),
    }
}
