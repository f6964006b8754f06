//! Estimates a cluster's Services before the programs are loaded, because enlarging a map later
//! loads them all again (ADR 357).

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ListParams, ObjectList};
use kube::{Api, Client};
use skep_bpf::Sizes;
use skep_informer::Lenient;

/// The objects of each kind that stand for all.
const SAMPLE: u32 = 64;
/// The most that one object of the sample counts. A tenant may own the whole sample.
const PORTS_MAX: usize = 4;
const BACKENDS_MAX: usize = 32;
/// A node must also start without the API.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The sizes for a new datapath. The defaults if one is pinned already, or the API does not answer.
pub(crate) async fn map_sizes(client: &Client, pin_dir: &Path) -> Sizes {
    if pin_dir.exists() {
        return Sizes::default();
    }
    let (services, slices) =
        (Api::<Lenient<Service>>::all(client.clone()), Api::<Lenient<EndpointSlice>>::all(client.clone()));
    let first = ListParams::default().limit(SAMPLE);
    let both = futures::future::try_join(services.list(&first), slices.list(&first));
    let Ok(Ok((services, slices))) = tokio::time::timeout(TIMEOUT, both).await else {
        tracing::info!("failed to count Services; maps start at their default sizes");
        return Sizes::default();
    };
    let ports = |it: &Service| it.spec.as_ref().map_or(0, |spec| len(spec.ports.as_ref())).clamp(1, PORTS_MAX);
    let backends = |it: &EndpointSlice| (len(it.ports.as_ref()) * len(it.endpoints.as_ref())).clamp(1, BACKENDS_MAX);
    Sizes::for_services(total(&services, ports), total(&slices, backends))
}

fn len<T>(list: Option<&Vec<T>>) -> usize {
    list.map_or(0, Vec::len)
}

/// Extrapolates a sum from the first page of a list.
fn total<K: Clone>(page: &ObjectList<Lenient<K>>, size: impl Fn(&K) -> usize) -> usize {
    let others = page.metadata.remaining_item_count.and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    let sum: usize = page.items.iter().map(|item| size(&item.0)).sum();
    sum.saturating_mul(others.saturating_add(page.items.len())) / page.items.len().max(1)
}
