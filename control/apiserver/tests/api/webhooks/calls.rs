//! Calls of webhooks: failures, waiting, and what a webhook may change.

use super::*;

/// AdmissionWebhook should unconditionally reject operations on fail closed webhook
/// AdmissionWebhook should honor timeout
#[tokio::test]
async fn the_failure_policy_decides_about_broken_webhooks() {
    let cluster = Cluster::start().await;
    // Nobody listens on a port that was just released.
    let dead = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let dead = json!({"clientConfig": {"url": format!("https://{dead}/dead")}});
    let mut untrusted = json!({"clientConfig": cluster.client("/untrusted")});
    untrusted["clientConfig"]["caBundle"] = json!(STANDARD.encode(Pki::new().unwrap().ca));
    for (path, more, why) in [
        ("/dead", dead, "connect: connection refused"),
        ("/slow", json!({}), "context deadline exceeded"),
        ("/nonsense", json!({}), "failed to call webhook"),
        (
            "/error",
            json!({}),
            "failed to call webhook: an error on the server (\"broken\") has prevented the request from succeeding",
        ),
        ("/close", json!({}), ": EOF"),
        (
            "/stranger",
            json!({}),
            "received invalid webhook response: expected response.uid=",
        ),
        (
            "/untrusted",
            untrusted,
            "certificate signed by unknown authority",
        ),
    ] {
        // The other webhooks must fail for their own reasons, however slow the host is.
        let timeout_s = if path == "/slow" { 1 } else { 30 };
        for kind in ["mutating", "validating"] {
            for policy in ["Fail", "Ignore"] {
                let mut hook = cluster.hook(path, "configmaps", more.clone());
                (hook["failurePolicy"], hook["timeoutSeconds"]) = (json!(policy), json!(timeout_s));
                let name = format!("{kind}-{policy}{}", path.replace('/', "-")).to_lowercase();
                cluster.configure(kind, &name, vec![hook]).await;
                let (code, status) = cluster.create_map(&name).await;
                match policy {
                    "Ignore" => assert_eq!(code, 201, "{name}: {status}"),
                    _ => {
                        let text = status["message"].as_str().unwrap();
                        let begin = format!(
                            "Internal error occurred: failed calling webhook \"{}.example.com\": ",
                            &path[1..]
                        );
                        assert_eq!(code, 500, "{name}");
                        assert!(text.starts_with(&begin) && text.contains(why), "{text}");
                    }
                }
                let path = format!("{CONFIGURATIONS}/{kind}webhookconfigurations/{name}");
                assert_eq!(cluster.server.code("DELETE", &path).await, 200);
            }
        }
    }
}

/// Upstream ignores the failure policy here, too: the webhook has answered.
#[tokio::test]
async fn a_patch_that_does_not_apply_is_an_error() {
    let cluster = Cluster::start().await;
    let patch = json!([{"op": "remove", "path": "/data/missing"}]);
    let path = format!("/patch/{}", STANDARD.encode(patch.to_string()));
    cluster
        .mutating(vec![cluster.hook(
            &path,
            "configmaps",
            json!({"failurePolicy": "Ignore"}),
        )])
        .await;
    let (code, why) = refusal(cluster.create_map("x").await);
    assert_eq!(
        (code, why.starts_with("Internal error occurred: ")),
        (500, true),
        "{why}"
    );
}

#[tokio::test]
async fn the_audit_log_has_patches() {
    let dir = tempfile::tempdir().unwrap();
    let policy =
        "rules:\n- {level: Request, resources: [{resources: [configmaps]}]}\n- {level: Metadata}\n";
    let cluster =
        Cluster::of(Server::start_with(options_with(dir.path(), policy, None)).await).await;
    cluster
        .mutating(vec![cluster.hook("/add/b", "*", json!({}))])
        .await;
    assert_eq!(cluster.create_map("x").await.0, 201);
    let event = event(dir.path(), |event| {
        event["objectRef"]["name"] == "x" && !event["annotations"].is_null()
    })
    .await;
    let note = event["annotations"]["patch.webhook.admission.k8s.io/round_0_index_0"]
        .as_str()
        .unwrap();
    assert_eq!(
        serde_json::from_str::<Value>(note).unwrap(),
        json!({"configuration": "a", "webhook": "add-b.example.com", "patchType": "JSONPatch",
            "patch": [{"op": "add", "path": "/data/b", "value": "added"}]})
    );
}

#[tokio::test]
async fn a_webhook_can_rename_a_new_object_but_not_move_it() {
    let cluster = Cluster::start().await;
    let hook = |map: &str, path: &str, value: &str| {
        let patch = json!([{"op": "replace", "path": path, "value": value}]).to_string();
        let only =
            json!([{"name": "only", "expression": format!("object.metadata.name == '{map}'")}]);
        let path = format!("/patch/{}", STANDARD.encode(patch));
        cluster.hook(
            &path,
            "configmaps",
            json!({"name": format!("{map}.example.com"), "matchConditions": only}),
        )
    };
    let hooks = vec![
        hook("moved", "/metadata/namespace", "kube-system"),
        hook("renamed", "/metadata/name", "other"),
        hook("identified", "/metadata/uid", "mine"),
    ];
    cluster.mutating(hooks).await;
    let why =
        "the namespace of the provided object does not match the namespace sent on the request";
    assert_eq!(
        refusal(cluster.create_map("moved").await),
        (400, why.to_owned())
    );
    assert_eq!(
        cluster.create_map("renamed").await.1["metadata"]["name"],
        "other"
    );
    assert_eq!(
        cluster.server.code("GET", &format!("{MAPS}/other")).await,
        200
    );
    assert_eq!(
        cluster.server.code("GET", &format!("{MAPS}/renamed")).await,
        404
    );
    assert_ne!(
        cluster.create_map("identified").await.1["metadata"]["uid"],
        "mine"
    );
}

#[tokio::test]
async fn a_server_that_closes_its_connection_is_asked_again() {
    let cluster = Cluster::start().await;
    cluster
        .validating(vec![cluster.hook("/restart", "configmaps", json!({}))])
        .await;
    let (code, created) = cluster.create_map("x").await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(cluster.paths(), ["/restart"]);
}

#[tokio::test]
async fn a_waiting_webhook_stops_nobody_else() {
    let cluster = Cluster::start().await;
    // With a quota, writes of a namespace are charged one after the other.
    cluster
        .limit(json!({"count/configmaps": "10", "count/secrets": "10"}))
        .await;
    cluster
        .validating(vec![cluster.hook(
            "/wait",
            "configmaps",
            json!({"timeoutSeconds": 30}),
        )])
        .await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let waiting = cluster.create_map("x");
    let other = async {
        while cluster.hooks.requests.lock().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let created = cluster
            .server
            .json("POST", secrets, &json!({"metadata": {"name": "s"}}))
            .await;
        cluster.hooks.released.notify_one();
        created
    };
    let (waited, other) = tokio::time::timeout(SOON, async { tokio::join!(waiting, other) })
        .await
        .unwrap();
    assert_eq!((waited.0, other.0), (201, 201));
}

#[tokio::test]
async fn a_webhook_may_write_into_the_namespace() {
    let cluster = Cluster::start().await;
    cluster.limit(json!({"count/configmaps": "2"})).await;
    let only =
        json!({"matchConditions": [{"name": "c", "expression": "object.metadata.name == 'x'"}]});
    cluster
        .validating(vec![cluster.hook("/write", "configmaps", only)])
        .await;
    assert_eq!(cluster.create_map("x").await.0, 201);
    let (code, why) = refusal(cluster.create_map("y").await);
    assert_eq!(
        (code, why.contains("exceeded quota: q")),
        (403, true),
        "{why}"
    );
}

/// AdmissionWebhook should not be able to mutate or prevent deletion of webhook configuration
/// objects
#[tokio::test]
async fn webhooks_never_see_the_configuration_of_admission() {
    let cluster = Cluster::start().await;
    cluster
        .validating(vec![cluster.hook("/deny", "*/*", json!({}))])
        .await;
    cluster
        .mutating(vec![cluster.hook("/deny/all", "*/*", json!({}))])
        .await;
    assert_eq!(cluster.create_map("x").await.0, 403);
    for kind in ["validating", "mutating"] {
        let path = format!("{CONFIGURATIONS}/{kind}webhookconfigurations/a");
        assert_eq!(cluster.server.code("DELETE", &path).await, 200);
    }
    assert_eq!(cluster.create_map("x").await.0, 201);
}

#[tokio::test]
async fn a_webhook_can_be_a_service() {
    let cluster = Cluster::start().await;
    let service = cluster.hooks.listen("hooks.default.svc").await;
    service.serve(&cluster.server, "hooks").await;
    let reference = json!({"namespace": "default", "name": "hooks", "path": "/warn"});
    let client = json!({"caBundle": STANDARD.encode(&service.ca_bundle), "service": reference});
    cluster
        .validating(vec![cluster.hook(
            "/warn",
            "configmaps",
            json!({"clientConfig": client}),
        )])
        .await;
    let body = json!({"metadata": {"name": "x"}});
    let (code, warnings) = cluster
        .server
        .warnings("POST", MAPS, "application/json", &body)
        .await;
    assert_eq!((code, warnings), (201, vec!["mind the gap".to_owned()]));
}
