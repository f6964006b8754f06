//! API behavior of pods, their nodes and the objects that they refer to, without controllers.

use serde_json::{Value, json};

use crate::harness::Server;

const PODS: &str = "/api/v1/namespaces/default/pods";
const MERGE: &str = "application/merge-patch+json";

fn pod(name: &str, resources: Value) -> Value {
    json!({
        "metadata": {"name": name, "labels": {"test": "yes"}},
        "spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]},
    })
}

/// `[sig-node] Pods should run through the lifecycle of Pods and PodStatus`,
/// `[sig-node] Pods should patch a pod status`, `[sig-node] Pods should delete a collection of
/// pods`, `[sig-node] Pods Extended Pods Set QOS Class should be set on Pods with matching resource
/// requests and limits for memory and cpu`.
#[tokio::test]
async fn pod_lifecycle() {
    let server = Server::start().await;
    let equal = json!({"cpu": "100m", "memory": "100Mi"});
    let created = server
        .create(PODS, &pod("a", json!({"requests": equal, "limits": equal})))
        .await;
    assert_eq!(
        (&created["status"]["phase"], &created["status"]["qosClass"]),
        (&json!("Pending"), &json!("Guaranteed"))
    );
    let one = format!("{PODS}/a");
    let image = json!({
        "metadata": {"labels": {"seen": "yes"}},
        "spec": {"containers": [{"name": "c", "image": "j"}]},
    });
    let (code, patched) = server
        .patch(&one, "application/strategic-merge-patch+json", &image)
        .await;
    assert_eq!(
        (code, &patched["spec"]["containers"][0]["image"]),
        (200, &json!("j")),
        "{patched}"
    );
    assert_eq!(patched["metadata"]["generation"], 2);

    let condition = json!([{"type": "Ready", "status": "True", "reason": "Test"}]);
    let status = json!({
        "status": {
            "message": "patched",
            "reason": "E2E",
            "phase": "Running",
            "conditions": condition,
        },
    });
    let (code, patched) = server.patch(&format!("{one}/status"), MERGE, &status).await;
    assert_eq!(
        (code, &patched["status"]["message"]),
        (200, &json!("patched")),
        "{patched}"
    );
    let (_, mut read) = server
        .json("GET", &format!("{one}/status"), &Value::Null)
        .await;
    assert_eq!(
        (&read["status"]["phase"], &read["metadata"]["generation"]),
        (&json!("Running"), &json!(2))
    );
    read["status"]["conditions"][0]["status"] = "False".into();
    let (code, replaced) = server.json("PUT", &format!("{one}/status"), &read).await;
    assert_eq!(
        (code, &replaced["status"]["conditions"][0]["status"]),
        (200, &json!("False")),
        "{replaced}"
    );

    for name in ["b", "c"] {
        server.create(PODS, &pod(name, json!({}))).await;
    }
    let mine = "labelSelector=test=yes";
    let (_, list) = server
        .json("GET", &format!("/api/v1/pods?{mine}"), &Value::Null)
        .await;
    assert_eq!(list["items"].as_array().unwrap().len(), 3);
    let (code, gone) = server
        .json(
            "DELETE",
            &format!("{PODS}?{mine}&gracePeriodSeconds=0"),
            &Value::Null,
        )
        .await;
    assert_eq!(code, 200, "{gone}");
    let (_, list) = server
        .json("GET", &format!("{PODS}?{mine}"), &Value::Null)
        .await;
    assert_eq!(list["items"], json!([]));
}

/// `[sig-node] Node Lifecycle should run through the lifecycle of a node`
#[tokio::test]
async fn node_lifecycle() {
    let server = Server::start().await;
    let nodes = "/api/v1/nodes";
    server
        .create(
            nodes,
            &json!({"metadata": {"name": "a", "labels": {"test": "yes"}}}),
        )
        .await;
    let one = format!("{nodes}/a");
    let (_, patched) = server
        .patch(
            &one,
            MERGE,
            &json!({"metadata": {"labels": {"seen": "yes"}}}),
        )
        .await;
    assert_eq!(patched["metadata"]["labels"]["seen"], "yes");
    let condition = json!([{
        "type": "Ready", "status": "True", "reason": "Test",
        "lastHeartbeatTime": null, "lastTransitionTime": null,
    }]);
    let (code, patched) = server
        .patch(
            &format!("{one}/status"),
            MERGE,
            &json!({"status": {"conditions": condition}}),
        )
        .await;
    assert_eq!(
        (code, &patched["status"]["conditions"]),
        (200, &condition),
        "{patched}"
    );
    let (_, mut read) = server.json("GET", &one, &Value::Null).await;
    read["metadata"]["labels"]["updated"] = "yes".into();
    let (code, updated) = server.json("PUT", &one, &read).await;
    assert_eq!(
        (code, &updated["metadata"]["labels"]["updated"]),
        (200, &json!("yes")),
        "{updated}"
    );
    assert_eq!(
        server
            .code("DELETE", &format!("{nodes}?labelSelector=updated=yes"))
            .await,
        200
    );
    assert_eq!(server.code("GET", &one).await, 404);
}

/// `[sig-node] ConfigMap should fail to create ConfigMap with empty key`,
/// `[sig-node] Secrets should fail to create secret due to empty secret key`,
/// [sig-storage] ConfigMap should be immutable if `immutable` field is set,
/// [sig-storage] Secrets should be immutable if `immutable` field is set.
#[tokio::test]
async fn config_maps_and_secrets_have_valid_keys_and_can_be_immutable() {
    let server = Server::start().await;
    for (plural, value, other) in [("configmaps", "1", "2"), ("secrets", "MQ==", "Mg==")] {
        let path = format!("/api/v1/namespaces/default/{plural}");
        let body = json!({"metadata": {"name": "a"}, "data": {"": value}});
        let (code, status) = server.json("POST", &path, &body).await;
        assert_eq!(
            (code, &status["details"]["causes"][0]["field"]),
            (422, &json!("data[]")),
            "{status}"
        );
        server
            .create(
                &path,
                &json!({"metadata": {"name": "a"}, "data": {"k": value}}),
            )
            .await;
        let one = format!("{path}/a");
        let (code, _) = server
            .patch(&one, MERGE, &json!({"data": {"k": other}}))
            .await;
        assert_eq!(code, 200, "{plural}");
        let (code, _) = server.patch(&one, MERGE, &json!({"immutable": true})).await;
        assert_eq!(code, 200, "{plural}");
        for change in [
            json!({"data": {"k": value}}),
            json!({"immutable": false}),
            json!({"immutable": null}),
        ] {
            let (code, status) = server.patch(&one, MERGE, &change).await;
            assert_eq!(
                (code, status["reason"].as_str()),
                (422, Some("Invalid")),
                "{plural} {change}"
            );
        }
        let (code, _) = server
            .patch(&one, MERGE, &json!({"metadata": {"labels": {"a": "b"}}}))
            .await;
        assert_eq!(code, 200, "{plural}");
        let (code, _) = server.json("DELETE", &one, &Value::Null).await;
        assert_eq!(code, 200, "{plural}");
    }
}

/// `[sig-node] Sysctls [LinuxOnly] [NodeConformance] should reject invalid sysctls
/// [MinimumKubeletVersion:1.21]`
#[tokio::test]
async fn sysctl_names_are_validated() {
    let server = Server::start().await;
    let mut pod = pod("a", json!({}));
    let names = ["foo-", "kernel.shmmax", "safe-and-unsafe", "bar.."];
    let sysctls: Vec<Value> = names
        .iter()
        .map(|name| json!({"name": name, "value": "1"}))
        .collect();
    pod["spec"]["securityContext"] = json!({"sysctls": sysctls});
    let (code, status) = server.json("POST", PODS, &pod).await;
    assert_eq!(code, 422, "{status}");
    let causes = status["details"]["causes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|cause| cause["field"].as_str().unwrap());
    let wrong = [0, 3].map(|at| format!("spec.securityContext.sysctls[{at}].name"));
    assert_eq!(causes.collect::<Vec<_>>(), wrong);
}

/// `[sig-storage] CSIInlineVolumes should support CSIVolumeSource in Pod API`
#[tokio::test]
async fn pods_accept_csi_volumes() {
    let server = Server::start().await;
    let mut pod = pod("a", json!({}));
    let source =
        json!({"driver": "inline.example.com", "volumeAttributes": {"a": "b"}, "readOnly": true});
    pod["spec"]["volumes"] = json!([{"name": "v", "csi": source}]);
    server.create(PODS, &pod).await;
    let (_, list) = server
        .json(
            "GET",
            &format!("{PODS}?labelSelector=test=yes"),
            &Value::Null,
        )
        .await;
    let volumes = list["items"][0]["spec"]["volumes"].as_array().unwrap();
    assert!(
        volumes.iter().any(|volume| volume["csi"] == source),
        "{volumes:?}"
    );
}

#[tokio::test]
async fn label_keys_become_a_part_of_their_selectors() {
    let server = Server::start().await;
    let with = |term: Value| {
        let mut pod = pod("a", json!({}));
        pod["spec"]["affinity"] =
            json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        pod["spec"]["topologySpreadConstraints"] = json!([{
            "topologyKey": "zone",
            "maxSkew": 1,
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {},
            "matchLabelKeys": ["test", "absent"],
        }]);
        pod
    };
    let (_, status) = server
        .json(
            "POST",
            PODS,
            &with(json!({"topologyKey": "zone", "matchLabelKeys": ["a"]})),
        )
        .await;
    let refusal = "matchLabelKeys: Forbidden: must not be specified when labelSelector is not set";
    assert!(
        status["message"].as_str().unwrap().ends_with(refusal),
        "{status}"
    );
    let term = json!({"topologyKey": "zone", "labelSelector": {}, "mismatchLabelKeys": ["test"]});
    let spec = server.create(PODS, &with(term)).await["spec"].take();
    let merged = |operator| {
        json!({
            "matchExpressions": [{"key": "test", "operator": operator, "values": ["yes"]}],
        })
    };
    assert_eq!(
        spec["topologySpreadConstraints"][0]["labelSelector"],
        merged("In")
    );
    let terms =
        &spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    assert_eq!(terms[0]["labelSelector"], merged("NotIn"));
}
