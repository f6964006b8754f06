//! Addresses of Services of type LoadBalancer.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::json;
use skep_codec::from_value;
use skep_controllers::load_balancer_ip_pools;

use crate::cluster::{Cluster, eventually};

fn address(service: &Service) -> Option<String> {
    let ingress = service
        .status
        .as_ref()?
        .load_balancer
        .as_ref()?
        .ingress
        .as_ref()?;
    ingress.first()?.ip.clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_get_addresses_of_pools_and_give_them_back() {
    let cluster = Cluster::start().await;
    let definitions: Api<CustomResourceDefinition> = Api::all(cluster.client());
    definitions
        .create(&PostParams::default(), &load_balancer_ip_pools().unwrap())
        .await
        .unwrap();
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(
        "skep.io",
        "v1alpha1",
        "LoadBalancerIPPool",
    ));
    let pools: Api<DynamicObject> = Api::all_with(cluster.client(), &kind);
    let services: Api<Service> = Api::default_namespaced(cluster.client());
    for name in ["a", "b"] {
        let service = json!({
            "metadata": {"name": name},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
        });
        services
            .create(&PostParams::default(), &from_value(service).unwrap())
            .await
            .unwrap();
    }
    let pool = |addresses: &str| -> DynamicObject {
        from_value(json!({
            "apiVersion": "skep.io/v1alpha1",
            "kind": "LoadBalancerIPPool",
            "metadata": {"name": "p"},
            "spec": {"addresses": [addresses]},
        }))
        .unwrap()
    };
    eventually("pools are served", async || {
        pools.list(&Default::default()).await.is_ok()
    })
    .await;
    let refused = pools
        .create(&PostParams::default(), &pool("192.0.2.7-192.0.2.x"))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("spec.addresses[0]") && refused.contains("must be a prefix such as"),
        "{refused}"
    );

    pools
        .create(&PostParams::default(), &pool("192.0.2.7-192.0.2.7"))
        .await
        .unwrap();
    let address_of = async |name: &str| address(&services.get(name).await.unwrap());
    eventually("one has the only address", async || {
        address_of("a").await.is_some() || address_of("b").await.is_some()
    })
    .await;
    let (first, second) = if address_of("a").await.is_some() {
        ("a", "b")
    } else {
        ("b", "a")
    };
    assert_eq!(address_of(first).await.unwrap(), "192.0.2.7");
    eventually("the other is told why", async || {
        let status = services
            .get(second)
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        let conditions = status.conditions.unwrap_or_default();
        conditions.iter().any(|one| {
            one.reason == "AllocationFailed" && one.message.contains("a free IPv4 address")
        })
    })
    .await;
    services
        .delete(first, &DeleteParams::default())
        .await
        .unwrap();
    eventually("the other has it now", async || {
        address_of(second).await.is_some()
    })
    .await;

    let internal = Patch::Merge(json!({"spec": {"type": "ClusterIP"}}));
    services
        .patch(second, &PatchParams::default(), &internal)
        .await
        .unwrap();
    eventually("nothing is left of it", async || {
        let status = services
            .get(second)
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        status.conditions.unwrap_or_default().is_empty()
    })
    .await;
    cluster.stop().await;
}
