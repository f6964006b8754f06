//! ServiceCIDRs, and the IPAddress of each cluster IP.

use serde_json::{Value, json};

use crate::harness::{Server, eventually};
use skep_store::Storage;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";
const RANGES: &str = "/apis/networking.k8s.io/v1/servicecidrs";

fn service(name: &str, ip: &Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"clusterIP": ip, "ports": [{"port": 80}]}})
}

#[tokio::test]
async fn a_cluster_ip_has_an_address_object_as_long_as_its_service_lives() {
    let server = Server::start().await;
    let created = server.create(SERVICES, &service("a", &Value::Null)).await;
    let ip = created["spec"]["clusterIP"].as_str().unwrap();
    let path = format!("{ADDRESSES}/{ip}");
    let (code, address) = server.json("GET", &path, &Value::Null).await;
    let parent = json!({"resource": "services", "namespace": "default", "name": "a"});
    assert_eq!(
        (code, &address["spec"]["parentRef"]),
        (200, &parent),
        "{address}"
    );
    assert_eq!(
        address["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"],
        "IPv4"
    );
    assert_eq!(
        address["metadata"]["labels"]["ipaddress.kubernetes.io/managed-by"],
        "ipallocator.k8s.io"
    );

    // The IPAddress is restored if it is deleted.
    assert_eq!(server.code("DELETE", &path).await, 200);
    eventually("the address is restored", async || {
        server.code("GET", &path).await == 200
    })
    .await;
    assert_eq!(
        server
            .json("POST", SERVICES, &service("b", &ip.into()))
            .await
            .0,
        422
    );

    server
        .json("DELETE", &format!("{SERVICES}/a"), &Value::Null)
        .await;
    assert_eq!(server.code("GET", &path).await, 404);
}

#[tokio::test]
async fn whoever_creates_an_address_reserves_it() {
    let server = Server::start().await;
    let address = json!({"metadata": {"name": "10.96.0.77"},
        "spec": {"parentRef": {"group": "example.com", "resource": "gateways", "name": "g"}}});
    server.create(ADDRESSES, &address).await;
    let (code, refused) = server
        .json("POST", SERVICES, &service("a", &"10.96.0.77".into()))
        .await;
    assert_eq!(code, 422, "{refused}");
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .ends_with("provided IP is already allocated"),
        "{refused}"
    );
}

#[tokio::test]
async fn a_further_range_is_used_until_it_is_deleted() {
    let server = Server::start().await;
    let ip = Value::from("203.0.113.10");
    let (code, refused) = server.json("POST", SERVICES, &service("a", &ip)).await;
    assert_eq!(code, 422, "{refused}");
    let range = json!({"metadata": {"name": "more", "finalizers": ["example.com/held"]},
        "spec": {"cidrs": ["203.0.113.0/24"]}});
    server.create(RANGES, &range).await;
    let (code, created) = server.json("POST", SERVICES, &service("a", &ip)).await;
    assert_eq!(
        (code, &created["spec"]["clusterIP"]),
        (201, &ip),
        "{created}"
    );

    server
        .json("DELETE", &format!("{RANGES}/more"), &Value::Null)
        .await;
    assert_eq!(
        server
            .json("POST", SERVICES, &service("b", &"203.0.113.11".into()))
            .await
            .0,
        422
    );
}

#[tokio::test]
async fn a_start_restores_missing_addresses() {
    let server = Server::start().await;
    let (_, created) = server
        .json("POST", SERVICES, &service("a", &Value::Null))
        .await;
    let ip = created["spec"]["clusterIP"].as_str().unwrap();
    server.api.shutdown();
    let key = format!("/registry/networking.k8s.io/ipaddresses/{ip}");
    let delete = skep_store::Op::Delete {
        start: key.into(),
        end: None,
    };
    let txn = skep_store::Txn {
        success: vec![delete],
        ..skep_store::Txn::default()
    };
    server.store.txn(txn).await.unwrap();

    let restarted = server.restarted().await;
    let client = restarted.client("admin", &["system:masters"]);
    let addresses: kube::Api<k8s_openapi::api::networking::v1::IPAddress> = kube::Api::all(client);
    assert_eq!(addresses.get(ip).await.unwrap().spec.parent_ref.name, "a");
}
