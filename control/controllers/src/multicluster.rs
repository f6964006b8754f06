//! Imports the Services that this cluster and its linked clusters export (KEP-1645, ADR 425).
//!
//! `link` keeps a `remote` mirror for each ClusterLink. `run` reconciles one name at a time: it
//! merges the clusters' exports (`export`), checks their endpoints (`endpoints`), and writes a
//! ServiceImport, a derived Service and EndpointSlices (`plan`). Nodes see only the last two.
//!
//! Nothing from a linked cluster is written without a check, and no reconcile waits for one.

mod caches;
mod condition;
mod endpoints;
mod export;
mod link;
mod plan;
mod quota;
mod remote;
mod run;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use skep_informer::{Informer, Informers};
use skep_multicluster::{NAME_KEY, SECRET, SECRET_NAMESPACE};
use skep_registry::dns1123_label;
use tokio::sync::Notify;

use self::caches::Caches;
use crate::context::Context;
use crate::options::PodRange;

/// Selects [`SECRET`], which is the only one that the chart's controller may read.
const SECRET_SELECTOR: &str = "metadata.namespace=kube-system,metadata.name=skep-clusterset";

/// Runs while [`SECRET`] gives the cluster a name. Until then, it watches nothing else.
pub(crate) async fn run(context: Context, pod_ranges: Vec<PodRange>) {
    let own = Informers::new(context.client.clone(), context.stop.clone());
    let secrets = own.selected::<Secret>(SECRET_SELECTOR);
    let changed = Arc::new(Notify::new());
    let notify = Arc::clone(&changed);
    secrets.on_change(move |_| notify.notify_one());

    loop {
        let name = cluster_name(&secrets);
        let term = Context {
            stop: context.stop.child_token(),
            ..context.clone()
        };
        let _ends = term.stop.clone().drop_guard();
        let serving = async {
            match &name {
                Some(name) => serve(&term, name, &secrets, &pod_ranges).await,
                None => term.stop.cancelled().await,
            }
        };
        let renamed = async {
            while cluster_name(&secrets) == name {
                changed.notified().await;
            }
        };
        tokio::select! {
            () = serving => return,
            () = renamed => {}
        }
    }
}

async fn serve(context: &Context, name: &str, secrets: &Informer<Secret>, pods: &[PodRange]) {
    let caches = Caches::start(context, name, secrets.clone(), pods);
    let Some(caches) = context.stop.run_until_cancelled(caches).await else {
        return;
    };
    tracing::info!(cluster = name, "importing and exporting Services");
    tokio::join!(
        link::run(context, Arc::clone(&caches)),
        run::run(context, Arc::clone(&caches))
    );
}

fn cluster_name(secrets: &Informer<Secret>) -> Option<String> {
    let secret = secrets.get(SECRET_NAMESPACE, SECRET)?;
    let name = String::from_utf8_lossy(&secret.data.as_ref()?.get(NAME_KEY)?.0);
    if !dns1123_label(&name).is_empty() {
        tracing::error!(%name, "the Secret {SECRET} has an invalid {NAME_KEY}; use a DNS label");
        return None;
    }
    Some(name.into_owned())
}
