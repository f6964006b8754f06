//! Checks of what nodes and tenants claim: mirror pods, tokens, and addresses.

use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, Secret, Service, ServiceAccount};
use k8s_openapi::api::rbac::v1::RoleBinding;
use k8s_openapi::api::storage::v1::CSIDriver;
use kube::api::{Api, Patch, PatchParams, PostParams};
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_apiserver::Options;
use skep_codec::from_value;

use crate::harness::{Server, options};

const MIRROR: &str = "kubernetes.io/config.mirror";

/// A server with the ready nodes `a` and `b`, and the client of `a`.
async fn start(deny_external_ips: bool) -> (Server, Client) {
    let pod_ranges = vec![("10.42.0.0/16".parse().unwrap(), 24)];
    let external_ip_cidrs = vec!["198.51.100.0/24".parse().unwrap()];
    let server = Server::start_with(Options {
        pod_ranges,
        external_ip_cidrs,
        deny_external_ips,
        ..options(&["ServiceAccount"])
    })
    .await;
    for (name, number) in [("a", 1), ("b", 2)] {
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": format!("192.0.2.1{number}")}],
            "conditions": [{"type": "Ready", "status": "True"}],
        });
        let node = json!({
            "metadata": {"name": name},
            "spec": {"podCIDRs": [format!("10.42.{number}.0/24")]},
            "status": status,
        });
        assert_eq!(create(&Api::<Node>::all(server.client()), node).await, "");
    }
    // A read waits until the cache has all writes.
    Api::<Node>::all(server.client()).get("b").await.unwrap();
    let node = server.api.client("system:node:a", &["system:nodes"]);
    (server, node)
}

/// A client with all rights in the namespace `default`.
async fn tenant(server: &Server) -> Client {
    let binding = json!({
        "metadata": {"name": "jane"},
        "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "cluster-admin",
        },
    });
    assert_eq!(
        create(
            &Api::<RoleBinding>::default_namespaced(server.client()),
            binding
        )
        .await,
        ""
    );
    server.api.client("jane", &[])
}

/// The message of a refusal, or nothing.
fn message<T>(result: kube::Result<T>) -> String {
    match result {
        Ok(_) => String::new(),
        Err(kube::Error::Api(status)) => status.message,
        Err(error) => panic!("{error}"),
    }
}

pub(crate) async fn create<K>(api: &Api<K>, object: Value) -> String
where
    K: Resource + Clone + Serialize + DeserializeOwned + std::fmt::Debug,
{
    message(
        api.create(&PostParams::default(), &from_value(object).unwrap())
            .await,
    )
}

#[track_caller]
pub(crate) fn expect(message: &str, part: &str) {
    assert!(
        message.contains(part) && message.is_empty() == part.is_empty(),
        "{message:?} should say {part:?}"
    );
}

fn pod(name: &str, is_mirror: bool, mut spec: Value) -> Value {
    spec["nodeName"] = "a".into();
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    json!({
        "metadata": {
            "name": name,
            "annotations": if is_mirror { json!({MIRROR: "1"}) } else { json!({}) },
        },
        "spec": spec,
    })
}

async fn token(client: &Client, pod: &Pod, audiences: &[&str]) -> String {
    let bound = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "name": pod.metadata.name,
        "uid": pod.metadata.uid,
    });
    let request: TokenRequest =
        from_value(json!({"spec": {"audiences": audiences, "boundObjectRef": bound}})).unwrap();
    let accounts = Api::<ServiceAccount>::default_namespaced(client.clone());
    message::<TokenRequest>(
        accounts
            .create_subresource("token", "default", &PostParams::default(), &request)
            .await,
    )
}

#[tokio::test]
async fn a_mirror_pod_refers_to_nothing() {
    let (server, node) = start(false).await;
    let pods = Api::<Pod>::default_namespaced(node.clone());
    let volume = |kind: &str, source: Value| json!({"volumes": [{"name": "v", kind: source}]});
    for (spec, resource) in [
        (json!({"serviceAccountName": "default"}), "serviceaccounts"),
        (json!({"imagePullSecrets": [{"name": "s"}]}), "secrets"),
        (
            volume("projected", json!({"sources": [{"secret": {"name": "s"}}]})),
            "secrets",
        ),
        (
            volume(
                "csi",
                json!({"driver": "d", "nodePublishSecretRef": {"name": "s"}}),
            ),
            "secrets",
        ),
        (volume("configMap", json!({"name": "s"})), "configmaps"),
        (
            volume("persistentVolumeClaim", json!({"claimName": "s"})),
            "persistentvolumeclaims",
        ),
        (
            json!({"resourceClaims": [{"name": "c", "resourceClaimName": "s"}]}),
            "resourceclaims",
        ),
    ] {
        expect(
            &create(&pods, pod("m", true, spec)).await,
            &format!("can not create pods that reference {resource}"),
        );
    }
    expect(&create(&pods, pod("m", true, json!({}))).await, "");
    let plain = Patch::Merge(json!({"metadata": {"annotations": {MIRROR: null}}}));
    expect(
        &message(
            pods.patch_status("m", &PatchParams::default(), &plain)
                .await,
        ),
        "mirror pod annotation",
    );

    // A mirror pod that was stored earlier grants its node nothing either.
    let admin = Api::<Pod>::default_namespaced(server.client());
    expect(
        &create(
            &admin,
            pod("old", true, json!({"imagePullSecrets": [{"name": "s"}]})),
        )
        .await,
        "",
    );
    expect(
        &create(
            &Api::<ServiceAccount>::default_namespaced(server.client()),
            json!({"metadata": {"name": "default"}}),
        )
        .await,
        "",
    );
    expect(
        &message(
            Api::<Secret>::default_namespaced(node.clone())
                .get("s")
                .await,
        ),
        "no relationship",
    );
    let mirror = admin.get("m").await.unwrap();
    expect(&token(&node, &mirror, &[]).await, "no relationship");
    expect(
        &token(&server.client(), &mirror, &[]).await,
        "cannot bind token",
    );
}

#[tokio::test]
async fn a_node_gets_tokens_only_for_the_audiences_of_its_pod() {
    let (server, node) = start(false).await;
    create(
        &Api::<ServiceAccount>::default_namespaced(server.client()),
        json!({"metadata": {"name": "default"}}),
    )
    .await;
    let driver =
        json!({"metadata": {"name": "d"}, "spec": {"tokenRequests": [{"audience": "storage"}]}});
    expect(
        &create(&Api::<CSIDriver>::all(server.client()), driver).await,
        "",
    );
    let projected =
        json!({"sources": [{"serviceAccountToken": {"path": "t", "audience": "vault"}}]});
    let volumes =
        json!([{"name": "v", "projected": projected}, {"name": "w", "csi": {"driver": "d"}}]);
    let pods = Api::<Pod>::default_namespaced(server.client());
    expect(
        &create(&pods, pod("p", false, json!({"volumes": volumes}))).await,
        "",
    );
    let pod = pods.get("p").await.unwrap();
    let unknown = "not found in pod spec";
    for (audiences, refusal) in [
        (&["vault"][..], ""),
        (&["storage"], ""),
        (&["cloud"], unknown),
        (&[], unknown),
        (&["vault", "a"], "0 or 1"),
    ] {
        expect(&token(&node, &pod, audiences).await, refusal);
    }
}

#[tokio::test]
async fn a_node_claims_no_address_of_others() {
    let (server, node) = start(false).await;
    let nodes = Api::<Node>::all(node.clone());
    for (address, refusal) in [
        ("192.0.2.12", "node \"b\""),
        ("10.42.2.5", "pods"),
        ("10.96.0.1", "cluster IPs"),
        ("::ffff:192.0.2.98", "IPv4-mapped"),
        ("a.test", "unicast IP"),
        ("ff02::1", "unicast IP"),
        ("192.0.2.99", ""),
    ] {
        let patch = Patch::Merge(
            json!({"status": {"addresses": [{"type": "InternalIP", "address": address}]}}),
        );
        expect(
            &message(
                nodes
                    .patch_status("a", &PatchParams::default(), &patch)
                    .await,
            ),
            refusal,
        );
    }
    let third = Api::<Node>::all(server.api.client("system:node:c", &["system:nodes"]));
    let other = "can only ask for a /24 in 10.42.0.0/16";
    for (cidr, refusal) in [
        ("10.42.2.0/25", other),
        ("10.43.0.0/24", other),
        ("10.42.2.0/24", "another node"),
        ("10.42.3.0/24", ""),
    ] {
        expect(
            &create(
                &third,
                json!({"metadata": {"name": "c"}, "spec": {"podCIDRs": [cidr]}}),
            )
            .await,
            refusal,
        );
    }

    create(
        &Api::<Pod>::default_namespaced(server.client()),
        pod("p", false, json!({})),
    )
    .await;
    create(
        &Api::<Pod>::default_namespaced(server.client()),
        pod("host", false, json!({"hostNetwork": true})),
    )
    .await;
    for (ip, refusal) in [
        ("10.42.2.5", "the range of pods"),
        ("192.0.2.12", "node \"b\""),
        ("192.0.2.99", ""),
    ] {
        let patch = Patch::Merge(json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}}));
        let pods = Api::<Pod>::default_namespaced(node.clone());
        expect(
            &message(
                pods.patch_status("host", &PatchParams::default(), &patch)
                    .await,
            ),
            refusal,
        );
    }
    let undeletable = Patch::Merge(json!({"metadata": {"finalizers": ["example.test/a"]}}));
    expect(
        &message(
            nodes
                .patch("a", &PatchParams::default(), &undeletable)
                .await,
        ),
        "finalizers",
    );
    let tenant = tenant(&server).await;
    for (client, ip, refusal) in [
        (&node, "10.42.2.5", "not in a pod CIDR"),
        (&node, "10.42.1.5", ""),
        (&tenant, "10.42.1.6", "only the pod's node"),
        (&server.client(), "10.42.1.6", ""),
    ] {
        let patch = Patch::Merge(json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}}));
        let pods = Api::<Pod>::default_namespaced(client.clone());
        expect(
            &message(
                pods.patch_status("p", &PatchParams::default(), &patch)
                    .await,
            ),
            refusal,
        );
    }
}

#[tokio::test]
async fn a_node_takes_neither_the_key_nor_the_address_of_an_encrypting_node() {
    let (server, node) = start(false).await;
    let keyed = |key: &str| json!({"network.skep.io/wireguard-key-1": format!("{key},1")});
    let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.26"}]});
    let own = Api::<Node>::all(node);
    let all = Api::<Node>::all(server.client());
    create(
        &all,
        json!({"metadata": {"name": "z", "annotations": keyed("z")}, "status": status}),
    )
    .await;
    all.get("z").await.unwrap();
    let claim = Patch::Merge(json!({"status": status}));
    expect(
        &message(own.patch_status("a", &PatchParams::default(), &claim).await),
        "delete that Node",
    );
    for (key, refusal) in [("z", "belongs to node \"z\""), ("a", "")] {
        let patch = Patch::Merge(json!({"metadata": {"annotations": keyed(key)}}));
        expect(
            &message(own.patch("a", &PatchParams::default(), &patch).await),
            refusal,
        );
    }
}

fn service(ip: &str, port: u16) -> Value {
    json!({
        "metadata": {"generateName": "s"},
        "spec": {"externalIPs": [ip], "ports": [{"port": port}]},
    })
}

#[tokio::test]
async fn a_service_claims_no_address_of_the_cluster() {
    let (server, _) = start(false).await;
    let [admin, tenant] =
        [server.client(), tenant(&server).await].map(Api::<Service>::default_namespaced);
    for (api, ip, port, refusal) in [
        (&admin, "10.96.0.77", 80, "the range of cluster IPs"),
        (&admin, "10.42.1.5", 80, "the range of pods"),
        (&admin, "192.0.2.1", 6443, "belongs to the API server"),
        (&admin, "192.0.2.11", 80, ""),
        (&tenant, "192.0.2.11", 80, "nodes/addresses"),
        (&tenant, "192.0.2.1", 22, "nodes/addresses"),
        (&tenant, "198.51.100.1", 80, ""),
        (&tenant, "203.0.113.1", 80, "services/externalips"),
        (&tenant, "2001:db8::1", 80, "--external-ip-cidrs"),
        (&tenant, "::ffff:198.51.100.1", 80, "IPv4-mapped"),
        (&admin, "203.0.113.1", 80, ""),
    ] {
        expect(&create(api, service(ip, port)).await, refusal);
    }
    let granted = admin
        .create(
            &PostParams::default(),
            &from_value(service("192.0.2.12", 80)).unwrap(),
        )
        .await
        .unwrap();
    let name = granted.metadata.name.unwrap();
    let params = PatchParams::default();
    let label = Patch::Merge(json!({"metadata": {"labels": {"a": "b"}}}));
    expect(&message(tenant.patch(&name, &params, &label).await), "");
    let port = Patch::Merge(json!({"spec": {"ports": [{"port": 22}]}}));
    expect(
        &message(tenant.patch(&name, &params, &port).await),
        "nodes/addresses",
    );
    let elsewhere = Api::<Service>::namespaced(server.client(), "kube-public");
    expect(&create(&elsewhere, service("198.51.100.2", 80)).await, "");
    elsewhere.list(&Default::default()).await.unwrap();
    let later = Patch::Merge(json!({"spec": {"externalIPs": ["198.51.100.2"]}}));
    expect(
        &message(tenant.patch(&name, &params, &later).await),
        "a Service in another namespace",
    );
    tenant
        .patch(
            &name,
            &params,
            &Patch::Merge(json!({"spec": {"type": "LoadBalancer"}})),
        )
        .await
        .unwrap();
    let balancer =
        Patch::Merge(json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.96.0.1"}]}}}));
    expect(
        &message(tenant.patch_status(&name, &params, &balancer).await),
        "the range of cluster IPs",
    );
    let balancer =
        Patch::Merge(json!({"status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.2"}]}}}));
    expect(
        &message(tenant.patch_status(&name, &params, &balancer).await),
        "services/externalips",
    );
    let controllers = Api::<Service>::default_namespaced(
        server.api.client("system:kube-controller-manager", &[]),
    );
    expect(
        &message(controllers.patch_status(&name, &params, &balancer).await),
        "",
    );

    let (denying, _) = start(true).await;
    let services = Api::<Service>::default_namespaced(denying.client());
    expect(
        &create(&services, service("198.51.100.1", 80)).await,
        "denied by admission control",
    );
}

#[tokio::test]
async fn only_a_selected_node_holds_an_address() {
    let (server, node) = start(false).await;
    let schema = json!({
        "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    });
    let definition = json!({
        "metadata": {"name": "egressaddresses.skep.io"},
        "spec": {
            "group": "skep.io",
            "scope": "Cluster",
            "names": {"kind": "EgressAddress", "plural": "egressaddresses"},
            "versions": [{
                "name": "v1alpha1",
                "served": true,
                "storage": true,
                "schema": schema,
            }],
        },
    });
    assert_eq!(
        server
            .json(
                "POST",
                "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
                &definition
            )
            .await
            .0,
        201
    );
    let egress = json!({
        "apiVersion": "skep.io/v1alpha1",
        "kind": "EgressAddress",
        "metadata": {"name": "e"},
        "spec": {
            "addresses": ["2001:db8::1"],
            "nodeSelector": {"matchLabels": {"edge": "true"}},
        },
    });
    let created = async {
        while server
            .json("POST", "/apis/skep.io/v1alpha1/egressaddresses", &egress)
            .await
            .0
            == 404
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), created)
        .await
        .unwrap();
    let nodes = Api::<Node>::all(server.client());
    let leases = Api::<Lease>::namespaced(node, "kube-node-lease");
    nodes.get("a").await.unwrap();
    let lease = |holder| {
        json!({
            "metadata": {
                "name": "address.skep.io.2001-db8-0-0-0-0-0-1",
                "labels": {"skep.io/address-election": ""},
                "annotations": {"skep.io/via": "10.42.1.2"},
            },
            "spec": {"holderIdentity": holder},
        })
    };
    expect(&create(&leases, lease("a")).await, "does not select node");
    let label = Patch::Merge(json!({"metadata": {"labels": {"edge": "true"}}}));
    nodes
        .patch("a", &PatchParams::default(), &label)
        .await
        .unwrap();
    nodes.get("a").await.unwrap();
    expect(&create(&leases, lease("b")).await, "holderIdentity must be");
    for (field, value, refusal) in [
        (
            "/metadata/name",
            json!("address.skep.io.2001-0db8-0-0-0-0-0-1"),
            "metadata.name",
        ),
        ("/metadata/labels", json!({}), "metadata.labels"),
        ("/metadata/annotations", json!({}), "metadata.annotations"),
        (
            "/metadata/annotations",
            json!({"skep.io/via": "10.42.2.2"}),
            "metadata.annotations",
        ),
        ("/spec", json!({}), "holderIdentity must be"),
    ] {
        let mut other = lease("a");
        *other.pointer_mut(field).unwrap() = value;
        expect(&create(&leases, other).await, refusal);
    }
    let mut kept = lease("a");
    kept["metadata"]["finalizers"] = json!(["example.com/keep"]);
    expect(
        &create(&leases, kept).await,
        "not allowed to set finalizers",
    );

    // It ends with its Node, whichever owner the node names.
    let mut foreign = lease("a");
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "b", "uid": "b"});
    foreign["metadata"]["ownerReferences"] = json!([owner]);
    let created = leases
        .create(&PostParams::default(), &from_value(foreign).unwrap())
        .await;
    let owners = created.unwrap().metadata.owner_references.unwrap();
    assert_eq!(Vec::from_iter(owners.iter().map(|it| &it.name)), ["a"]);
}

#[tokio::test]
async fn a_stored_external_ip_stays_with_a_warning_until_it_is_granted() {
    let (server, _) = start(false).await;
    let tenant = tenant(&server).await;
    let path = "/api/v1/namespaces/default/services";
    let (_, stored) = server.json("POST", path, &service("203.0.113.1", 80)).await;
    let patch = async |patch: Value| {
        let name = stored["metadata"]["name"].as_str().unwrap();
        let request = kube::core::Request::new(path).patch(
            name,
            &PatchParams::default(),
            &Patch::Merge(patch),
        );
        let response = tenant.send(request.unwrap().map(Into::into)).await.unwrap();
        (
            response.status().as_u16(),
            format!("{:?}", response.headers()).contains("services/externalips"),
        )
    };
    let port = json!({"spec": {"ports": [{"port": 81}]}});
    assert_eq!(
        patch(json!({"metadata": {"labels": {"a": "b"}}})).await,
        (200, true)
    );
    assert_eq!(patch(port.clone()).await, (403, false));
    let role = json!({"metadata": {"name": "ips"},
        "rules": [{"apiGroups": [""], "resources": ["services/externalips"], "verbs": ["use"]}]});
    let binding = json!({
        "metadata": {"name": "ips"},
        "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": "ips"},
    });
    for (plural, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        assert_eq!(
            server
                .json(
                    "POST",
                    &format!("/apis/rbac.authorization.k8s.io/v1/{plural}"),
                    &object
                )
                .await
                .0,
            201
        );
    }
    assert_eq!(patch(port).await, (200, false));
}

#[tokio::test]
async fn a_node_claims_nothing_through_its_cloud() {
    let (server, node) = start(false).await;
    let own = Api::<Node>::all(node);
    let params = PatchParams::default();
    let provider = |id: &str| json!({"spec": {"providerID": id}});
    let provided = |ips: &str| {
        json!({
            "metadata": {"annotations": {"alpha.kubernetes.io/provided-node-ip": ips}},
        })
    };
    Api::<Node>::all(server.client())
        .patch("b", &params, &Patch::Merge(provider("test://b")))
        .await
        .unwrap();
    for (patch, refusal) in [
        (provider("test://b"), "node \"b\""),
        (provider("test://a"), ""),
        (provided("192.0.2.12"), "node \"b\""),
        (provided("fd00::1,fd00::2,fd00::3,fd00::4"), "at most 4"),
        (provided("192.0.2.11,fd00::1,fd00::2,fd00::3"), ""),
    ] {
        expect(
            &message(own.patch("a", &params, &Patch::Merge(patch)).await),
            refusal,
        );
    }
}

#[tokio::test]
async fn the_largest_pod_is_bound_and_gets_its_address() {
    let (server, node) = start(false).await;
    let scheduler = server.api.client("system:kube-scheduler", &[]);
    let [tenant, node, scheduler] =
        [tenant(&server).await, node, scheduler].map(Api::<Pod>::default_namespaced);
    let container = |bytes: usize| json!({"name": "c", "image": "i", "args": ["a".repeat(bytes)]});
    let sized =
        |bytes| json!({"metadata": {"name": "p"}, "spec": {"containers": [container(bytes)]}});
    expect(&create(&tenant, sized(2 << 20)).await, "without status");
    expect(&create(&tenant, sized((2 << 20) - 2048)).await, "");
    let params = PatchParams::default();
    let grown = json!({"metadata": {"annotations": {"a": "a".repeat(2048)}}});
    expect(
        &message(tenant.patch("p", &params, &Patch::Merge(grown)).await),
        "without status",
    );

    // This tenant may write the status, and fills the rest with it.
    let reset = Patch::Merge(json!({"metadata": {"managedFields": [{}]}}));
    let len = serde_json::to_vec(&tenant.patch("p", &params, &reset).await.unwrap())
        .unwrap()
        .len();
    let status = async |api: &Api<Pod>, status| {
        message(
            api.patch_status("p", &params, &Patch::Strategic(json!({"status": status})))
                .await,
        )
    };
    let room = crate::bounds::OBJECT_BYTES_MAX - len;
    expect(
        &status(&tenant, json!({"message": "a".repeat(room + 32)})).await,
        "too large",
    );
    expect(
        &status(&tenant, json!({"message": "a".repeat(room - 32)})).await,
        "",
    );
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "a"}});
    expect(
        &message::<Value>(
            scheduler
                .create_subresource("binding", "p", &PostParams::default(), &binding)
                .await,
        ),
        "",
    );
    expect(&status(&node, json!({"podIP": "10.42.1.5"})).await, "");
    expect(
        &status(&tenant, json!({"podIP": null, "podIPs": null})).await,
        "only the pod's node",
    );
    expect(&message(node.evict("p", &Default::default()).await), "");
}
