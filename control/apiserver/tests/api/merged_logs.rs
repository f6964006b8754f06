//! The logs of many pods: `pods/-/log`.

use http_body_util::BodyExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::streams::{Cluster, node};

/// Each node's response: two lines, the first of which contains the query.
pub(crate) fn lines(query: &str) -> String {
    let line = |second: u8, text: &str| {
        let time = format!("2026-01-01T00:00:0{second}Z");
        json!({
            "time": time,
            "namespace": "n",
            "pod": "p",
            "container": "c",
            "stream": "stdout",
            "text": text,
        })
    };
    format!("{}\n{}\n", line(1, query), line(2, "end"))
}

async fn ask(cluster: &Cluster, path: &str, headers: &[(&str, &str)]) -> (u16, Vec<Value>) {
    let answer = cluster.ask("GET", path, headers).await;
    let code = answer.status().as_u16();
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    let lines = body
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty());
    (
        code,
        lines
            .map(|line| serde_json::from_slice(line).unwrap())
            .collect(),
    )
}

#[tokio::test]
async fn lines_of_all_nodes_are_merged() {
    let cluster = Cluster::start().await;
    let nodes: Api<Node> = Api::all(cluster.api.client("system:kube-test", &["system:masters"]));
    let first = nodes.get("one").await.unwrap();
    for name in ["two", "without-address"] {
        let node = skep_codec::from_value(json!({"metadata": {"name": name}})).unwrap();
        nodes.create(&PostParams::default(), &node).await.unwrap();
    }
    let status = json!({"status": first.status});
    nodes
        .patch_status("two", &PatchParams::default(), &Patch::Merge(&status))
        .await
        .unwrap();
    let (_, lines) = ask(&cluster, "/api/v1/pods/-/log", &[]).await;
    assert!(
        json!(lines).to_string().contains("not the node"),
        "one node answers for another: {lines:?}"
    );
    let port = node(&cluster.pki, "two").await.port();
    let status = json!({"status": {"daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
    nodes
        .patch_status("two", &PatchParams::default(), &Patch::Merge(&status))
        .await
        .unwrap();

    let (code, lines) = ask(
        &cluster,
        "/api/v1/pods/-/log?labelSelector=app%3Dweb&grep=a%7Cb",
        &[],
    )
    .await;
    assert_eq!(code, 200);
    assert_eq!(lines[0]["node"], "without-address", "{lines:?}");
    let text = |line: &Value| line["text"].as_str().unwrap().to_owned();
    let query = "follow=false&selector=%7B%22matchExpressions%22%3A%5B%7B%22key%22%3A%22app%22%2C%22operator%22%3A%22In%22%2C\
                 %22values%22%3A%5B%22web%22%5D%7D%5D%7D&grep=a%7Cb";
    assert_eq!(
        lines[1..].iter().map(text).collect::<Vec<_>>(),
        [query, query, "end", "end"]
    );

    // Lines from before the namespace was created are hidden.
    let (_, lines) = ask(&cluster, "/api/v1/namespaces/default/pods/-/log", &[]).await;
    assert!(
        text(&lines[1]).contains("&namespace=default&sinceTime=20"),
        "{lines:?}"
    );
    assert_eq!(
        ask(&cluster, "/api/v1/namespaces/none/pods/-/log", &[])
            .await
            .0,
        404
    );
    let (code, refusal) = ask(
        &cluster,
        "/api/v1/pods/-/log",
        &[("impersonate-user", "jo")],
    )
    .await;
    assert_eq!((code, &refusal[0]["reason"]), (403, &json!("Forbidden")));
}
