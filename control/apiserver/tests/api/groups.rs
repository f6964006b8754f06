//! The default objects in the API server's own groups.

use serde_json::{Value, json};

use crate::harness::{Server, eventually};

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

#[tokio::test]
async fn every_served_version_has_an_api_service() {
    let server = Server::start().await;
    let (_, all) = server.json("GET", SERVICES, &Value::Null).await;
    let names: Vec<&str> = all["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["metadata"]["name"].as_str().unwrap())
        .collect();
    for name in [
        "v1.",
        "v1.apps",
        "v2.autoscaling",
        "v1.apiextensions.k8s.io",
    ] {
        assert!(names.contains(&name), "{names:?}");
    }
    let (_, apps) = server
        .json("GET", &format!("{SERVICES}/v1.apps"), &Value::Null)
        .await;
    let spec = json!({
        "group": "apps",
        "groupPriorityMinimum": 17800,
        "version": "v1",
        "versionPriority": 15,
    });
    assert_eq!(apps["spec"], spec);
    assert_eq!(apps["status"]["conditions"][0]["reason"], "Local");

    let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget"});
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": schema}]);
    let definition = json!({
        "metadata": {"name": "widgets.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": names,
            "versions": versions,
        },
    });
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    server.create(definitions, &definition).await;
    let own = format!("{SERVICES}/v1.example.com");
    answers(&server, &own, 200).await;
    server
        .json(
            "DELETE",
            &format!("{definitions}/widgets.example.com"),
            &Value::Null,
        )
        .await;
    answers(&server, &own, 404).await;
}

/// Waits until a GET has this status code.
async fn answers(server: &Server, path: &str, wanted: u16) {
    eventually(&format!("{path} answers {wanted}"), async || {
        server.code("GET", path).await == wanted
    })
    .await;
}

#[tokio::test]
async fn flow_schemas_and_priority_levels_exist_from_the_start() {
    let server = Server::start().await;
    let root = "/apis/flowcontrol.apiserver.k8s.io/v1";
    let (_, levels) = server
        .json(
            "GET",
            &format!("{root}/prioritylevelconfigurations"),
            &Value::Null,
        )
        .await;
    assert_eq!(levels["items"].as_array().unwrap().len(), 9);
    let (_, schemas) = server
        .json("GET", &format!("{root}/flowschemas"), &Value::Null)
        .await;
    let schemas = schemas["items"].as_array().unwrap();
    assert_eq!(schemas.len(), 12);
    for schema in schemas {
        let condition = &schema["status"]["conditions"][0];
        assert_eq!(
            (&condition["type"], &condition["status"]),
            (&json!("Dangling"), &json!("False")),
            "{schema}"
        );
    }
    let change = json!({"spec": {"matchingPrecedence": 7}});
    let merge = "application/merge-patch+json";
    assert_eq!(
        server
            .patch(&format!("{root}/flowschemas/catch-all"), merge, &change)
            .await
            .0,
        422
    );
}

#[tokio::test]
async fn the_store_is_a_component() {
    let server = Server::start().await;
    let (code, all) = server
        .json("GET", "/api/v1/componentstatuses", &Value::Null)
        .await;
    assert_eq!((code, &all["kind"]), (200, &json!("ComponentStatusList")));
    let condition = json!({"type": "Healthy", "status": "True", "message": "ok"});
    assert_eq!(all["items"][0]["conditions"], json!([condition]), "{all}");
    let (code, one) = server
        .json("GET", "/api/v1/componentstatuses/etcd-0", &Value::Null)
        .await;
    assert_eq!(
        (code, &one["conditions"]),
        (200, &all["items"][0]["conditions"])
    );
    assert_eq!(server.code("GET", "/api/v1/componentstatuses/x").await, 404);
    assert_eq!(
        server
            .code("DELETE", "/api/v1/componentstatuses/etcd-0")
            .await,
        405
    );
    assert_eq!(server.code("DELETE", "/api/v1/namespaces").await, 405);
}
