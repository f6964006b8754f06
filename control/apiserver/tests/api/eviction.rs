//! Evictions and disruption budgets.

use serde_json::{Value, json};

use crate::harness::Server;

const PODS: &str = "/api/v1/namespaces/default/pods";
const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
const MERGE: &str = "application/merge-patch+json";

async fn ready_pod(server: &Server, name: &str) {
    let pod = json!({
        "metadata": {"name": name, "labels": {"app": "a"}},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    });
    server.create(PODS, &pod).await;
    let status = json!({
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    });
    assert_eq!(
        server
            .patch(&format!("{PODS}/{name}/status"), MERGE, &status)
            .await
            .0,
        200
    );
}

async fn evict(server: &Server, name: &str, query: &str) -> (u16, Value) {
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
    server
        .json("POST", &format!("{PODS}/{name}/eviction{query}"), &eviction)
        .await
}

async fn allow(server: &Server, budget: &str, disruptions: i32) {
    let status = json!({
        "status": {
            "observedGeneration": 1,
            "disruptionsAllowed": disruptions,
            "desiredHealthy": 2,
            "currentHealthy": 2,
        },
    });
    let (code, patched) = server
        .patch(&format!("{BUDGETS}/{budget}/status"), MERGE, &status)
        .await;
    assert_eq!(code, 200, "{patched}");
}

/// DisruptionController should block an eviction until the PDB is updated to allow it.
#[tokio::test]
async fn evictions_respect_budgets() {
    let server = Server::start().await;
    for name in ["a", "b"] {
        ready_pod(&server, name).await;
    }
    let budget = json!({
        "metadata": {"name": "x"},
        "spec": {"minAvailable": 2, "selector": {"matchLabels": {"app": "a"}}},
    });
    server.json("POST", BUDGETS, &budget).await;
    let (code, status) = evict(&server, "a", "").await;
    assert_eq!(
        (code, &status["details"]["retryAfterSeconds"]),
        (429, &json!(10)),
        "{status}"
    );
    assert_eq!(
        status["details"]["causes"][0],
        json!({
            "reason": "DisruptionBudget",
            "message": "The disruption budget x is still being processed by the server.",
        })
    );
    allow(&server, "x", 0).await;
    let (code, status) = evict(&server, "a", "").await;
    assert_eq!(
        (code, status["reason"].as_str()),
        (429, Some("TooManyRequests"))
    );
    assert_eq!(
        status["message"],
        "Cannot evict pod as it would violate the pod's disruption budget."
    );
    assert_eq!(
        status["details"]["causes"][0]["message"],
        "The disruption budget x needs 2 healthy pods and has 2 currently"
    );

    allow(&server, "x", 1).await;
    assert_eq!(evict(&server, "a", "?dryRun=All").await.0, 201);
    let (code, answer) = evict(&server, "a", "").await;
    assert_eq!(
        (code, answer["status"].as_str()),
        (201, Some("Success")),
        "{answer}"
    );
    assert_eq!(server.code("GET", &format!("{PODS}/a")).await, 404);
    let (_, stored) = server
        .json("GET", &format!("{BUDGETS}/x"), &Value::Null)
        .await;
    assert_eq!(stored["status"]["disruptionsAllowed"], 0);
    assert!(
        stored["status"]["disruptedPods"]["a"].is_string(),
        "{stored}"
    );
    assert_eq!(evict(&server, "b", "").await.0, 429);

    // A pod that is not ready does not use the budget if enough other pods are healthy. Two budgets
    // for one pod are an error.
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
    server
        .patch(&format!("{PODS}/b/status"), MERGE, &status)
        .await;
    let mut second = budget.clone();
    second["metadata"]["name"] = json!("y");
    server.json("POST", BUDGETS, &second).await;
    let (code, status) = evict(&server, "b", "").await;
    assert_eq!(code, 500, "{status}");
    server
        .json("DELETE", &format!("{BUDGETS}/y"), &Value::Null)
        .await;
    let (code, answer) = evict(&server, "b", "").await;
    assert_eq!(code, 201, "{answer}");
    assert_eq!(evict(&server, "none", "").await.0, 404);
}
