//! Flow schemas.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, NonResourcePolicyRule, PolicyRulesWithSubjects, ResourcePolicyRule, Subject,
};
use skep_rbac::{Action, UserInfo};

const ALL: &str = "*";
/// Upstream's default for `matchingPrecedence`.
const PRECEDENCE: i32 = 1_000;

/// Requests that are queued as one flow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The name of its schema.
    pub schema: Arc<str>,
    /// The UID of its schema.
    pub schema_uid: Arc<str>,
    /// The name of its priority level.
    pub level: Arc<str>,
    /// A hash of the schema and the flow distinguisher.
    pub hash: u64,
}

/// The flow schemas, in the order in which requests are compared with them.
#[derive(Debug, Default)]
pub struct Schemas(Vec<Schema>);

#[derive(Debug)]
struct Schema {
    precedence: i32,
    name: Arc<str>,
    uid: Arc<str>,
    level: Arc<str>,
    distinguisher: Option<Distinguisher>,
    rules: Vec<PolicyRulesWithSubjects>,
}

#[derive(Clone, Copy, Debug)]
enum Distinguisher {
    ByUser,
    ByNamespace,
}

impl Schemas {
    /// Adds, replaces or (`None`) removes a schema.
    pub fn set(&mut self, name: &str, schema: Option<&FlowSchema>) {
        self.0.retain(|it| *it.name != *name);
        self.0.extend(schema.map(|schema| Schema::of(name, schema)));
        self.0
            .sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
    }

    /// Removes all schemas.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// The flow of a request, from the first matching schema whose level exists.
    #[must_use]
    pub fn flow(
        &self,
        user: UserInfo<'_>,
        action: &Action<'_>,
        exists: impl Fn(&str) -> bool,
    ) -> Option<Flow> {
        let schema = self
            .0
            .iter()
            .find(|schema| schema.matches(user, action) && exists(&schema.level))?;
        let mut hasher = DefaultHasher::new();
        schema.name.hash(&mut hasher);
        match schema.distinguisher {
            Some(Distinguisher::ByUser) => user.name.hash(&mut hasher),
            Some(Distinguisher::ByNamespace) => action.namespace().hash(&mut hasher),
            None => {}
        }
        Some(Flow {
            schema: Arc::clone(&schema.name),
            schema_uid: Arc::clone(&schema.uid),
            level: Arc::clone(&schema.level),
            hash: hasher.finish(),
        })
    }
}

impl Schema {
    fn of(name: &str, schema: &FlowSchema) -> Self {
        let distinguisher =
            schema
                .spec
                .distinguisher_method
                .as_ref()
                .and_then(|method| match method.type_.as_str() {
                    "ByUser" => Some(Distinguisher::ByUser),
                    "ByNamespace" => Some(Distinguisher::ByNamespace),
                    _ => None,
                });
        Self {
            precedence: schema.spec.matching_precedence.unwrap_or(PRECEDENCE),
            name: name.into(),
            uid: schema.metadata.uid.as_deref().unwrap_or_default().into(),
            level: schema
                .spec
                .priority_level_configuration
                .name
                .as_str()
                .into(),
            distinguisher,
            rules: schema.spec.rules.clone().unwrap_or_default(),
        }
    }

    fn matches(&self, user: UserInfo<'_>, action: &Action<'_>) -> bool {
        let covers = |rule: &PolicyRulesWithSubjects| match *action {
            Action::Resource { .. } => rule
                .resource_rules
                .iter()
                .flatten()
                .any(|rule| covers_resource(rule, action)),
            Action::Path { verb, path } => rule
                .non_resource_rules
                .iter()
                .flatten()
                .any(|rule| covers_path(rule, verb, path)),
        };
        self.rules.iter().any(|rule| {
            rule.subjects
                .iter()
                .any(|subject| is_subject(subject, user))
                && covers(rule)
        })
    }
}

fn has_or_all(values: &[String], value: &str) -> bool {
    values.iter().any(|it| it == value || it == ALL)
}

fn is_subject(subject: &Subject, user: UserInfo<'_>) -> bool {
    let is = |it: &str, value: &str| it == ALL || it == value;
    if let Some(current) = &subject.user {
        return is(&current.name, user.name);
    }
    if let Some(current) = &subject.group {
        return user.groups.iter().any(|group| is(&current.name, group));
    }
    subject.service_account.as_ref().is_some_and(|it| {
        let account = user
            .name
            .strip_prefix("system:serviceaccount:")
            .and_then(|account| account.split_once(':'));
        account.is_some_and(|(namespace, name)| it.namespace == namespace && is(&it.name, name))
    })
}

/// Unlike those of roles, these rules cover subresources only by their whole name or `*`.
fn covers_resource(rule: &ResourcePolicyRule, action: &Action<'_>) -> bool {
    let Action::Resource {
        verb,
        group,
        resource,
        subresource,
        namespace,
        ..
    } = *action
    else {
        return false;
    };
    let is_resource = |it: &String| {
        it == ALL
            || match it.split_once('/') {
                Some(both) => both == (resource, subresource),
                None => subresource.is_empty() && it == resource,
            }
    };
    has_or_all(&rule.verbs, verb)
        && has_or_all(&rule.api_groups, group)
        && rule.resources.iter().any(is_resource)
        && match namespace {
            Some(namespace) => {
                has_or_all(rule.namespaces.as_deref().unwrap_or_default(), namespace)
            }
            None => rule.cluster_scope == Some(true),
        }
}

/// A path ends in `/*` to cover all below it.
fn covers_path(rule: &NonResourcePolicyRule, verb: &str, path: &str) -> bool {
    let is_path = |it: &String| {
        it == ALL
            || it == path
            || it
                .strip_suffix(ALL)
                .is_some_and(|start| start.ends_with('/') && path.starts_with(start))
    };
    has_or_all(&rule.verbs, verb) && rule.non_resource_urls.iter().any(is_path)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn schema(precedence: i32, distinguisher: &str, subject: Value, rules: Value) -> FlowSchema {
        let mut rules = rules;
        rules["subjects"] = json!([subject]);
        from_value(json!({
            "metadata": {"name": "s", "uid": "u"},
            "spec": {
                "matchingPrecedence": precedence,
                "distinguisherMethod": {"type": distinguisher},
                "priorityLevelConfiguration": {"name": format!("level-{precedence}")},
                "rules": [rules],
            },
        }))
        .unwrap()
    }

    fn pods<'a>(verb: &'a str, subresource: &'a str, namespace: Option<&'a str>) -> Action<'a> {
        Action::Resource {
            verb,
            group: "",
            resource: "pods",
            subresource,
            namespace,
            name: None,
        }
    }

    /// The level and the hash.
    fn find(
        schemas: &Schemas,
        user: &str,
        groups: &[&str],
        action: &Action<'_>,
    ) -> Option<(String, u64)> {
        let groups: Vec<String> = groups.iter().map(|group| (*group).to_owned()).collect();
        let flow = schemas.flow(
            UserInfo {
                name: user,
                groups: &groups,
            },
            action,
            |level| level != "level-1",
        )?;
        Some((flow.level.to_string(), flow.hash))
    }

    #[test]
    fn the_first_schema_that_matches_and_has_a_level_counts() {
        let all = json!({
            "resourceRules": [{
                "verbs": ["*"],
                "apiGroups": ["*"],
                "resources": ["*"],
                "namespaces": ["*"],
            }],
        });
        let account =
            json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "n", "name": "*"}});
        let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
        let mut schemas = Schemas::default();
        schemas.set(
            "c",
            Some(&schema(
                3,
                "ByUser",
                json!({"kind": "Group", "group": {"name": "g"}}),
                all.clone(),
            )),
        );
        schemas.set("b", Some(&schema(2, "ByNamespace", account, all.clone())));
        schemas.set("a", Some(&schema(1, "ByUser", user("*"), all)));
        let of = |user, groups: &[&str], namespace| {
            find(&schemas, user, groups, &pods("get", "", namespace))
        };
        let level =
            |user, groups: &[&str], namespace| of(user, groups, namespace).map(|(level, _)| level);
        assert_eq!(level("x", &["g"], Some("n")).as_deref(), Some("level-3"));
        assert_eq!(
            level("system:serviceaccount:n:a", &["g"], Some("n")).as_deref(),
            Some("level-2")
        );
        assert_eq!(level("system:serviceaccount:m:a", &[], Some("n")), None);
        assert_eq!(level("x", &["g"], None), None, "clusterScope is not set");
        // Flows are users or namespaces, as the schema says.
        assert_eq!(of("x", &["g"], Some("n")), of("x", &["g"], Some("m")));
        assert_ne!(of("x", &["g"], Some("n")), of("y", &["g"], Some("n")));
        let account = "system:serviceaccount:n:a";
        assert_ne!(of(account, &[], Some("n")), of(account, &[], Some("m")));
        schemas.set("b", None);
        assert_eq!(
            find(&schemas, account, &[], &pods("get", "", Some("n"))),
            None
        );
    }

    #[test]
    fn rules_name_subresources_and_paths() {
        let rules = json!({
            "resourceRules": [
                {
                    "verbs": ["get"],
                    "apiGroups": [""],
                    "resources": ["pods", "pods/log"],
                    "namespaces": ["n"],
                },
            ],
            "nonResourceRules": [{
                "verbs": ["get"],
                "nonResourceURLs": ["/healthz", "/api/*"],
            }],
        });
        let mut schemas = Schemas::default();
        schemas.set(
            "a",
            Some(&schema(
                2,
                "ByUser",
                json!({"kind": "User", "user": {"name": "x"}}),
                rules,
            )),
        );
        let matches = |action: &Action<'_>| find(&schemas, "x", &[], action).is_some();
        assert!(matches(&pods("get", "", Some("n"))) && matches(&pods("get", "log", Some("n"))));
        assert!(
            !matches(&pods("list", "", Some("n"))) && !matches(&pods("get", "status", Some("n")))
        );
        assert!(!matches(&pods("get", "", Some("m"))));
        let path = |path| matches(&Action::Path { verb: "get", path });
        assert!(path("/healthz") && path("/api/v1") && !path("/healthz/x") && !path("/apis"));
    }
}
