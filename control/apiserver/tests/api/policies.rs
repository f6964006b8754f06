//! Admission policies (KEP-3488, KEP-3962).

use serde_json::{Value, json};

use crate::custom::{definition, establish, spec_schema};
use crate::harness::{Server, extend};

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const BOXES: &str = "/apis/example.com/v2/namespaces/default/boxes";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn rule(group: &str, version: &str, resource: &str, operations: &[&str]) -> Value {
    json!({
        "resourceRules": [{
            "apiGroups": [group],
            "apiVersions": [version],
            "resources": [resource],
            "operations": operations,
        }],
    })
}

/// Creates a policy and its binding, both with the name `name`.
async fn bind(server: &Server, kind: &str, name: &str, policy: Value, binding: Value) {
    server
        .create(
            &format!("{GROUP}/{kind}policies"),
            &json!({"metadata": {"name": name}, "spec": policy}),
        )
        .await;
    let mut spec = json!({"policyName": name});
    extend(&mut spec, &binding);
    server
        .create(
            &format!("{GROUP}/{kind}policybindings"),
            &json!({"metadata": {"name": name}, "spec": spec}),
        )
        .await;
}

async fn validate(server: &Server, name: &str, policy: Value, binding: Value) {
    let mut bound = json!({"validationActions": ["Deny"]});
    extend(&mut bound, &binding);
    bind(server, "validatingadmission", name, policy, bound).await;
}

fn deployment(name: &str, replicas: i32) -> Value {
    let labels = json!({"app": name});
    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "c", "image": "a"}]},
            },
        },
    })
}

/// [sig-api-machinery] ValidatingAdmissionPolicy should validate against a Deployment, and should
/// allow expressions to refer variables.
#[tokio::test]
async fn validations_refuse_and_warn() {
    let server = Server::start().await;
    let policy = json!({
        "matchConstraints": rule("apps", "v1", "deployments", &["CREATE", "UPDATE"]),
        "variables": [
            {"name": "replicas", "expression": "object.spec.replicas"},
            {"name": "odd", "expression": "variables.replicas % 2 == 1"},
        ],
        "validations": [
            {
                "expression": "variables.replicas > 1",
                "messageExpression": "'wants more than 1, got ' + string(variables.replicas)",
            },
            {
                "expression": "variables.odd",
                "reason": "Forbidden",
                "message": "odd numbers only",
            },
            {
                "expression": "namespaceObject.metadata.name == 'default' && \
                 authorizer.requestResource.check('get').allowed()",
            },
        ],
    });
    validate(&server, "p", policy, json!({})).await;
    let (code, status) = server
        .json("POST", DEPLOYMENTS, &deployment("one", 1))
        .await;
    let message = "deployments.apps \"one\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'p' denied request: \
                   wants more than 1, got 1";
    assert_eq!(
        (code, status["reason"].as_str(), status["message"].as_str()),
        (422, Some("Invalid"), Some(message))
    );
    let cause =
        "ValidatingAdmissionPolicy 'p' with binding 'p' denied request: wants more than 1, got 1";
    assert_eq!(status["details"]["causes"], json!([{"message": cause}]));
    let (code, status) = server
        .json("POST", DEPLOYMENTS, &deployment("two", 2))
        .await;
    assert_eq!(
        (code, status["reason"].as_str()),
        (403, Some("Forbidden")),
        "{status}"
    );
    server.create(DEPLOYMENTS, &deployment("three", 3)).await;
    let patch = json!({"spec": {"replicas": 4}});
    let three = format!("{DEPLOYMENTS}/three");
    assert_eq!(
        server
            .patch(&three, "application/merge-patch+json", &patch)
            .await
            .0,
        403
    );
    // A binding can warn instead.
    let binding = format!("{GROUP}/validatingadmissionpolicybindings/p");
    let patch = json!({"spec": {"validationActions": ["Warn"]}});
    server
        .patch(&binding, "application/merge-patch+json", &patch)
        .await;
    let (code, warnings) = server
        .warnings(
            "POST",
            DEPLOYMENTS,
            "application/json",
            &deployment("two", 2),
        )
        .await;
    let warning =
        "Validation failed for ValidatingAdmissionPolicy 'p' with binding 'p': odd numbers only";
    assert_eq!((code, warnings), (201, vec![warning.to_owned()]));
    // Other resources, and policies without a binding, are not checked.
    server
        .create(CONFIG_MAPS, &json!({"metadata": {"name": "a"}}))
        .await;
    assert_eq!(server.code("DELETE", &binding).await, 200);
    server.create(DEPLOYMENTS, &deployment("one", 1)).await;
}

#[tokio::test]
async fn bindings_have_parameters_and_selectors() {
    let server = Server::start().await;
    let policy = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConstraints": rule("apps", "v1", "deployments", &["*"]),
        "validations": [{
            "expression": "object.spec.replicas <= int(params.data.max)",
            "message": "too many",
        }],
    });
    let limit = |name: &str, max: &str| {
        json!({
            "metadata": {"name": name, "labels": {"limit": "yes"}},
            "data": {"max": max},
        })
    };
    server.create(CONFIG_MAPS, &limit("limit", "3")).await;
    let reference =
        json!({"selector": {"matchLabels": {"limit": "yes"}}, "parameterNotFoundAction": "Deny"});
    let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": "default"}});
    validate(
        &server,
        "p",
        policy,
        json!({"paramRef": reference, "matchResources": {"namespaceSelector": selector}}),
    )
    .await;
    server.create(DEPLOYMENTS, &deployment("three", 3)).await;
    let (code, status) = server
        .json("POST", DEPLOYMENTS, &deployment("four", 4))
        .await;
    assert_eq!(code, 422, "{status}");
    // A changed parameter applies at once.
    let patch = json!({"data": {"max": "4"}});
    server
        .patch(
            &format!("{CONFIG_MAPS}/limit"),
            "application/merge-patch+json",
            &patch,
        )
        .await;
    server.create(DEPLOYMENTS, &deployment("four", 4)).await;
    server
        .json("DELETE", &format!("{CONFIG_MAPS}/limit"), &Value::Null)
        .await;
    let (_, status) = server
        .json("POST", DEPLOYMENTS, &deployment("one", 1))
        .await;
    let why = "no params found for policy binding with `Deny` parameterNotFoundAction";
    assert!(
        status["message"].as_str().unwrap().ends_with(why),
        "{status}"
    );
    server
        .create(
            "/api/v1/namespaces",
            &json!({"metadata": {"name": "other"}}),
        )
        .await;
    server
        .create(
            "/apis/apps/v1/namespaces/other/deployments",
            &deployment("many", 9),
        )
        .await;
}

/// [sig-api-machinery] MutatingAdmissionPolicy should mutate a Deployment, also with annotations
#[tokio::test]
async fn mutations_change_objects() {
    let server = Server::start().await;
    let matches = rule("apps", "v1", "deployments", &["CREATE"]);
    let configuration = "Object{metadata: Object.metadata{annotations: {'by': 'policy'}}, spec: Object.spec{replicas: 7}}";
    let apply = json!({
        "patchType": "ApplyConfiguration",
        "applyConfiguration": {"expression": configuration},
    });
    let policy =
        json!({"matchConstraints": matches, "mutations": [apply], "reinvocationPolicy": "Never"});
    bind(&server, "mutatingadmission", "a", policy, json!({})).await;
    let patch = "has(object.metadata.annotations) ? [JSONPatch{op: 'add', path: '/metadata/labels', \
        value: {'count': string(object.spec.replicas)}}] : []";
    let patch = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": patch}});
    let policy = json!({
        "matchConstraints": matches,
        "mutations": [patch],
        "reinvocationPolicy": "IfNeeded",
    });
    bind(&server, "mutatingadmission", "b", policy, json!({})).await;
    let created = server.create(DEPLOYMENTS, &deployment("web", 1)).await;
    assert_eq!(created["spec"]["replicas"], 7);
    assert_eq!(created["metadata"]["annotations"]["by"], "policy");
    assert_eq!(created["metadata"]["labels"], json!({"count": "7"}));
    // Updates do not match.
    let patch = json!({"spec": {"replicas": 2}});
    let (_, patched) = server
        .patch(
            &format!("{DEPLOYMENTS}/web"),
            "application/merge-patch+json",
            &patch,
        )
        .await;
    assert_eq!(patched["spec"]["replicas"], 2);
    // An invalid result is refused as if the client had sent it.
    let bad = json!({"patchType": "ApplyConfiguration",
        "applyConfiguration": {"expression": "Object{spec: Object.spec{replicas: -1}}"}});
    let policy =
        json!({"matchConstraints": matches, "mutations": [bad], "reinvocationPolicy": "Never"});
    bind(&server, "mutatingadmission", "c", policy, json!({})).await;
    let (code, status) = server
        .json("POST", DEPLOYMENTS, &deployment("bad", 1))
        .await;
    assert_eq!(code, 422, "{status}");
    let causes = status["details"]["causes"].as_array().unwrap();
    assert!(
        causes.iter().any(|cause| cause["field"] == "spec.replicas"),
        "{status}"
    );
}

#[tokio::test]
async fn policies_match_all_versions_of_a_resource() {
    let server = Server::start().await;
    let mut definition = definition("boxes", "Box", &spec_schema());
    let mut second = definition["spec"]["versions"][0].clone();
    second["name"] = json!("v2");
    second["storage"] = json!(false);
    definition["spec"]["versions"]
        .as_array_mut()
        .unwrap()
        .push(second);
    establish(&server, &definition).await;
    let policy = |policy: &str| {
        let mut matches = rule("example.com", "v1", "boxes", &["*"]);
        matches["matchPolicy"] = json!(policy);
        let expression =
            "object == null || object.apiVersion != 'example.com/v1' || object.spec.size < 3";
        json!({"matchConstraints": matches, "validations": [{"expression": expression}]})
    };
    validate(&server, "exact", policy("Exact"), json!({})).await;
    let sized = |name: &str| {
        json!({
            "apiVersion": "example.com/v2",
            "kind": "Box",
            "metadata": {"name": name},
            "spec": {"size": 3},
        })
    };
    server.create(BOXES, &sized("a")).await;
    validate(&server, "equivalent", policy("Equivalent"), json!({})).await;
    let (code, status) = server.json("POST", BOXES, &sized("b")).await;
    assert_eq!(code, 422, "{status}");
    assert!(
        status["message"]
            .as_str()
            .unwrap()
            .contains("binding 'equivalent'"),
        "{status}"
    );
}

#[tokio::test]
async fn deletions_subresources_and_policies_themselves() {
    let server = Server::start().await;
    let all = json!({
        "resourceRules": [{
            "apiGroups": ["*"],
            "apiVersions": ["*"],
            "resources": ["*/*"],
            "operations": ["*"],
        }],
    });
    let conditions = json!([{
        "name": "marked",
        "expression": "(oldObject != null && oldObject.metadata.name == 'kept') || \
         request.?subResource.orValue('') == 'scale'",
    }]);
    let scaled =
        "request.operation != 'DELETE' && object.kind == 'Scale' && object.spec.replicas < 5";
    let policy = json!({"matchConstraints": all, "matchConditions": conditions,
        "validations": [{"expression": scaled, "message": "no"}]});
    validate(&server, "p", policy, json!({})).await;
    server
        .create(CONFIG_MAPS, &json!({"metadata": {"name": "kept"}}))
        .await;
    let (code, status) = server
        .json("DELETE", &format!("{CONFIG_MAPS}/kept"), &Value::Null)
        .await;
    assert_eq!(code, 422, "{status}");
    server.create(DEPLOYMENTS, &deployment("web", 1)).await;
    let scale = format!("{DEPLOYMENTS}/web/scale");
    for (replicas, expected) in [(4, 200), (5, 422)] {
        let patch = json!({"spec": {"replicas": replicas}});
        let (code, status) = server
            .patch(&scale, "application/merge-patch+json", &patch)
            .await;
        assert_eq!(code, expected, "{status}");
    }
    // Otherwise nobody could remove a policy that refuses everything.
    let policy = json!({"matchConstraints": all, "validations": [{"expression": "false"}]});
    validate(&server, "closed", policy, json!({})).await;
    assert_eq!(
        server
            .json("POST", CONFIG_MAPS, &json!({"metadata": {"name": "new"}}))
            .await
            .0,
        422
    );
    for kind in ["policybindings", "policies"] {
        let path = format!("{GROUP}/validatingadmission{kind}/closed");
        assert_eq!(server.code("DELETE", &path).await, 200);
    }
    server
        .create(CONFIG_MAPS, &json!({"metadata": {"name": "new"}}))
        .await;
}

#[tokio::test]
async fn expressions_are_checked_when_they_are_written() {
    let server = Server::start().await;
    let matches = rule("apps", "v1", "deployments", &["CREATE"]);
    let spec = json!({
        "matchConstraints": matches,
        "validations": [
            {"expression": "object.spec.replicas >"},
            {"expression": "params.a == 1"},
        ],
    });
    let path = format!("{GROUP}/validatingadmissionpolicies");
    let (code, status) = server
        .json(
            "POST",
            &path,
            &json!({"metadata": {"name": "p"}, "spec": spec}),
        )
        .await;
    assert_eq!(code, 422, "{status}");
    let causes = status["details"]["causes"].as_array().unwrap();
    let fields: Vec<&str> = causes
        .iter()
        .map(|cause| cause["field"].as_str().unwrap())
        .collect();
    assert_eq!(
        fields,
        [
            "spec.validations[0].expression",
            "spec.validations[1].expression"
        ]
    );
    let why = "compilation failed: ERROR: <input>:1:1: undeclared reference to 'params' (in container '')";
    assert!(
        causes[1]["message"].as_str().unwrap().contains(why),
        "{status}"
    );
    let client = json!({"url": "https://example.com"});
    let hook = json!({
        "name": "a.example.com",
        "clientConfig": client,
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "matchConditions": [{"name": "c", "expression": "object.a.b"}],
    });
    let path = format!("{GROUP}/validatingwebhookconfigurations");
    let (code, status) = server
        .json(
            "POST",
            &path,
            &json!({"metadata": {"name": "w"}, "webhooks": [hook]}),
        )
        .await;
    assert_eq!(code, 422, "{status}");
    assert_eq!(
        status["details"]["causes"][0]["field"],
        "webhooks[0].matchConditions[0].expression"
    );
}
