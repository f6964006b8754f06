//! The audit log: the recorded events, in the file and at the webhook.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use kube::api::{Api, Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_apiserver::{AuditOptions, Options};
use skep_codec::from_value;

use crate::harness::{SOON, Server, config_map, options};
use crate::listening::Listening;
use crate::outside::Outside;

/// `policy` is the file without its kind.
pub(crate) fn options_with(dir: &Path, policy: &str, webhook: Option<PathBuf>) -> Options {
    let path = dir.join("policy.yaml");
    std::fs::write(
        &path,
        format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{policy}"),
    )
    .unwrap();
    let log = skep_telemetry::LogFileOptions {
        path: dir.join("audit.log"),
        size_max_mb: 100,
        backups_max: 0,
        age_max_days: 0,
    };
    let audit = AuditOptions {
        policy: path,
        log: Some(log),
        webhook,
        webhook_wait: Duration::from_millis(100),
    };
    Options {
        audit: Some(audit),
        ..options(&["ServiceAccount"])
    }
}

/// Waits until the log has an event, and returns it.
pub(crate) async fn event(dir: &Path, fits: impl Fn(&Value) -> bool) -> Value {
    let found = async {
        loop {
            let text = std::fs::read_to_string(dir.join("audit.log")).unwrap();
            // The last line may be incomplete.
            let events = text
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok());
            if let Some(event) = events.into_iter().find(&fits) {
                return event;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let text = || std::fs::read_to_string(dir.join("audit.log")).unwrap();
    tokio::time::timeout(SOON, found)
        .await
        .unwrap_or_else(|_| panic!("no such event in:\n{}", text()))
}

#[tokio::test]
async fn events_record_user_action_and_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let policy = "omitManagedFields: true\nrules:\n- {level: RequestResponse, resources: [{resources: [configmaps]}]}\n\
                  - {level: Metadata, resources: [{resources: [pods]}], omitStages: [RequestReceived]}\n";
    let listening =
        Listening::of(Server::start_with(options_with(dir.path(), policy, None)).await).await;
    let admin = listening
        .client(&listening.pki, Some(("root", Some("system:masters"))))
        .await;
    let maps: Api<ConfigMap> = Api::default_namespaced(admin.clone());
    maps.create(&PostParams::default(), &config_map("a", "x"))
        .await
        .unwrap();
    let ends = |stage: &'static str, verb: &'static str| {
        move |event: &Value| event["stage"] == stage && event["verb"] == verb
    };
    let event_of = event(dir.path(), ends("ResponseComplete", "create")).await;
    assert_eq!(
        (&event_of["kind"], &event_of["apiVersion"]),
        (&json!("Event"), &json!("audit.k8s.io/v1"))
    );
    assert_eq!(
        (&event_of["level"], &event_of["user"]["username"]),
        (&json!("RequestResponse"), &json!("root"))
    );
    assert_eq!(
        event_of["objectRef"],
        json!({"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"})
    );
    assert_eq!(
        (&event_of["responseStatus"]["code"], &event_of["sourceIPs"]),
        (&json!(201), &json!(["127.0.0.1"]))
    );
    assert_eq!(event_of["requestObject"]["data"], json!({"key": "x"}));
    assert_eq!(event_of["responseObject"]["data"], json!({"key": "x"}));
    assert_eq!(
        event_of["responseObject"]["metadata"]["managedFields"],
        Value::Null
    );
    assert_eq!(
        event_of["annotations"]["authorization.k8s.io/decision"],
        "allow"
    );
    let received = event(dir.path(), ends("RequestReceived", "create")).await;
    assert_eq!(
        (&received["auditID"], &received["requestObject"]),
        (&event_of["auditID"], &Value::Null)
    );

    // A watch has an event when it starts, and one when it ends.
    let watch = maps
        .watch(&kube::api::WatchParams::default(), "0")
        .await
        .unwrap();
    let started = event(dir.path(), ends("ResponseStarted", "watch")).await;
    drop(watch);
    let ended = event(dir.path(), ends("ResponseComplete", "watch")).await;
    assert_eq!(
        (&started["auditID"], &started["responseStatus"]["code"]),
        (&ended["auditID"], &json!(200))
    );

    // A denied request by an impersonated user.
    let request =
        http::Request::get("/api/v1/namespaces/default/pods/p").header("impersonate-user", "jane");
    admin
        .request_text(request.body(Vec::new()).unwrap())
        .await
        .unwrap_err();
    let refused = event(dir.path(), |event| event["objectRef"]["resource"] == "pods").await;
    assert_eq!(
        (&refused["stage"], &refused["level"]),
        (&json!("ResponseComplete"), &json!("Metadata"))
    );
    assert_eq!(refused["impersonatedUser"]["username"], "jane");
    assert_eq!(
        (
            &refused["responseStatus"]["code"],
            &refused["responseObject"]
        ),
        (&json!(403), &Value::Null)
    );
    assert_eq!(
        refused["annotations"]["authorization.k8s.io/decision"],
        "forbid"
    );
    let text = std::fs::read_to_string(dir.path().join("audit.log")).unwrap();
    assert!(!text.contains("\"namespaces\""), "no rule names them");
}

#[tokio::test]
async fn pod_security_reports_violations_to_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let policy = "rules: [{level: Metadata, omitStages: [RequestReceived], resources: [{resources: [pods]}]}]\n";
    let server = Server::start_with(options_with(dir.path(), policy, None)).await;
    let namespaces: Api<Namespace> = Api::all(server.client());
    let label = json!({"metadata": {"labels": {"pod-security.kubernetes.io/audit": "restricted"}}});
    namespaces
        .patch("default", &PatchParams::default(), &Patch::Merge(label))
        .await
        .unwrap();
    let pod: Pod = from_value(
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}}),
    )
    .unwrap();
    Api::<Pod>::default_namespaced(server.client())
        .create(&PostParams::default(), &pod)
        .await
        .unwrap();
    let event = event(dir.path(), |event| event["verb"] == "create").await;
    assert_eq!(
        event["annotations"]["pod-security.kubernetes.io/enforce-policy"],
        "privileged:latest"
    );
    let violations = event["annotations"]["pod-security.kubernetes.io/audit-violations"]
        .as_str()
        .unwrap();
    assert!(
        violations.starts_with("would violate PodSecurity \"restricted:latest\": "),
        "{violations}"
    );
}

#[tokio::test]
async fn a_webhook_gets_events_in_batches() {
    let dir = tempfile::tempdir().unwrap();
    let lists = Arc::<Mutex<Vec<Value>>>::default();
    let got = Arc::clone(&lists);
    let webhook = Outside::start(move |_, _, list| {
        got.lock().push(list);
        json!("ok")
    })
    .await;
    let kubeconfig = dir.path().join("webhook.kubeconfig");
    std::fs::write(&kubeconfig, webhook.kubeconfig("/events")).unwrap();
    let policy = "rules: [{level: Request, omitStages: [RequestReceived], resources: [{resources: [configmaps]}]}]\n";
    let server = Server::start_with(options_with(dir.path(), policy, Some(kubeconfig))).await;
    server
        .config_maps()
        .create(&PostParams::default(), &config_map("small", "x"))
        .await
        .unwrap();
    server
        .config_maps()
        .create(
            &PostParams::default(),
            &config_map("large", &"x".repeat(200_000)),
        )
        .await
        .unwrap();
    let both = async {
        loop {
            let lists = lists.lock().clone();
            let events: Vec<Value> = lists
                .iter()
                .flat_map(|list| list["items"].as_array().unwrap().clone())
                .collect();
            if events.len() == 2 {
                return (lists, events);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (lists, events) = tokio::time::timeout(SOON, both).await.unwrap();
    assert_eq!(
        (&lists[0]["kind"], &lists[0]["apiVersion"]),
        (&json!("EventList"), &json!("audit.k8s.io/v1"))
    );
    assert_eq!(events[0]["requestObject"]["data"]["key"], "x");
    assert_eq!(
        (&events[1]["objectRef"]["name"], &events[1]["requestObject"]),
        (&json!("large"), &Value::Null)
    );
    assert_eq!(events[1]["annotations"]["audit.k8s.io/truncated"], "true");
}
