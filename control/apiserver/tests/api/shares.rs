//! Shares of the store, and the cost of authorization (ADR 406).

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Node, Pod};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role};
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use skep_apiserver::Options;
use skep_shares::CHARGED_TO;

use crate::harness::{Server, options};
use crate::ownership::{create, expect};

const MIB: usize = 1 << 20;

/// A server whose store has this quota, with the namespace `other`, and a user with all rights who
/// is no administrator.
async fn start(quota_mib: u64) -> (Server, Client) {
    let server = Server::start_with(Options {
        store_quota_bytes: Some(quota_mib << 20),
        ..options(&["ServiceAccount"])
    })
    .await;
    let namespace = json!({"metadata": {"name": "other"}});
    expect(
        &create(&Api::<Namespace>::all(server.client()), namespace).await,
        "",
    );
    grant(&server, "Group", "tenants", "cluster-admin").await;
    let tenant = server.api.client("jane", &["tenants"]);
    (server, tenant)
}

async fn grant(server: &Server, kind: &str, name: &str, role: &str) {
    let binding = json!({
        "metadata": {"name": format!("test-{role}")},
        "subjects": [{"kind": kind, "name": name}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
    });
    let bindings = Api::<ClusterRoleBinding>::all(server.client());
    expect(&create(&bindings, binding).await, "");
}

/// The metadata of an object of about a quarter of a MiB.
fn padded() -> Value {
    json!({"generateName": "x-", "annotations": {"padding": "x".repeat(MIB / 4 - 4_096)}})
}

/// Creates objects until one is refused. Returns their number and the refusal.
async fn fill<K>(api: &Api<K>, object: Value) -> (usize, String)
where
    K: kube::Resource + Clone + serde::Serialize + serde::de::DeserializeOwned + std::fmt::Debug,
{
    for count in 0..200 {
        let refusal = create(api, object.clone()).await;
        if !refusal.is_empty() {
            return (count, refusal);
        }
    }
    panic!("nothing was refused");
}

#[tokio::test]
async fn a_namespace_fills_only_its_own_share_of_the_store() {
    let (server, tenant) = start(8).await;
    let own = Api::<ConfigMap>::default_namespaced(tenant.clone());
    // Nobody can name another payer.
    let mut metadata = padded();
    metadata["annotations"][CHARGED_TO] = "system:node:a".into();
    let (count, refusal) = fill(&own, json!({"metadata": metadata})).await;
    expect(&refusal, "share of the store for namespace \"default\"");
    assert!((10..=12).contains(&count), "{count}");

    let other = Api::<ConfigMap>::namespaced(tenant, "other");
    expect(&create(&other, json!({"metadata": padded()})).await, "");

    // The payers follow from the objects, so a new server knows them.
    let restarted = server
        .restarted_with(Options {
            store_quota_bytes: Some(8 << 20),
            ..options(&[])
        })
        .await;
    let again = Api::<ConfigMap>::default_namespaced(restarted.client("jane", &["tenants"]));
    expect(
        &create(&again, json!({"metadata": padded()})).await,
        "share of the store",
    );

    for stored in own
        .list(&ListParams::default())
        .await
        .unwrap()
        .items
        .iter()
        .take(2)
    {
        assert!(!stored.annotations().contains_key(CHARGED_TO));
        let name = stored.name_any();
        own.delete(&name, &DeleteParams::default()).await.unwrap();
    }
    expect(&create(&own, json!({"metadata": padded()})).await, "");
}

#[tokio::test]
async fn a_node_and_a_token_fill_only_their_own_share_of_the_store() {
    let (server, tenant) = start(1_024).await;
    let [first, second] = ["a", "b"].map(|name| {
        let user = format!("system:node:{name}");
        server.api.client(&user, &["system:nodes"])
    });
    let node = json!({"metadata": {"name": "a"}});
    expect(&create(&Api::<Node>::all(first.clone()), node).await, "");

    let event =
        |namespace| json!({"metadata": padded(), "involvedObject": {"namespace": namespace}});
    let events = |client: &Client, namespace| Api::<Event>::namespaced(client.clone(), namespace);
    let (count, refusal) = fill(&events(&first, "default"), event("default")).await;
    expect(&refusal, "share of the store for user \"system:node:a\"");
    assert!((90..=100).contains(&count), "{count}");
    for (client, namespace) in [
        (&first, "other"),
        (&second, "default"),
        (&tenant, "default"),
    ] {
        expect(
            &create(&events(client, namespace), event(namespace)).await,
            "",
        );
    }

    // What a node writes for itself has no finalizers, and ends with its Node.
    let unregistered = Api::<Lease>::namespaced(second, "kube-node-lease");
    let refusal = create(&unregistered, json!({"metadata": {"name": "b"}})).await;
    expect(&refusal, "node \"b\" is not registered");
    let leases = Api::<Lease>::namespaced(first, "kube-node-lease");
    let kept = json!({"metadata": {"name": "a", "finalizers": ["example.com/keep"]}});
    expect(
        &create(&leases, kept).await,
        "not allowed to set finalizers",
    );
    expect(
        &create(&leases, json!({"metadata": {"name": "a"}})).await,
        "",
    );
    let lease = leases.get("a").await.unwrap();
    let node = Api::<Node>::all(server.client()).get("a").await.unwrap();
    assert_eq!(Some(&lease.owner_references()[0].uid), node.uid().as_ref());
    assert_eq!(lease.annotations()[CHARGED_TO], "system:node:a");

    grant(
        &server,
        "Group",
        "system:bootstrappers",
        "system:node-bootstrapper",
    )
    .await;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let request = rcgen::CertificateParams::default().serialize_request(&key);
    let pem = k8s_openapi::ByteString(request.unwrap().pem().unwrap().into_bytes());
    let spec = json!({"request": pem, "signerName": "example.com/x", "usages": ["client auth"]});
    let request = json!({"metadata": padded(), "spec": spec});
    let requests = |token| {
        let client = server.api.client(token, &["system:bootstrappers"]);
        Api::<CertificateSigningRequest>::all(client)
    };
    let (_, refusal) = fill(&requests("system:bootstrap:first"), request.clone()).await;
    expect(
        &refusal,
        "share of the store for user \"system:bootstrap:first\"",
    );
    expect(
        &create(&requests("system:bootstrap:second"), request).await,
        "",
    );
}

#[tokio::test]
async fn a_node_cannot_fill_a_namespaces_share_with_the_status_of_its_pods() {
    let (server, _) = start(1_024).await;
    let spec = json!({"nodeName": "a", "containers": [{"name": "c", "image": "i"}]});
    let pod = json!({"metadata": {"name": "p"}, "spec": spec});
    let pods = Api::<Pod>::default_namespaced;
    expect(&create(&pods(server.client()), pod).await, "");

    let node = pods(server.api.client("system:node:a", &["system:nodes"]));
    let report = async |kib: usize| {
        let patch = Patch::Merge(json!({"status": {"message": "x".repeat(kib << 10)}}));
        let params = PatchParams::default();
        node.patch_status("p", &params, &patch).await.map(drop)
    };
    report(120).await.unwrap();
    let refusal = report(130).await.unwrap_err().to_string();
    expect(&refusal, "larger than the rest of the object");
}

#[tokio::test]
async fn a_role_with_many_combinations_is_refused_with_a_short_message() {
    let (server, _) = start(1_024).await;
    let rule = json!({"apiGroups": ["*"], "resources": ["roles"], "verbs": ["create"]});
    let editor = json!({"metadata": {"name": "roles"}, "rules": [rule]});
    let cluster_roles = Api::<ClusterRole>::all(server.client());
    expect(&create(&cluster_roles, editor).await, "");
    grant(&server, "User", "joe", "roles").await;

    let ten = Vec::from_iter((0..10).map(|number| format!("x{number}")));
    let rule = json!({"apiGroups": ten, "resources": ten, "resourceNames": ten, "verbs": ten});
    let roles = Api::<Role>::default_namespaced(server.api.client("joe", &[]));
    let refusal = create(&roles, json!({"metadata": {"name": "r"}, "rules": [rule]})).await;
    expect(&refusal, "permissions not currently held");
    assert!(refusal.len() < 64 << 10, "{}", refusal.len());
}
