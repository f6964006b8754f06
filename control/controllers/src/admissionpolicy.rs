//! Type-checks the expressions of ValidatingAdmissionPolicies against the schemas of the matched
//! resources, and writes the errors to the status.

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{
    ExpressionWarning, NamedRuleWithOperations, TypeChecking, ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyStatus,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::ListParams;
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_admission_policy::{Schema, Version};
use skep_reconcile::Reconciler;
use skep_registry::{Registry, Resource};
use skep_schema::Definitions;

use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, with_keys_of};

/// The maximum number of kinds checked per policy.
const KINDS_MAX: usize = 10;

pub(crate) async fn run(context: Context) {
    let policies = Objects::cluster(&context.informers);
    let controller = Controller {
        client: context.client.clone(),
        policies,
        builtin: Registry::builtin(),
    };
    let queue = context.queue::<Controller>("validatingadmissionpolicy");
    controller
        .policies
        .enqueue_on_change(&queue, "ValidatingAdmissionPolicy");
    context.run(controller, queue).await;
}

struct Controller {
    client: Client,
    policies: Objects<ValidatingAdmissionPolicy>,
    builtin: Registry,
}

struct Observed {
    policy: Arc<ValidatingAdmissionPolicy>,
    /// The kinds that the policy matches.
    kinds: Vec<(Version, Schema)>,
    /// The schema of its parameters, if it has some.
    params: Option<Schema>,
}

/// A kind whose schema the policy needs.
enum Wanted {
    Matched {
        group: String,
        version: String,
        resource: String,
    },
    Params {
        group: String,
        version: String,
        kind: String,
    },
}

impl Wanted {
    fn is(&self, group: &str, version: &str, resource: &str, kind: &str) -> bool {
        match self {
            Self::Matched {
                group: g,
                version: v,
                resource: r,
            } => (&**g, &**v, &**r) == (group, version, resource),
            Self::Params {
                group: g,
                version: v,
                kind: k,
            } => (&**g, &**v, &**k) == (group, version, kind),
        }
    }
}

/// The kinds that the rules name, and the parameter kind. Wildcards and subresources are skipped.
fn wanted(policy: &ValidatingAdmissionPolicy) -> Vec<Wanted> {
    let Some(spec) = &policy.spec else {
        return Vec::new();
    };
    let rules = spec
        .match_constraints
        .iter()
        .flat_map(|matches| matches.resource_rules.iter().flatten());
    let plain = |list: &Option<Vec<String>>| -> Vec<String> {
        let list = list.clone().unwrap_or_default();
        if list.iter().any(|one| one.contains('*')) {
            Vec::new()
        } else {
            list
        }
    };
    let mut wanted = Vec::new();
    for NamedRuleWithOperations {
        api_groups,
        api_versions,
        resources,
        ..
    } in rules
    {
        let resources = resources
            .iter()
            .flatten()
            .filter(|resource| !resource.contains(['*', '/']));
        for resource in resources {
            for group in plain(api_groups) {
                for version in plain(api_versions) {
                    wanted.push(Wanted::Matched {
                        group: group.clone(),
                        version,
                        resource: resource.clone(),
                    });
                }
            }
        }
    }
    wanted.truncate(KINDS_MAX);
    if let Some(params) = &spec.param_kind {
        let version = params.api_version.as_deref().unwrap_or_default();
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let kind = params.kind.clone().unwrap_or_default();
        wanted.push(Wanted::Params {
            group: group.to_owned(),
            version: version.to_owned(),
            kind,
        });
    }
    wanted
}

/// The schema of a built-in resource.
fn schema(resource: &Resource) -> Schema {
    let mut definitions = Definitions::new();
    let name = resource.strategy.define(&mut definitions);
    Schema::of_resource(&skep_schema::inline(
        &definitions.schemas(),
        &json!({"$ref": name}),
    ))
}

impl Controller {
    async fn definitions(&self) -> Result<Vec<CustomResourceDefinition>, Error> {
        let all = Api::all(self.client.clone())
            .list(&ListParams::default())
            .await;
        all.map(|list| list.items)
            .map_err(|source| Error::api("list", "CustomResourceDefinitions".to_owned(), source))
    }

    fn find_builtin(&self, wanted: &Wanted) -> Option<(Version, Schema)> {
        let is = |found: &&Arc<Resource>| {
            wanted.is(&found.group, &found.version, &found.plural, &found.kind)
        };
        let found = self.builtin.resources().iter().find(is)?;
        let version = Version {
            group: found.group.to_string(),
            version: found.version.to_string(),
            resource: found.plural.to_string(),
            kind: found.kind.to_string(),
        };
        Some((version, schema(found)))
    }
}

fn find_custom(
    definitions: &[CustomResourceDefinition],
    wanted: &Wanted,
) -> Option<(Version, Schema)> {
    definitions.iter().find_map(|definition| {
        let spec = &definition.spec;
        let names = &definition.spec.names;
        let version = spec
            .versions
            .iter()
            .find(|version| wanted.is(&spec.group, &version.name, &names.plural, &names.kind))?;
        let schema = version
            .schema
            .as_ref()
            .and_then(|schema| schema.open_api_v3_schema.as_ref());
        let schema: Value = serde_json::to_value(schema?).ok()?;
        let group = spec.group.clone();
        let resource = names.plural.clone();
        let found = Version {
            group,
            version: version.name.clone(),
            resource,
            kind: names.kind.clone(),
        };
        Some((found, Schema::of_resource(&schema)))
    })
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Vec<ExpressionWarning>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(policies);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(policy) = self.policies.get(key) else {
            return Ok(None);
        };
        let checked = policy
            .status
            .as_ref()
            .and_then(|status| status.observed_generation);
        if checked == policy.metadata.generation {
            return Ok(None);
        }
        let mut kinds = Vec::new();
        let mut params = None;
        let mut definitions: Option<Vec<CustomResourceDefinition>> = None;
        for wanted in wanted(&policy) {
            let mut found = self.find_builtin(&wanted);
            if found.is_none() {
                // A new CRD may not be in the cache yet.
                if definitions.is_none() {
                    definitions = Some(self.definitions().await?);
                }
                found = find_custom(definitions.as_deref().unwrap_or_default(), &wanted);
            }
            match (wanted, found) {
                (Wanted::Matched { .. }, found) => kinds.extend(found),
                (Wanted::Params { .. }, found) => params = found.map(|(_, schema)| schema),
            }
        }
        Ok(Some(Observed {
            policy,
            kinds,
            params,
        }))
    }

    fn plan(observed: &Observed) -> Vec<ExpressionWarning> {
        skep_admission_policy::type_warnings(
            &observed.policy,
            &observed.kinds,
            observed.params.as_ref(),
        )
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Vec<ExpressionWarning>,
    ) -> Result<(), Error> {
        let generation = observed.policy.metadata.generation;
        let warnings = Some(plan.clone()).filter(|warnings| !warnings.is_empty());
        let status = ValidatingAdmissionPolicyStatus {
            observed_generation: generation,
            type_checking: Some(TypeChecking {
                expression_warnings: warnings,
            }),
            ..observed.policy.status.clone().unwrap_or_default()
        };
        self.policies
            .update_status(&observed.policy, |policy| policy.status = Some(status))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(rule: Value, expressions: &[&str]) -> Vec<ExpressionWarning> {
        let validations: Vec<Value> = expressions
            .iter()
            .map(|text| json!({"expression": text}))
            .collect();
        let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations,
            "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}});
        let policy: ValidatingAdmissionPolicy =
            skep_codec::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let builtin = Registry::builtin();
        let find = |wanted: &Wanted| {
            let mut all = builtin.resources().iter();
            all.find(|found| wanted.is(&found.group, &found.version, &found.plural, &found.kind))
                .cloned()
        };
        let mut kinds = Vec::new();
        let mut params = None;
        for wanted in wanted(&policy) {
            let found = find(&wanted).unwrap();
            let text = |text: &str| text.to_owned();
            let version = Version {
                group: text(&found.group),
                version: text(&found.version),
                resource: text(&found.plural),
                kind: text(&found.kind),
            };
            match wanted {
                Wanted::Matched { .. } => kinds.push((version, schema(&found))),
                Wanted::Params { .. } => params = Some(schema(&found)),
            }
        }
        skep_admission_policy::type_warnings(&policy, &kinds, params.as_ref())
    }

    #[test]
    fn expressions_must_fit_the_matched_kinds() {
        let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["*"],
            "resources": ["deployments", "daemonsets", "deployments/scale"]});
        let found = warnings(
            rule,
            &[
                "object.metadata.labels['a'] == params.data.a",
                "object.spec.replicas > 1",
                "object.spec.template.spec.containers.all(c, c.image.startsWith('a') && c.resources.limits['cpu'] != '')",
                "object.spec.template.metadata.name == 1",
            ],
        );
        let refs: Vec<&str> = found
            .iter()
            .map(|warning| warning.field_ref.as_str())
            .collect();
        assert_eq!(
            refs,
            [
                "spec.validations[1].expression",
                "spec.validations[3].expression"
            ]
        );
        assert_eq!(
            found[0].warning,
            "apps/v1, Kind=DaemonSet: ERROR: <input>:1:12: undefined field 'replicas'\n | object.spec.replicas > 1\n \
             | ...........^\n"
        );
        assert_eq!(
            found[1]
                .warning
                .matches("'_==_' applied to '(string, int)'")
                .count(),
            2
        );
    }

    #[test]
    fn wildcards_name_no_kind() {
        let rule = json!({
            "apiGroups": ["*"],
            "apiVersions": ["v1"],
            "operations": ["*"],
            "resources": ["deployments"],
        });
        assert_eq!(warnings(rule, &["object.missing == 1"]), []);
    }
}
