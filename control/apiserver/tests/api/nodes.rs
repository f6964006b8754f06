//! Nodes, and machines that join as nodes: tokens, certificate requests, and what a node may
//! change.

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Secret};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::json;
use skep_codec::from_value;

use crate::harness::{Server, refused};
use crate::listening::Listening;

fn request(user: &str) -> CertificateSigningRequest {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, user);
    let pem = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap();
    let mut csr: CertificateSigningRequest = from_value(json!({
        "metadata": {"generateName": "csr-"},
        "spec": {
            "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
            "usages": ["client auth"],
            "username": "system:admin",
        },
    }))
    .unwrap();
    csr.spec.request = ByteString(pem.into_bytes());
    csr
}

#[tokio::test]
async fn a_bootstrap_token_only_allows_certificate_requests() {
    let listening = Listening::start().await;
    let server = &listening.server;
    let secret: Secret = from_value(json!({
        "metadata": {"name": "bootstrap-token-abcdef"},
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {
            "token-id": "abcdef",
            "token-secret": "0123456789abcdef",
            "usage-bootstrap-authentication": "true",
        },
    }))
    .unwrap();
    let secrets: Api<Secret> = Api::namespaced(server.client(), "kube-system");
    secrets
        .create(&PostParams::default(), &secret)
        .await
        .unwrap();

    let holder = listening.client_with("abcdef.0123456789abcdef").await;
    let requests: Api<CertificateSigningRequest> = Api::all(holder.clone());
    let created = requests
        .create(&PostParams::default(), &request("system:node:a"))
        .await
        .unwrap();
    assert_eq!(
        created.spec.username.as_deref(),
        Some("system:bootstrap:abcdef"),
        "the server sets the requester"
    );
    let name = created.metadata.name.unwrap();
    let approve = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let approve = Patch::Merge(&approve);
    let own = requests
        .patch_subresource("approval", &name, &PatchParams::default(), &approve)
        .await;
    assert_eq!(refused(own).0, 403);
    assert_eq!(refused(Api::<Node>::all(holder).get("a").await).0, 403);
    let wrong = Api::<CertificateSigningRequest>::all(
        listening.client_with("abcdef.0123456789abcdeg").await,
    );
    assert_eq!(refused(wrong.get(&name).await).0, 401);

    let requests: Api<CertificateSigningRequest> = Api::all(server.client());
    let approved = requests
        .patch_subresource("approval", &name, &PatchParams::default(), &approve)
        .await
        .unwrap();
    assert_eq!(
        approved.status.unwrap().conditions.unwrap()[0].type_,
        "Approved"
    );
    secrets
        .delete("bootstrap-token-abcdef", &Default::default())
        .await
        .unwrap();
    let late = Api::<CertificateSigningRequest>::all(
        listening.client_with("abcdef.0123456789abcdef").await,
    );
    assert_eq!(refused(late.get(&name).await).0, 401);
}

fn node(name: &str, range: &str) -> Node {
    from_value(json!({"metadata": {"name": name}, "spec": {"podCIDRs": [range]}})).unwrap()
}

#[tokio::test]
async fn a_node_can_only_change_its_own_objects() {
    let server = Server::start().await;
    let a = server.api.client("system:node:a", &["system:nodes"]);
    let nodes: Api<Node> = Api::all(a.clone());
    nodes
        .create(&PostParams::default(), &node("a", "10.42.0.0/24"))
        .await
        .unwrap();
    let (code, message) = refused(
        nodes
            .create(&PostParams::default(), &node("b", "10.42.1.0/24"))
            .await,
    );
    assert_eq!(
        (
            code,
            message.contains("node \"a\" is not allowed to modify node \"b\"")
        ),
        (403, true),
        "{message}"
    );
    let all: Api<Node> = Api::all(server.client());
    all.create(&PostParams::default(), &node("b", "10.42.1.0/24"))
        .await
        .unwrap();
    let taint = Patch::Merge(json!({"metadata": {"labels": {"x": "y"}}}));
    nodes
        .patch("a", &PatchParams::default(), &taint)
        .await
        .unwrap();
    assert_eq!(
        refused(nodes.patch("b", &PatchParams::default(), &taint).await).0,
        403
    );
    assert_eq!(refused(nodes.get("b").await).0, 403);

    let pod = |name: &str, node: &str| -> Pod {
        from_value(json!({
            "metadata": {"name": name},
            "spec": {
                "nodeName": node,
                "containers": [{
                    "name": "c",
                    "image": "i",
                    "envFrom": [{"configMapRef": {"name": format!("of-{name}")}}],
                }],
            },
        }))
        .unwrap()
    };
    let admin: Api<Pod> = Api::default_namespaced(server.client());
    for (name, node) in [("mine", "a"), ("other", "b")] {
        admin
            .create(&PostParams::default(), &pod(name, node))
            .await
            .unwrap();
        let map: ConfigMap =
            from_value(json!({"metadata": {"name": format!("of-{name}")}})).unwrap();
        server
            .config_maps()
            .create(&PostParams::default(), &map)
            .await
            .unwrap();
    }
    let pods: Api<Pod> = Api::default_namespaced(a.clone());
    let running = Patch::Merge(json!({"status": {"phase": "Running"}}));
    pods.patch_status("mine", &PatchParams::default(), &running)
        .await
        .unwrap();
    assert_eq!(
        refused(
            pods.patch_status("other", &PatchParams::default(), &running)
                .await
        )
        .0,
        403
    );
    assert_eq!(
        refused(pods.delete("other", &Default::default()).await).0,
        403
    );
    assert_eq!(
        refused(
            pods.create(&PostParams::default(), &pod("third", "b"))
                .await
        )
        .0,
        403
    );
    let maps: Api<ConfigMap> = Api::default_namespaced(a);
    maps.get("of-mine").await.unwrap();
    assert_eq!(refused(maps.get("of-other").await).0, 403);
}

#[tokio::test]
async fn a_node_reads_only_the_claims_of_its_pods_and_deletes_only_its_slices() {
    let server = Server::start().await;
    let a = server.api.client("system:node:a", &["system:nodes"]);
    let admin: Api<Pod> = Api::default_namespaced(server.client());
    let entries = json!([{"name": "c", "resourceClaimTemplateName": "t"}]);
    let spec = json!({
        "nodeName": "a",
        "resourceClaims": entries,
        "containers": [{"name": "c", "image": "i"}],
    });
    let pod = from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
    admin.create(&PostParams::default(), &pod).await.unwrap();
    let named = Patch::Merge(
        json!({"status": {"resourceClaimStatuses": [{"name": "c", "resourceClaimName": "x"}]}}),
    );
    let pods: Api<Pod> = Api::default_namespaced(a.clone());
    let (code, message) = refused(
        pods.patch_status("p", &PatchParams::default(), &named)
            .await,
    );
    assert_eq!(
        (
            code,
            message.contains("cannot update resource claim statuses")
        ),
        (403, true),
        "{message}"
    );
    let claims: Api<ResourceClaim> = Api::default_namespaced(a.clone());
    assert_eq!(refused(claims.get("x").await).0, 403);
    admin
        .patch_status("p", &PatchParams::default(), &named)
        .await
        .unwrap();
    // A read waits until the cache has the write.
    admin.get("p").await.unwrap();
    assert_eq!(refused(claims.get("x").await).0, 404);

    let all: Api<ResourceSlice> = Api::all(server.client());
    for node in ["a", "b"] {
        let spec = json!({
            "driver": "d.io",
            "nodeName": node,
            "pool": {"name": node, "generation": 1, "resourceSliceCount": 1},
        });
        let slice = from_value(json!({"metadata": {"name": node}, "spec": spec})).unwrap();
        all.create(&PostParams::default(), &slice).await.unwrap();
    }
    let slices: Api<ResourceSlice> = Api::all(a);
    let delete = async |fields: &str| {
        slices
            .delete_collection(&Default::default(), &ListParams::default().fields(fields))
            .await
    };
    assert_eq!(refused(delete("spec.nodeName=b").await).0, 403);
    delete("spec.nodeName=a,spec.driver!=other.io")
        .await
        .unwrap();
    let left = all.list(&ListParams::default()).await.unwrap().items;
    assert_eq!(
        left.iter()
            .filter_map(|slice| slice.metadata.name.as_deref())
            .collect::<Vec<_>>(),
        ["b"]
    );
}

#[tokio::test]
async fn pod_ranges_of_nodes_are_unique() {
    let server = Server::start().await;
    let nodes: Api<Node> = Api::all(server.client());
    nodes
        .create(&PostParams::default(), &node("a", "10.42.0.0/24"))
        .await
        .unwrap();
    let taken = "the CIDR is allocated to another node";
    let (code, message) = refused(
        nodes
            .create(&PostParams::default(), &node("b", "10.42.0.0/24"))
            .await,
    );
    assert_eq!((code, message.contains(taken)), (422, true), "{message}");
    nodes
        .create(
            &PostParams::default(),
            &from_value(json!({"metadata": {"name": "b"}})).unwrap(),
        )
        .await
        .unwrap();
    let patch =
        |range: &str| Patch::Merge(json!({"spec": {"podCIDR": range, "podCIDRs": [range]}}));
    assert_eq!(
        refused(
            nodes
                .patch("b", &PatchParams::default(), &patch("10.42.0.0/24"))
                .await
        )
        .0,
        422
    );
    nodes.delete("a", &Default::default()).await.unwrap();
    nodes
        .patch("b", &PatchParams::default(), &patch("10.42.0.0/24"))
        .await
        .unwrap();
}
