//! Policies, bindings and requests as the API server passes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, ParamKind, ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::apps::v1::Deployment;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_cel::{Access, Authorizer, Decision};
use skep_registry::{LabelSelector, Scope};
use skep_schema::ObjectShape;

use super::*;

/// A cluster with the ConfigMaps `a/one` and `a/two`, which have a limit.
struct Fake {
    namespace: Value,
    request: Request,
    /// The new object, in the requested version.
    object: Value,
}

struct Reader;

impl Authorizer for Reader {
    fn decide(&self, _: &Access, verb: &str) -> Decision {
        Decision {
            allowed: verb == "get",
            reason: String::new(),
        }
    }
}

fn config_map(name: &str, limit: i64) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": "a", "labels": {"n": name}},
        "data": {"limit": limit.to_string()},
    })
}

impl Cluster for Fake {
    fn document(&mut self, version: &Version) -> Result<Arc<Document>, String> {
        let mut object = self.object.clone();
        object["apiVersion"] = format!("{}/{}", version.group, version.version).into();
        Ok(Arc::new(Document {
            request: self.request.to_value(version),
            object,
            old_object: Value::Null,
        }))
    }

    fn replace(&mut self, _: &Version, object: Value) -> Result<bool, String> {
        let before = std::mem::replace(&mut self.object, object);
        self.object["apiVersion"] = "apps/v2".into();
        Ok(self.object != before)
    }

    fn shape(&self, _: &Version) -> Option<ObjectShape> {
        Some(ObjectShape::of::<Deployment>())
    }

    fn namespace(&self) -> &Value {
        &self.namespace
    }

    fn authorizer(&self) -> &dyn Authorizer {
        &Reader
    }

    fn scope(&self, kind: &ParamKind) -> Option<Scope> {
        (kind.kind.as_deref() == Some("ConfigMap")).then_some(Scope::Namespaced)
    }

    fn list(
        &self,
        _: &ParamKind,
        namespace: Option<&str>,
        selector: &LabelSelector,
    ) -> Result<Vec<Value>, String> {
        let all = [("one", 1), ("two", 2)].map(|(name, limit)| config_map(name, limit));
        let matches = |object: &Value| {
            let labels = BTreeMap::from([(
                "n".to_owned(),
                object["metadata"]["name"].as_str().unwrap().to_owned(),
            )]);
            namespace == Some("a") && selector.matches(Some(&labels))
        };
        Ok(all.into_iter().filter(matches).collect())
    }

    fn get(&self, _: &ParamKind, namespace: Option<&str>, name: &str) -> Option<Value> {
        let limit = ["one", "two"].iter().position(|known| *known == name)?;
        (namespace == Some("a")).then(|| config_map(name, i64::try_from(limit).unwrap() + 1))
    }
}

fn decoded<T: DeserializeOwned>(name: &str, spec: Value) -> T {
    skep_codec::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
}

fn matches() -> Value {
    json!({
        "resourceRules": [{
            "apiGroups": ["apps"],
            "apiVersions": ["v1"],
            "operations": ["CREATE", "UPDATE"],
            "resources": ["deployments"],
        }],
    })
}

/// The creation of a Deployment with five replicas in the namespace `a`.
fn request() -> Fake {
    let version = |version: &str| Version {
        group: "apps".to_owned(),
        version: version.to_owned(),
        resource: "deployments".to_owned(),
        kind: "Deployment".to_owned(),
    };
    let request = Request {
        operation: "CREATE",
        versions: vec![version("v2"), version("v1")],
        subresource: String::new(),
        namespace: "a".to_owned(),
        name: "web".to_owned(),
        user: json!({"username": "jane", "groups": ["people"]}),
        dry_run: false,
        options: Value::Null,
    };
    let container = json!({"name": "c", "image": "i"});
    let object = json!({"apiVersion": "apps/v2", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": 5, "template": {"spec": {"containers": [container]}}}});
    Fake {
        namespace: json!({"metadata": {"name": "a", "labels": {"env": "test"}}}),
        request,
        object,
    }
}

/// Binds a policy that has the given fields.
fn validated(policy: Value, binding: Value) -> Verdict {
    let mut spec = json!({"matchConstraints": matches()});
    spec.as_object_mut()
        .unwrap()
        .extend(policy.as_object().unwrap().clone());
    let policy: ValidatingAdmissionPolicy = decoded("p", spec);
    assert_eq!(check_validating(&policy), []);
    let mut bound = json!({"policyName": "p", "validationActions": ["Deny"]});
    bound
        .as_object_mut()
        .unwrap()
        .extend(binding.as_object().unwrap().clone());
    let mut set = Set::default();
    set.set_policy("p", Some(ValidatingPolicy::new(policy)));
    set.set_binding(
        "b",
        Some(Binding::from(decoded::<ValidatingAdmissionPolicyBinding>(
            "b", bound,
        ))),
    );
    let bound = set.of_resource("deployments");
    let mut cluster = request();
    validate(
        select(&bound, &cluster.request, Labels::default(), &cluster),
        &mut cluster,
    )
}

fn refusal(policy: Value, binding: Value) -> Option<String> {
    let refusal = validated(policy, binding).refusal?;
    let words = "ValidatingAdmissionPolicy 'p' with binding 'b' denied request: ";
    Some(
        refusal
            .message
            .strip_prefix(words)
            .unwrap_or(&refusal.message)
            .to_owned(),
    )
}

#[test]
fn a_refusal_names_the_policy_and_the_reason() {
    let validation = |rest: Value| {
        let mut validation = json!({"expression": "object.spec.replicas <= 3"});
        validation
            .as_object_mut()
            .unwrap()
            .extend(rest.as_object().unwrap().clone());
        json!({"validations": [{"expression": "true"}, validation]})
    };
    let verdict = validated(validation(json!({})), json!({}));
    let message = "ValidatingAdmissionPolicy 'p' with binding 'b' denied request: failed expression: object.spec.replicas <= 3";
    let expected = Refusal {
        message: message.to_owned(),
        reason: "Invalid".to_owned(),
    };
    assert_eq!(
        verdict,
        Verdict {
            refusal: Some(expected),
            ..Verdict::default()
        }
    );
    let said = refusal(validation(json!({"message": "too many"})), json!({}));
    assert_eq!(said.as_deref(), Some("too many"));
    let expression = "'wants 3, got ' + string(object.spec.replicas)";
    let said = refusal(
        validation(json!({"message": "too many", "messageExpression": expression})),
        json!({}),
    );
    assert_eq!(said.as_deref(), Some("wants 3, got 5"));
    let reason = validated(validation(json!({"reason": "Forbidden"})), json!({}))
        .refusal
        .unwrap()
        .reason;
    assert_eq!(reason, "Forbidden");
}

#[test]
fn expressions_use_variables_and_the_context() {
    let policy = json!({
        "variables": [
            {"name": "spec", "expression": "object.spec"},
            {"name": "many", "expression": "variables.spec.replicas > 3"},
            {"name": "broken", "expression": "object.missing.field"},
        ],
        "validations": [
            {
                "expression": "variables.many && has(variables.spec.template) && \
                 object.apiVersion == 'apps/v1'",
            },
            {
                "expression": "namespaceObject.metadata.labels.env == 'test' && \
                 request.userInfo.username == 'jane'",
            },
            {
                "expression": "authorizer.requestResource.check('get').allowed() && \
                 request.requestKind.version == 'v2'",
            },
            {"expression": "request.kind.version == 'v1' && oldObject == null"},
        ],
    });
    assert_eq!(refusal(policy.clone(), json!({})), None);
    let mut broken = policy;
    broken["validations"] = json!([{"expression": "variables.broken == 1"}]);
    let why = "expression 'variables.broken == 1' resulted in error: no such key: missing";
    assert_eq!(refusal(broken.clone(), json!({})).as_deref(), Some(why));
    broken["failurePolicy"] = json!("Ignore");
    assert_eq!(refusal(broken, json!({})), None);
}

#[test]
fn bindings_choose_parameters() {
    let policy = |kind: &str| {
        json!({"paramKind": {"apiVersion": "v1", "kind": kind}, "validations": [{
            "expression": "params == null || object.spec.replicas <= int(params.data.limit)",
            "messageExpression": "'limit ' + params.data.limit",
        }]})
    };
    let reference = |fields: Value| {
        let mut reference = json!({"parameterNotFoundAction": "Deny"});
        reference
            .as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        json!({"paramRef": reference})
    };
    let refused = |binding: Value| refusal(policy("ConfigMap"), binding);
    assert_eq!(refused(json!({})), None);
    assert_eq!(
        refused(reference(json!({"name": "two"}))).as_deref(),
        Some("limit 2")
    );
    assert_eq!(
        refused(reference(json!({"selector": {}}))).as_deref(),
        Some("limit 1")
    );
    let selector = json!({"selector": {"matchLabels": {"n": "two"}}});
    assert_eq!(refused(reference(selector)).as_deref(), Some("limit 2"));
    let none = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    assert_eq!(
        refused(reference(json!({"name": "three"}))).as_deref(),
        Some(none)
    );
    assert_eq!(
        refused(reference(json!({"name": "one", "namespace": "b"}))).as_deref(),
        Some(none)
    );
    assert_eq!(
        refused(reference(
            json!({"name": "three", "parameterNotFoundAction": "Allow"})
        )),
        None
    );
    let unknown = refusal(policy("Widget"), reference(json!({"name": "one"})));
    let why = "ValidatingAdmissionPolicy 'p' denied request: failed to configure policy: failed to find resource \
               referenced by paramKind: '/v1, Kind=Widget'";
    assert_eq!(unknown.as_deref(), Some(why));
}

#[test]
fn actions_and_annotations_are_those_of_the_binding() {
    let policy = json!({
        "validations": [{"expression": "false", "message": "no"}],
        "auditAnnotations": [{"key": "count", "valueExpression": "string(object.spec.replicas)"},
            {"key": "none", "valueExpression": "null"}],
    });
    let verdict = validated(
        policy.clone(),
        json!({"validationActions": ["Warn", "Audit"]}),
    );
    assert_eq!(verdict.refusal, None);
    assert_eq!(
        verdict.warnings,
        ["Validation failed for ValidatingAdmissionPolicy 'p' with binding 'b': no"]
    );
    assert_eq!(verdict.annotations["p/count"], "5");
    let failure: Value = serde_json::from_str(
        &verdict.annotations["validation.policy.admission.k8s.io/validation_failure"],
    )
    .unwrap();
    let expected = json!([{"message": "no", "policy": "p", "binding": "b", "expressionIndex": 0,
        "validationActions": ["Warn", "Audit"]}]);
    assert_eq!(failure, expected);
    assert_eq!(verdict.annotations.len(), 2);
    let two = json!({
        "validations": [
            {"expression": "false"},
            {"expression": "true"},
            {"expression": "false"},
        ],
    });
    let verdict = validated(two, json!({"validationActions": ["Audit"]}));
    let failures: Vec<Value> = serde_json::from_str(
        &verdict.annotations["validation.policy.admission.k8s.io/validation_failure"],
    )
    .unwrap();
    assert_eq!(
        failures
            .iter()
            .map(|failure| &failure["expressionIndex"])
            .collect::<Vec<_>>(),
        [0, 2]
    );
    let conditional = json!({
        "matchConditions": [{"name": "c", "expression": "request.name != 'web'"}],
        "validations": [{"expression": "false"}],
    });
    assert_eq!(refusal(conditional, json!({})), None);
    let elsewhere = json!({"matchResources": {"excludeResourceRules": matches()["resourceRules"]}});
    assert_eq!(refusal(policy, elsewhere), None);
}

/// Applies policies with the given fields, in the order of their names.
fn mutated(policies: &[Value], second: bool) -> (Result<(), Refusal>, Value, Reinvocation) {
    let mut set = Set::default();
    for (i, fields) in policies.iter().enumerate() {
        let name = format!("p{i}");
        let mut spec = json!({"matchConstraints": matches(), "reinvocationPolicy": "Never"});
        spec.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let policy: MutatingAdmissionPolicy = decoded(&name, spec);
        assert_eq!(check_mutating(&policy), []);
        set.set_policy(&name, Some(MutatingPolicy::new(policy)));
        let binding = json!({"policyName": name});
        set.set_binding(
            &name,
            Some(Binding::from(decoded::<MutatingAdmissionPolicyBinding>(
                "b", binding,
            ))),
        );
    }
    let mut cluster = request();
    let mut again = Reinvocation::default();
    let bound = set.of_resource("deployments");
    let requested = cluster.request.versions[0].clone();
    let mut run = |again: &mut Reinvocation| {
        let selected = select(&bound, &cluster.request, Labels::default(), &cluster);
        mutate(selected, &requested, &mut cluster, again)
    };
    let mut result = run(&mut again);
    if second {
        again.is_second = true;
        result = run(&mut again);
    }
    (result, cluster.object, again)
}

fn configuration(expression: &str) -> Value {
    json!({
        "mutations": [{
            "patchType": "ApplyConfiguration",
            "applyConfiguration": {"expression": expression},
        }],
    })
}

fn patch(expression: &str) -> Value {
    json!({"mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}]})
}

#[test]
fn mutations_merge_and_patch() {
    let containers = "Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{\
        containers: [Object.spec.template.spec.containers{name: 'c', imagePullPolicy: 'Always'}]}}}}";
    let annotate = "[JSONPatch{op: 'add', path: '/metadata/annotations', value: {'a/b': string(object.spec.replicas)}}, \
        JSONPatch{op: 'replace', path: '/metadata/annotations/' + jsonpatch.escapeKey('a/b'), value: 'x'}]";
    let (result, object, again) = mutated(&[configuration(containers), patch(annotate)], false);
    assert_eq!(result, Ok(()));
    let container = json!({"name": "c", "image": "i", "imagePullPolicy": "Always"});
    assert_eq!(
        object["spec"]["template"]["spec"]["containers"],
        json!([container])
    );
    assert_eq!(object["metadata"]["annotations"], json!({"a/b": "x"}));
    assert_eq!(object["apiVersion"], "apps/v2");
    assert!(again.is_needed);
}

#[test]
fn policies_run_again_after_changes_if_they_want() {
    let more = |policy: &str| {
        let mut fields =
            configuration("Object{spec: Object.spec{replicas: object.spec.replicas + 1}}");
        fields["reinvocationPolicy"] = json!(policy);
        fields
    };
    // The first policy runs again because the second one changes the object.
    for (first, second, replicas) in [
        ("Never", "Never", 7),
        ("IfNeeded", "Never", 8),
        ("Never", "IfNeeded", 7),
    ] {
        let (_, object, _) = mutated(&[more(first), more(second)], true);
        assert_eq!(object["spec"]["replicas"], replicas, "{first} {second}");
    }
}

#[test]
fn errors_follow_the_failure_policy() {
    for (fields, why) in [
        (
            configuration("Object{spec: Object.metadata{replicas: 1}}"),
            "type mismatch: unexpected type name \"Object.metadata\", expected \"Object.spec\", which matches field name \
             path from root Object type",
        ),
        (
            configuration("Object{spec: Object.spec{missing: 1}}"),
            "error applying patch: failed to convert patch object to typed object: .spec.missing: field not declared in \
             schema",
        ),
        (
            configuration("Object{spec: Object.spec{replicas: object.spec.missing}}"),
            "expression 'Object{spec: Object.spec{replicas: object.spec.missing}}' resulted in error: no such key: missing",
        ),
    ] {
        let (result, object, _) = mutated(std::slice::from_ref(&fields), false);
        let message = format!("policy 'p0' with binding 'b' denied request: {why}");
        assert_eq!(
            result,
            Err(Refusal {
                message,
                reason: "Invalid".to_owned()
            })
        );
        assert_eq!(object, request().object);
        let mut ignored = fields;
        ignored["failurePolicy"] = json!("Ignore");
        assert_eq!(mutated(&[ignored], false).0, Ok(()));
    }
    let test = "[JSONPatch{op: 'test', path: '/spec/replicas', value: 1}, JSONPatch{op: 'remove', path: '/spec'}]";
    let (result, object, _) = mutated(&[patch(test)], false);
    assert_eq!((result, object), (Ok(()), request().object));
}

#[test]
fn malformed_expressions_are_found_when_a_policy_is_created() {
    let policy = json!({
        "matchConstraints": matches(),
        "matchConditions": [
            {"name": "c", "expression": "object.a"},
            {"name": "d", "expression": "variables.v"},
        ],
        "variables": [{"name": "v", "expression": "other"}],
        "validations": [
            {"expression": "params == null"},
            {"expression": "variables.v == 1 && variables.w == 1"},
            {
                "expression": "true",
                "messageExpression": "authorizer.path('/').check('get').reason()",
            },
        ],
        "auditAnnotations": [{"key": "a", "valueExpression": "1"}],
    });
    let errors = check_validating(&decoded("p", policy));
    let found: Vec<String> = errors
        .iter()
        .map(|error| format!("{}: {}", error.field, error.message))
        .collect();
    let words = [
        (
            "spec.matchConditions[0].expression",
            "must evaluate to bool but got dyn",
        ),
        (
            "spec.matchConditions[1].expression",
            "undeclared reference to 'variables'",
        ),
        (
            "spec.variables[0].expression",
            "undeclared reference to 'other'",
        ),
        (
            "spec.validations[0].expression",
            "undeclared reference to 'params'",
        ),
        ("spec.validations[1].expression", "undefined field 'w'"),
        (
            "spec.validations[2].messageExpression",
            "undeclared reference to 'authorizer'",
        ),
        (
            "spec.auditAnnotations[0].valueExpression",
            "must evaluate to one of [string null_type] but got int",
        ),
    ];
    assert_eq!(found.len(), words.len(), "{found:?}");
    for (found, (field, why)) in found.iter().zip(words) {
        assert!(found.starts_with(field) && found.contains(why), "{found}");
    }
    let policy = json!({
        "matchConstraints": matches(),
        "mutations": [
            {"patchType": "JSONPatch", "jsonPatch": {"expression": "Object{}"}},
            {
                "patchType": "ApplyConfiguration",
                "applyConfiguration": {"expression": "[JSONPatch{op: 'add'}]"},
            },
        ],
    });
    let errors = check_mutating(&decoded("p", policy));
    let found: Vec<&str> = errors
        .iter()
        .map(|error| error.message.rsplit(": ").next().unwrap())
        .collect();
    let words = [
        "must evaluate to list(JSONPatch) but got Object",
        "must evaluate to Object but got list(JSONPatch)",
    ];
    assert_eq!(found, words);
}
