//! The status of ValidatingAdmissionPolicies.

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use kube::api::PostParams;
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, eventually};

/// The warnings of a policy for a resource, with their fields.
async fn warnings(
    cluster: &Cluster,
    name: &str,
    [group, resource]: [&str; 2],
    validations: Value,
) -> Vec<String> {
    let api: Api<ValidatingAdmissionPolicy> = Api::all(cluster.client());
    let rule = json!({
        "apiGroups": [group],
        "apiVersions": ["v1"],
        "operations": ["*"],
        "resources": [resource],
    });
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations});
    let policy = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
    api.create(&PostParams::default(), &policy).await.unwrap();
    let checked = async || {
        let status = api.get(name).await.unwrap().status.unwrap_or_default();
        status.observed_generation.and(status.type_checking)
    };
    eventually("the policy is checked", async || checked().await.is_some()).await;
    let found = checked()
        .await
        .unwrap()
        .expression_warnings
        .unwrap_or_default();
    found
        .into_iter()
        .map(|warning| format!("{}: {}", warning.field_ref, warning.warning))
        .collect()
}

/// [sig-api-machinery] ValidatingAdmissionPolicy should type check validation expressions, and
/// should type check a CRD
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn type_errors_are_in_the_status() {
    let cluster = Cluster::start().await;
    let deployments = ["apps", "deployments"];
    let good = json!([{"expression": "object.spec.replicas > 1"}]);
    assert_eq!(
        warnings(&cluster, "good", deployments, good).await,
        Vec::<String>::new()
    );
    let bad = json!([{
        "expression": "object.spec.replicas > '1'",
        "messageExpression": "'got ' + object.spec.replicas",
    }]);
    let found = warnings(&cluster, "bad", deployments, bad).await;
    for (found, (field, why)) in found.iter().zip([
        (
            "spec.validations[0].expression: apps/v1, Kind=Deployment: ",
            "'_>_' applied to '(int, string)'",
        ),
        (
            "spec.validations[0].messageExpression: apps/v1, Kind=Deployment: ",
            "'_+_' applied to '(string, int)'",
        ),
    ]) {
        assert!(found.starts_with(field) && found.contains(why), "{found}");
    }
    assert_eq!(found.len(), 2);

    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
        "replicas": {"type": "integer"}}}}});
    let names = json!({
        "plural": "crontabs",
        "singular": "crontab",
        "kind": "CronTab",
        "listKind": "CronTabList",
    });
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "schema": {"openAPIV3Schema": schema},
    });
    let spec = json!({
        "group": "example.com",
        "scope": "Namespaced",
        "names": names,
        "versions": [version],
    });
    let definition: CustomResourceDefinition =
        from_value(json!({"metadata": {"name": "crontabs.example.com"}, "spec": spec})).unwrap();
    Api::all(cluster.client())
        .create(&PostParams::default(), &definition)
        .await
        .unwrap();
    let confused = json!([
        {"expression": "object.spec.replicas < 10"},
        {"expression": "object.spec.maxRetries < 10"},
    ]);
    let found = warnings(&cluster, "confused", ["example.com", "crontabs"], confused).await;
    assert!(
        found.len() == 1 && found[0].contains("undefined field 'maxRetries'"),
        "{found:?}"
    );
    cluster.stop().await;
}
