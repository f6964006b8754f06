//! Dynamic resource allocation: admission checks beyond validation.

use http::Request;
use serde_json::{Value, json};

use crate::harness::{Server, extend};

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";

fn claim(name: &str, request: &Value) -> Value {
    let mut exactly = json!({"deviceClassName": "gpu"});
    extend(&mut exactly, request);
    json!({
        "metadata": {"name": name},
        "spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}},
    })
}

#[tokio::test]
async fn selectors_must_compile_and_admin_access_needs_a_label() {
    let server = Server::start().await;
    let selectors = json!({"selectors": [{"cel": {"expression": "device.color == 'red'"}}]});
    let (code, refused) = server.json("POST", CLAIMS, &claim("a", &selectors)).await;
    let cause = &refused["details"]["causes"][0];
    assert_eq!(code, 422, "{refused}");
    assert_eq!(
        cause["field"],
        "spec.devices.requests[0].exactly.selectors[0].cel.expression"
    );
    assert!(
        cause["message"]
            .as_str()
            .unwrap()
            .contains("undefined field 'color'"),
        "{refused}"
    );

    let administers = claim("a", &json!({"adminAccess": true}));
    assert_eq!(server.json("POST", CLAIMS, &administers).await.0, 422);
    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}});
    server
        .patch(
            "/api/v1/namespaces/default",
            "application/merge-patch+json",
            &label,
        )
        .await;
    server.create(CLAIMS, &administers).await;
}

/// A user who may write claim status needs further permissions to allocate devices, and to report
/// on those of a driver.
#[tokio::test]
async fn parts_of_the_status_need_permissions_of_their_own() {
    let server = Server::start().await;
    let role = |name: &str, rules: Value| json!({"metadata": {"name": name}, "rules": rules});
    let rule = |resource: &str, verbs: &[&str]| {
        json!({
            "apiGroups": ["resource.k8s.io"],
            "resources": [resource],
            "verbs": verbs,
        })
    };
    let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let status = rule("resourceclaims/status", &["patch"]);
    server
        .json(
            "POST",
            roles,
            &role(
                "binder",
                json!([status, rule("resourceclaims/binding", &["patch"])]),
            ),
        )
        .await;
    let driver = rule("resourceclaims/driver", &["arbitrary-node:patch"]);
    server
        .json("POST", roles, &role("driver", json!([status, driver])))
        .await;
    for name in ["binder", "driver"] {
        let subject =
            json!({"kind": "User", "name": name, "apiGroup": "rbac.authorization.k8s.io"});
        let role =
            json!({"kind": "ClusterRole", "name": name, "apiGroup": "rbac.authorization.k8s.io"});
        let binding = json!({"metadata": {"name": name}, "roleRef": role, "subjects": [subject]});
        let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        assert_eq!(server.json("POST", path, &binding).await.0, 201);
    }
    server.create(CLAIMS, &claim("a", &json!({}))).await;

    let device = json!({"driver": "a.b", "pool": "p", "device": "d"});
    let mut result = device.clone();
    result["request"] = "r".into();
    let allocation = json!({"status": {"allocation": {"devices": {"results": [result]}}}});
    let report = json!({"status": {"devices": [device]}});
    let patch = async |user: &str, status: &Value| {
        let request = Request::patch(format!("{CLAIMS}/a/status"))
            .header("content-type", "application/merge-patch+json");
        let request = request
            .body(kube::client::Body::from(status.to_string().into_bytes()))
            .unwrap();
        server
            .api
            .client(user, &[])
            .send(request)
            .await
            .unwrap()
            .status()
            .as_u16()
    };
    assert_eq!(patch("driver", &allocation).await, 422);
    assert_eq!(patch("binder", &allocation).await, 200);
    assert_eq!(patch("binder", &report).await, 422);
    assert_eq!(patch("driver", &report).await, 200);
}
