//! Estimates a cluster's Services before the programs are loaded, because enlarging a map later
//! loads them all again (ADR 357).

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kube::api::{ListParams, ObjectList};
use kube::{Api, Client};
use skep_bpf::Sizes;
use skep_informer::Lenient;
use skep_netmodel::slice::Slice;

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

    let services = Api::<Lenient<Service>>::all(client.clone());
    let slices = Api::<Lenient<Slice>>::all(client.clone());
    // Only the first page is read. Its metadata says how many objects follow.
    let first = ListParams::default().limit(SAMPLE);
    let both = futures::future::try_join(services.list(&first), slices.list(&first));
    let Ok(Ok((services, slices))) = tokio::time::timeout(TIMEOUT, both).await else {
        tracing::info!("failed to count Services; maps start at their default sizes");
        return Sizes::default();
    };
    let backends = |it: &Slice| (it.ports().count() * it.endpoints().len()).clamp(1, BACKENDS_MAX);
    Sizes::for_services(total(&services, ports), total(&slices, backends))
}

/// Each family has its own ports. One with a node port counts twice, as it has more frontends.
fn ports(service: &Service) -> usize {
    let Some(spec) = &service.spec else { return 1 };
    let ports: usize = spec
        .ports
        .iter()
        .flatten()
        .map(|port| 1 + usize::from(port.node_port.is_some()))
        .sum();
    (ports * len(spec.cluster_ips.as_ref()).max(1)).clamp(1, PORTS_MAX)
}

fn len<T>(list: Option<&Vec<T>>) -> usize {
    list.map_or(0, Vec::len)
}

/// Extrapolates a sum from the first page of a list.
fn total<K: Clone>(page: &ObjectList<Lenient<K>>, size: impl Fn(&K) -> usize) -> usize {
    let others = page
        .metadata
        .remaining_item_count
        .and_then(|count| usize::try_from(count).ok())
        .unwrap_or(0);
    let sum: usize = page.items.iter().map(|item| size(&item.0)).sum();
    sum.saturating_mul(others.saturating_add(page.items.len())) / page.items.len().max(1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn families_and_node_ports_are_extrapolated_from_the_first_page() {
        let specs = [
            json!({"ports": [{"port": 80}]}),
            json!({"ports": [{"port": 80}], "clusterIPs": ["10.96.0.2", "fd00::2"]}),
            json!({"ports": [{"port": 80, "nodePort": 30_080}]}),
            json!({"ports": vec![json!({"port": 80}); 100]}),
        ];
        let items = specs.map(|spec| json!({"metadata": {}, "spec": spec}));
        let page = json!({
            "apiVersion": "v1",
            "kind": "ServiceList",
            "metadata": {"remainingItemCount": 3_996},
            "items": items,
        });
        let page: ObjectList<Lenient<Service>> =
            skep_codec::from_slice(page.to_string().as_bytes()).unwrap();
        assert_eq!(total(&page, ports), (1 + 2 + 2 + PORTS_MAX) * 1_000);
    }
}
