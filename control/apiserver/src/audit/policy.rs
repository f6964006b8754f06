//! The audit policy: which requests are recorded, and how much of them.

use serde::Deserialize;

use crate::request::info::{Path, RequestInfo};
use crate::request::{Call, UserInfo};

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, serde::Serialize)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

/// When an event is recorded. Policies may name `Panic`, but no event has that stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, serde::Serialize)]
pub(super) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// The outcome of a rule for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub level: Level,
    pub omit_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

/// A `Policy` of `audit.k8s.io/v1`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: serde::de::IgnoredAny,
    rules: Vec<PolicyRule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PolicyRule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    #[serde(default)]
    group: String,
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    resource_names: Vec<String>,
}

impl Policy {
    /// Reads a policy, YAML or JSON. The error names the field.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let policy: Self = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        if policy.kind != "Policy" || policy.api_version != "audit.k8s.io/v1" {
            return Err("kind, apiVersion: must be Policy and audit.k8s.io/v1".to_owned());
        }
        if policy.rules.is_empty() {
            return Err("rules: at least one rule is required".to_owned());
        }
        for (number, rule) in policy.rules.iter().enumerate() {
            rule.check()
                .map_err(|(field, why)| format!("rules[{number}].{field}: {why}"))?;
        }
        Ok(policy)
    }

    /// The first rule that matches a request. `None` if the request is not recorded.
    pub(super) fn rule(&self, call: &Call) -> Option<Rule> {
        self.find(&call.info, call.method.as_str(), &call.path, &call.user)
    }

    fn find(&self, info: &Path, method: &str, path: &str, user: &UserInfo) -> Option<Rule> {
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.matches(info, method, path, user))?;
        (rule.level > Level::None).then(|| Rule {
            level: rule.level,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

fn holds(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == value)
}

impl PolicyRule {
    fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let names_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if names_resources && !self.non_resource_urls.is_empty() {
            return Err((
                "nonResourceURLs",
                "rules cannot apply to both regular resources and non-resource URLs",
            ));
        }
        for url in &self.non_resource_urls {
            if url != "*" && !url.starts_with('/') {
                return Err((
                    "nonResourceURLs",
                    "non-resource URL rules must begin with a '/' character",
                ));
            }
            if url.trim_end_matches('*').contains('*') || url.ends_with("**") {
                return Err((
                    "nonResourceURLs",
                    "non-resource URL wildcards '*' must be the final character of the rule",
                ));
            }
        }
        if self
            .resources
            .iter()
            .any(|group| group.resources.is_empty() && !group.resource_names.is_empty())
        {
            return Err((
                "resources",
                "using resourceNames requires at least one resource",
            ));
        }
        let mut groups = self
            .resources
            .iter()
            .map(|group| &group.group)
            .filter(|group| !matches!(group.as_str(), "" | "*"));
        if groups.any(|group| !skep_registry::dns1123_subdomain(group).is_empty()) {
            return Err((
                "resources",
                "group must be a valid DNS subdomain, empty for the core group, or * for all groups",
            ));
        }
        Ok(())
    }

    fn matches(&self, info: &Path, method: &str, path: &str, user: &UserInfo) -> bool {
        let verb = match info {
            Path::Resource(info) => info.verb.name().to_owned(),
            Path::NonResource(_) => method.to_lowercase(),
        };
        let fits = |list: &[String], value| list.is_empty() || holds(list, value);
        if !fits(&self.users, &user.name)
            || !(self.user_groups.is_empty()
                || user
                    .groups
                    .iter()
                    .any(|group| holds(&self.user_groups, group)))
            || !fits(&self.verbs, &verb)
        {
            return false;
        }
        match info {
            Path::Resource(info) if !self.namespaces.is_empty() || !self.resources.is_empty() => {
                fits(&self.namespaces, info.scope().unwrap_or_default())
                    && (self.resources.is_empty()
                        || self.resources.iter().any(|group| group.matches(info)))
            }
            Path::Resource(_) => self.non_resource_urls.is_empty(),
            Path::NonResource(_) => {
                let matches = |url: &String| match url.strip_suffix('*') {
                    Some(start) => path.starts_with(start),
                    None => path == url,
                };
                self.namespaces.is_empty()
                    && self.resources.is_empty()
                    && (self.non_resource_urls.is_empty()
                        || self.non_resource_urls.iter().any(matches))
            }
        }
    }
}

impl GroupResources {
    fn matches(&self, info: &RequestInfo) -> bool {
        let subresource = info.subresource.as_deref().unwrap_or_default();
        let fits = |name: &String| match name.split_once('/') {
            None => name == "*" || (name == &info.resource && subresource.is_empty()),
            Some(("*", part)) => !subresource.is_empty() && part == subresource,
            Some((resource, part)) => {
                resource == info.resource && (part == "*" || part == subresource)
            }
        };
        let named = self.resource_names.is_empty()
            || holds(
                &self.resource_names,
                info.name.as_deref().unwrap_or_default(),
            );
        (self.group == info.group || self.group == "*")
            && (self.resources.is_empty() || (named && self.resources.iter().any(fits)))
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::request::info;

    const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
- {level: None, users: ["system:kube-proxy"], verbs: [watch]}
- {level: None, userGroups: ["system:nodes"], nonResourceURLs: ["/healthz*", "/version"]}
- {level: Request, resources: [{group: "*", resources: [configmaps], resourceNames: [leader]}], namespaces: [kube-system]}
- {level: Metadata, resources: [{resources: [secrets, "pods/log", "*/scale", "nodes/*"]}], omitManagedFields: false}
- {level: RequestResponse, resources: [{group: apps}], omitStages: [ResponseStarted]}
"#;

    #[test]
    fn the_first_rule_that_matches_counts() {
        let policy = Policy::parse(POLICY).unwrap();
        let node = UserInfo::authenticated("system:node:a", &["system:nodes"]);
        let proxy = UserInfo::authenticated("system:kube-proxy", &[]);
        for (method, path, user, expected) in [
            ("GET", "/api/v1/services?watch", &proxy, None),
            ("GET", "/healthz/ping", &node, None),
            ("GET", "/healthz/ping", &proxy, None),
            (
                "PUT",
                "/api/v1/namespaces/kube-system/configmaps/leader",
                &node,
                Some(Level::Request),
            ),
            (
                "PUT",
                "/api/v1/namespaces/default/configmaps/leader",
                &node,
                None,
            ),
            (
                "PUT",
                "/api/v1/namespaces/kube-system/configmaps/other",
                &node,
                None,
            ),
            ("GET", "/api/v1/secrets", &node, Some(Level::Metadata)),
            ("GET", "/api/v1/namespaces/a/pods/b", &node, None),
            (
                "GET",
                "/api/v1/namespaces/a/pods/b/log",
                &node,
                Some(Level::Metadata),
            ),
            (
                "GET",
                "/api/v1/namespaces/a/replicationcontrollers/b/scale",
                &node,
                Some(Level::Metadata),
            ),
            ("GET", "/api/v1/nodes/b", &node, Some(Level::Metadata)),
            (
                "GET",
                "/apis/apps/v1/deployments",
                &node,
                Some(Level::RequestResponse),
            ),
        ] {
            let (path, query) = path.split_once('?').unwrap_or((path, ""));
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            let info = info::parse(&method, path, query == "watch").unwrap();
            let rule = policy.find(&info, method.as_str(), path, user);
            assert_eq!(
                rule.as_ref().map(|rule| rule.level),
                expected,
                "{method} {path}"
            );
            if let Some(rule) = rule {
                assert_eq!(rule.omit_stages[0], Stage::RequestReceived);
                assert_eq!(rule.omit_managed_fields, rule.level != Level::Metadata);
            }
        }
    }

    #[test]
    fn a_refusal_names_the_field() {
        let parse = |rule: &str| {
            Policy::parse(&format!(
                "{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{rule}]}}"
            ))
        };
        for (rule, expected) in [
            ("{level: All}", "All"),
            ("{level: None, verb: [get]}", "verb"),
            (
                "{level: None, nonResourceURLs: [healthz]}",
                "rules[0].nonResourceURLs: ",
            ),
            (
                "{level: None, nonResourceURLs: ['/a*b']}",
                "rules[0].nonResourceURLs: ",
            ),
            (
                "{level: None}, {level: None, namespaces: [a], nonResourceURLs: ['/']}",
                "rules[1].nonResourceURLs: ",
            ),
            (
                "{level: None, resources: [{resourceNames: [a]}]}",
                "rules[0].resources: ",
            ),
            (
                "{level: None, resources: [{group: '*.io'}]}",
                "rules[0].resources: group must be",
            ),
        ] {
            let refusal = parse(rule).err().unwrap();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}
