use std::sync::Arc;

use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;
use skep_apiserver::ApiServer;

use super::*;

#[tokio::test]
async fn nodes_of_an_upgraded_cluster_lose_only_the_permission_to_read_all_pods_and_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let store = skep_raft::Store::open(skep_raft::Options::new(dir.path(), 1))
        .await
        .unwrap();
    let registry = Arc::new(skep_registry::Registry::builtin());
    let api = ApiServer::start(skep_apiserver::Options::new(), registry, store)
        .await
        .unwrap();
    let admin = api.client("admin", &["system:masters"]);
    let node = api.client("system:node:a", &["system:nodes"]);
    let roles = Api::<ClusterRole>::all(admin.clone());
    let rule =
        json!({"apiGroups": [""], "resources": ["namespaces", "nodes", "pods"], "verbs": ["list"]});
    let may_list = async || {
        use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
        let all = ListParams::default();
        [
            Api::<Pod>::all(node.clone()).list(&all).await.is_ok(),
            Api::<Node>::all(node.clone()).list(&all).await.is_ok(),
            Api::<Namespace>::all(node.clone()).list(&all).await.is_ok(),
            Api::<Pod>::all(node.clone())
                .list(&all.clone().fields("spec.nodeName=a"))
                .await
                .is_ok(),
        ]
    };
    let start = Timestamp::UNIX_EPOCH;
    let end = Timestamp::UNIX_EPOCH + OLDER_NODES_GRACE;
    for (is_upgraded, now) in [(true, start), (false, end)] {
        roles
            .patch(
                ROLE,
                &PatchParams::default(),
                &Patch::Merge(json!({"rules": [rule]})),
            )
            .await
            .unwrap();
        for early in [start, end - Duration::from_secs(1)] {
            restrict_nodes(&admin, false, early).await.unwrap();
            assert_eq!(may_list().await, [true; 4]);
        }
        restrict_nodes(&admin, is_upgraded, now).await.unwrap();
        assert_eq!(may_list().await, [false, false, true, true]);
    }
}
