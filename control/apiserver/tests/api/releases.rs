//! Behavior that Kubernetes 1.35 to 1.37 added or repaired.

use http::Request;
use serde_json::{Value, json};

use crate::harness::{Server, refused};

const CORE: &str = "/api/v1/namespaces/default";
const MERGE: &str = "application/merge-patch+json";
const ZONE: &str = "topology.kubernetes.io/zone";

fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    json!({"metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn pods_get_the_zone_of_their_node_and_the_labels_of_their_binding() {
    let server = Server::start().await;
    let pods = format!("{CORE}/pods");
    server
        .create(
            "/api/v1/nodes",
            &json!({"metadata": {"name": "n", "labels": {ZONE: "a", "rack": "1"}}}),
        )
        .await;
    let created = server
        .create(&pods, &pod("placed", json!({"nodeName": "n"})))
        .await;
    assert_eq!(created["metadata"]["labels"], json!({ZONE: "a"}));
    server.create(&pods, &pod("bound", json!({}))).await;
    for (node, label, code) in [
        ("Not a node", "x", 422),
        ("n", "not a value", 422),
        ("n", "x", 201),
    ] {
        let binding = json!({
            "metadata": {"name": "bound", "labels": {"by": label}},
            "target": {"name": node},
        });
        assert_eq!(
            server
                .json("POST", &format!("{pods}/bound/binding"), &binding)
                .await
                .0,
            code,
            "{node} {label}"
        );
    }
    let (_, bound) = server
        .json("GET", &format!("{pods}/bound"), &Value::Null)
        .await;
    assert_eq!(bound["metadata"]["labels"], json!({ZONE: "a", "by": "x"}));
}

#[tokio::test]
async fn a_limit_range_leaves_objects_updatable() {
    let server = Server::start().await;
    let claims = format!("{CORE}/persistentvolumeclaims");
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "5Gi"}}});
    server
        .create(&claims, &json!({"metadata": {"name": "a"}, "spec": spec}))
        .await;
    let limits = json!([
        {"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}},
        {"type": "Container", "defaultRequest": {"memory": "1Mi"}},
    ]);
    server
        .create(
            &format!("{CORE}/limitranges"),
            &json!({"metadata": {"name": "r"}, "spec": {"limits": limits}}),
        )
        .await;
    assert_eq!(
        server
            .json(
                "POST",
                &claims,
                &json!({"metadata": {"name": "b"}, "spec": spec})
            )
            .await
            .0,
        403
    );
    let created = server
        .create(
            &format!("{CORE}/pods"),
            &pod("a", json!({"resources": {"limits": {"cpu": "1"}}})),
        )
        .await;
    assert_eq!(
        created["spec"]["resources"]["requests"],
        json!({"cpu": "1", "memory": "1Mi"})
    );
    for path in [format!("{claims}/a"), format!("{CORE}/pods/a")] {
        let (code, answer) = server
            .patch(&path, MERGE, &json!({"metadata": {"labels": {"a": "b"}}}))
            .await;
        assert_eq!(code, 200, "{answer}");
    }
}

#[tokio::test]
async fn an_object_that_outlived_its_namespace_can_lose_its_finalizer() {
    let server = Server::start().await;
    let namespace = "/api/v1/namespaces/n";
    server
        .create("/api/v1/namespaces", &json!({"metadata": {"name": "n"}}))
        .await;
    let with_finalizer = json!({"metadata": {"name": "a", "finalizers": ["example.com/hold"]}});
    server
        .create(&format!("{namespace}/configmaps"), &with_finalizer)
        .await;
    server.code("DELETE", namespace).await;
    server
        .json(
            "PUT",
            &format!("{namespace}/finalize"),
            &json!({"metadata": {"name": "n"}, "spec": {}}),
        )
        .await;
    assert_eq!(server.code("GET", namespace).await, 404);
    let free = json!({"metadata": {"finalizers": null}});
    assert_eq!(
        server
            .patch(&format!("{namespace}/configmaps/a"), MERGE, &free)
            .await
            .0,
        200
    );
}

#[tokio::test]
async fn a_broken_webhook_does_not_see_reviews() {
    let server = Server::start().await;
    let rules = json!([{
        "apiGroups": ["*"],
        "apiVersions": ["*"],
        "operations": ["*"],
        "resources": ["*"],
    }]);
    let hook = json!({"name": "broken.example.com", "rules": rules, "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"}});
    let hooks = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server
        .create(
            hooks,
            &json!({"metadata": {"name": "broken"}, "webhooks": [hook]}),
        )
        .await;
    assert_eq!(
        server
            .json(
                "POST",
                &format!("{CORE}/configmaps"),
                &json!({"metadata": {"name": "a"}})
            )
            .await
            .0,
        500
    );
    server
        .create(
            "/apis/authentication.k8s.io/v1/selfsubjectreviews",
            &json!({}),
        )
        .await;
}

#[tokio::test]
async fn constrained_impersonation_allows_only_the_named_requests() {
    let server = Server::start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule = |group: &str, resource: &str, verb: &str| {
        json!({
            "apiGroups": [group],
            "resources": [resource],
            "verbs": [verb],
        })
    };
    let mut jane = rule("authentication.k8s.io", "users", "impersonate:user-info");
    jane["resourceNames"] = json!(["jane"]);
    let joe = json!([jane, rule("", "pods", "impersonate-on:user-info:list")]);
    let all = json!([rule("", "*", "list")]);
    for (user, rules) in [("joe", joe), ("jane", all.clone()), ("jim", all)] {
        server
            .create(
                &format!("{rbac}/clusterroles"),
                &json!({"metadata": {"name": user}, "rules": rules}),
            )
            .await;
        let binding = json!({
            "metadata": {"name": user},
            "roleRef": {"kind": "ClusterRole", "name": user},
            "subjects": [{"kind": "User", "name": user}],
        });
        server
            .create(&format!("{rbac}/clusterrolebindings"), &binding)
            .await;
    }
    let list = async |user: &str, resource: &str| {
        let request = Request::get(format!("{CORE}/{resource}")).header("Impersonate-User", user);
        server
            .api
            .client("joe", &[])
            .request::<Value>(request.body(Vec::new()).unwrap())
            .await
    };
    list("jane", "pods").await.unwrap();
    assert_eq!(refused(list("jane", "secrets").await).0, 403);
    assert_eq!(refused(list("jim", "pods").await).0, 403);
}
