//! An IPAddress can be missing, since clients can delete it. Any update of the Service adds it.
//! This module makes such updates.

use std::sync::Arc;

use futures::StreamExt;
use skep_registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::cache::Cache;
use crate::cache::address::{served, service_of};
use crate::object::watch_event::EventKind;
use crate::object::{Cached, Served};
use crate::response::status::ApiError;
use crate::storage::Target;
use crate::write::{self, Part, WriteOptions, Writer};

/// Concurrent updates of Services. They share the store's syncs.
const WRITES_MAX: usize = 64;

/// Restores the IPAddress objects that Services lack.
pub(crate) async fn restore_all(writer: &Writer, registry: &Registry) -> Result<(), ApiError> {
    let Some(services) = Served::find(registry, "", "v1", "services") else {
        return Ok(());
    };
    let all = writer.storage.cache.list(&services, "").items;
    let incomplete = all
        .iter()
        .filter(|service| is_incomplete(&writer.storage.cache, &services, service));
    let incomplete: Vec<Target> = incomplete
        .map(|service| Target::of(&services, &service.key))
        .collect();
    if incomplete.is_empty() {
        return Ok(());
    }
    tracing::info!(services = incomplete.len(), "creating missing IPAddresses");
    let writes = incomplete
        .into_iter()
        .map(|service| restore(writer, service));
    let done: Vec<_> = futures::stream::iter(writes)
        .buffer_unordered(WRITES_MAX)
        .collect()
        .await;
    done.into_iter().collect()
}

/// Whether a Service has an address without an IPAddress.
fn is_incomplete(cache: &Cache, services: &Served, service: &Cached) -> bool {
    let claims = service
        .decode(services)
        .map(|object| services.strategy.claims(&*object))
        .unwrap_or_default();
    claims.iter().any(|claim| cache.holder(claim).is_none())
}

async fn restore(writer: &Writer, service: Target) -> Result<(), ApiError> {
    let mut unchanged = |_: &Cached, old: &dyn skep_registry::Object| {
        let mut same = old.clone_object();
        same.meta_mut().resource_version = None;
        Ok(same)
    };
    match write::update(
        writer,
        &WriteOptions::by_server(),
        &service,
        Part::Server,
        &mut unchanged,
    )
    .await
    {
        Err(error) if error.code() != http::StatusCode::NOT_FOUND => Err(error),
        _ => Ok(()),
    }
}

/// Starts the task that restores deleted IPAddress objects of Services.
pub(crate) fn start(writer: &Arc<Writer>, registry: &Arc<Registry>, stop: &CancellationToken) {
    let writer = Arc::clone(writer);
    let registry = Arc::clone(registry);
    crate::task::spawn("ip-addresses", stop, move || {
        let writer = Arc::clone(&writer);
        let registry = Arc::clone(&registry);
        async move {
            let (Some(addresses), Some(services)) = (
                served(&registry),
                Served::find(&registry, "", "v1", "services"),
            ) else {
                return;
            };
            loop {
                let Ok(mut subscription) = writer.storage.cache.subscribe(&addresses, "", None)
                else {
                    return;
                };
                drop(std::mem::take(&mut subscription.items));
                if let Err(error) = restore_all(&writer, &registry).await {
                    tracing::warn!(%error, "failed to restore the IPAddresses of Services");
                }
                // The watch ends when the cache is reloaded.
                while let Some(event) = subscription.events.recv().await {
                    if event.change.kind == EventKind::Deleted
                        && let Some(key) = service_of(&event.change.object)
                        && let Some(service) = writer.storage.cache.get(&services, &key)
                        && is_incomplete(&writer.storage.cache, &services, &service)
                        && let Err(error) = restore(&writer, Target::of(&services, &key)).await
                    {
                        tracing::warn!(
                            service = key,
                            %error,
                            "failed to restore the IPAddress of a Service"
                        );
                    }
                }
            }
        }
    });
}
