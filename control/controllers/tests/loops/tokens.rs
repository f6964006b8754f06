//! Bootstrap tokens and their signatures.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use serde_json::json;
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_sign_the_cluster_info_until_they_expire() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-public");
    let info = json!({"metadata": {"name": "cluster-info"}, "data": {"kubeconfig": "a cluster"}});
    maps.create(&PostParams::default(), &from_value(info).unwrap())
        .await
        .unwrap();
    let signed_by = async |ids: &[&str]| {
        eventually(&format!("cluster-info is signed by {ids:?}"), async || {
            let data = maps.get("cluster-info").await.unwrap().data.unwrap();
            let signers: Vec<_> = data
                .keys()
                .filter_map(|key| key.strip_prefix("jws-kubeconfig-"))
                .collect();
            signers == ids
        })
        .await;
    };
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let create = async |id: &str, left_s: i64| {
        let expires = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(left_s);
        let text = |text: &str| ByteString(text.as_bytes().to_vec());
        let token = json!({
            "metadata": {"name": format!("bootstrap-token-{id}")},
            "type": "bootstrap.kubernetes.io/token",
            "data": {
                "token-id": text(id),
                "token-secret": text("0123456789abcdef"),
                "usage-bootstrap-signing": text("true"),
                "expiration": text(&expires.to_string()),
            },
        });
        secrets
            .create(&PostParams::default(), &from_value(token).unwrap())
            .await
            .unwrap();
    };
    create("longer", 3600).await;
    create("delete", 3600).await;
    signed_by(&["delete", "longer"]).await;
    create("passes", 1).await;
    eventually("the expired token is gone", async || {
        secrets
            .get_opt("bootstrap-token-passes")
            .await
            .unwrap()
            .is_none()
    })
    .await;
    secrets
        .delete("bootstrap-token-delete", &DeleteParams::default())
        .await
        .unwrap();
    signed_by(&["longer"]).await;
    cluster.stop().await;
}
