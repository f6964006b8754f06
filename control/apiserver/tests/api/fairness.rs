//! API priority and fairness.

use http::Request;
use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use kube::api::PostParams;
use serde_json::{Value, json};
use skep_apiserver::Options;
use tokio::task::JoinSet;

use crate::harness::{SOON, Server, options};

const ROOT: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";

/// Creates a priority level without queues and with one seat, and a schema for one user. Returns
/// their UIDs.
async fn create_level(server: &Server, user: &str) -> [Value; 2] {
    let limited = json!({
        "nominalConcurrencyShares": 1,
        "borrowingLimitPercent": 0,
        "limitResponse": {"type": "Reject"},
    });
    let level =
        json!({"metadata": {"name": "narrow"}, "spec": {"type": "Limited", "limited": limited}});
    let rules = json!([{
        "subjects": [{"kind": "User", "user": {"name": user}}],
        "resourceRules": [{
            "verbs": ["*"],
            "apiGroups": ["*"],
            "resources": ["*"],
            "namespaces": ["*"],
        }],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    }]);
    let spec = json!({
        "matchingPrecedence": 1000,
        "priorityLevelConfiguration": {"name": "narrow"},
        "rules": rules,
    });
    let schema = json!({"metadata": {"name": "narrow"}, "spec": spec});
    let mut uids = [Value::Null, Value::Null];
    for (uid, (plural, object)) in uids.iter_mut().zip([
        ("flowschemas", schema),
        ("prioritylevelconfigurations", level),
    ]) {
        let created = server.create(&format!("{ROOT}/{plural}"), &object).await;
        *uid = created["metadata"]["uid"].clone();
    }
    uids
}

/// A client of a user who may do everything, but is in no exempt group.
async fn user(server: &Server, name: &str) -> kube::Client {
    let role = json!({
        "apiGroup": "rbac.authorization.k8s.io",
        "kind": "ClusterRole",
        "name": "cluster-admin",
    });
    let subject = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": name});
    let binding = json!({"metadata": {"name": name}, "roleRef": role, "subjects": [subject]});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    server.create(bindings, &binding).await;
    server.api.client(name, &["system:authenticated"])
}

async fn get(client: &kube::Client, path: &str) -> http::Response<kube::client::Body> {
    client
        .send(
            Request::get(path)
                .body(kube::client::Body::empty())
                .unwrap(),
        )
        .await
        .unwrap()
}

/// Keeps requests in flight until it is dropped: they wait for a revision that does not come.
fn occupy(client: &kube::Client, count: usize) -> JoinSet<()> {
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let client = client.clone();
        requests.spawn(async move {
            loop {
                get(
                    &client,
                    "/api/v1/namespaces/default/configmaps?resourceVersion=999999999",
                )
                .await;
            }
        });
    }
    requests
}

/// `[sig-api-machinery] API priority and fairness should ensure that requests can be classified by
/// adding FlowSchema and PriorityLevelConfiguration`
#[tokio::test]
async fn responses_name_the_schema_and_the_level() {
    let server = Server::start().await;
    let uids = create_level(&server, "noxu").await;
    let found = async |user: &str| {
        let (parts, _) = server
            .bytes("GET", "/version", &[("impersonate-user", user)], "")
            .await;
        ["flowschema", "prioritylevel"].map(|what| {
            json!(
                parts.headers[format!("x-kubernetes-pf-{what}-uid")]
                    .to_str()
                    .unwrap()
            )
        })
    };
    assert_eq!(found("noxu").await, uids);
    let others = found("foo").await;
    assert!(
        others != uids && others.iter().all(|uid| uid != ""),
        "{others:?}"
    );
    let (_, metrics) = server.raw("GET", "/metrics", &[], "").await;
    assert!(
        metrics
            .contains("apiserver_flowcontrol_nominal_limit_seats{priority_level=\"narrow\"} 3\n"),
        "{metrics}"
    );
}

/// Creates the Node `a`, without which that node can write no Lease.
async fn register(server: &Server) {
    let node = json!({"metadata": {"name": "a"}});
    assert_eq!(server.json("POST", "/api/v1/nodes", &node).await.0, 201);
}

#[tokio::test]
async fn a_nodes_lease_does_not_queue_behind_the_lists_of_nodes() {
    let server = Server::start().await;
    register(&server).await;
    let node = [
        ("impersonate-user", "system:node:a"),
        ("impersonate-group", "system:nodes"),
    ];
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let body = json!({"metadata": {"name": "a"}}).to_string();
    for (method, path, level) in [
        ("POST", lease, "node-leases"),
        (
            "GET",
            "/api/v1/nodes?fieldSelector=metadata.name=a",
            "node-high",
        ),
    ] {
        let (_, level) = server
            .json(
                "GET",
                &format!("{ROOT}/prioritylevelconfigurations/{level}"),
                &Value::Null,
            )
            .await;
        let (parts, _) = server
            .bytes(
                method,
                path,
                &node,
                if method == "POST" { &body } else { "" },
            )
            .await;
        assert_eq!(
            parts.headers["x-kubernetes-pf-prioritylevel-uid"]
                .to_str()
                .ok(),
            level["metadata"]["uid"].as_str()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_noisy_client_gets_429_and_delays_no_lease_of_a_node() {
    let server = Server::start_with(Options {
        requests_max: 20,
        ..options(&["ServiceAccount"])
    })
    .await;
    create_level(&server, "refused").await;
    register(&server).await;
    let leases: Api<Lease> = Api::namespaced(
        server.api.client("system:node:a", &["system:nodes"]),
        "kube-node-lease",
    );
    let lease = |name: &str| {
        skep_codec::from_value::<Lease>(json!({"metadata": {"name": name}, "spec": {}})).unwrap()
    };
    leases
        .create(&PostParams::default(), &lease("a"))
        .await
        .unwrap();

    // These take all seats that others lend, and fill their queues.
    let noisy = occupy(&user(&server, "noisy").await, 100);
    let refused = user(&server, "refused").await;
    let occupied = occupy(&refused, 1);
    let full = async {
        loop {
            let answer = get(&refused, "/version").await;
            if answer.status() == 429 {
                return answer;
            }
        }
    };
    let answer = tokio::time::timeout(SOON, full).await.unwrap();
    assert_eq!(answer.headers()["retry-after"], "1");
    for _ in 0..10 {
        tokio::time::timeout(SOON, leases.get("a"))
            .await
            .unwrap()
            .unwrap();
    }
    drop(occupied);
    let free = async { while get(&refused, "/version").await.status() != 200 {} };
    tokio::time::timeout(SOON, free).await.unwrap();
    drop(noisy);
}
