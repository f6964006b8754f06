//! The rules and selectors by which webhooks and policies match requests.

use std::collections::BTreeMap;

use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, NamedRuleWithOperations, RuleWithOperations,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as ApiSelector;
use skep_registry::LabelSelector;

use crate::request::{Request, Version};

type LabelMap = BTreeMap<String, String>;

/// The labels that selectors see.
#[derive(Clone, Copy, Debug, Default)]
pub struct Labels<'a> {
    /// The namespace's labels. For a write to a Namespace, its own new labels. `None` for other
    /// cluster-scoped objects.
    pub namespace: Option<&'a LabelMap>,
    /// The new object's labels. `None` if there is no new object.
    pub object: Option<&'a LabelMap>,
    /// The stored object's labels.
    pub old_object: Option<&'a LabelMap>,
}

/// The rules and selectors of a webhook, a policy or a binding.
#[derive(Clone, Debug)]
pub struct Matcher {
    /// `None` for a policy or a binding without rules, which matches every resource. A webhook
    /// without rules matches none: operators install it that way, and add rules once they run.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// Whether only the requested version counts.
    exact: bool,
    namespaces: Result<LabelSelector, String>,
    objects: Result<LabelSelector, String>,
}

#[derive(Clone, Debug)]
struct Rule {
    groups: Vec<String>,
    versions: Vec<String>,
    /// Resources with their subresources.
    resources: Vec<(String, String)>,
    operations: Vec<String>,
    scope: Option<String>,
    names: Vec<String>,
}

impl Matcher {
    /// The matcher of a policy or a binding.
    #[must_use]
    pub fn of_policy(matches: &MatchResources) -> Self {
        let rules = |rules: &Option<Vec<NamedRuleWithOperations>>| {
            rules
                .iter()
                .flatten()
                .map(|rule| Rule::new(rule.clone()))
                .collect::<Vec<_>>()
        };
        let selectors = (
            matches.namespace_selector.as_ref(),
            matches.object_selector.as_ref(),
        );
        let excluded = rules(&matches.exclude_resource_rules);
        let rules = rules(&matches.resource_rules);
        let rules = Some(rules).filter(|rules| !rules.is_empty());
        Self::new(rules, excluded, matches.match_policy.as_deref(), selectors)
    }

    /// The matcher of a webhook, from its `rules`, `matchPolicy`, `namespaceSelector` and
    /// `objectSelector`.
    #[must_use]
    pub fn of_webhook(
        rules: Option<&[RuleWithOperations]>,
        match_policy: Option<&str>,
        namespaces: Option<&ApiSelector>,
        objects: Option<&ApiSelector>,
    ) -> Self {
        let rules = rules.unwrap_or_default().iter().cloned().map(|rule| {
            Rule::new(NamedRuleWithOperations {
                api_groups: rule.api_groups,
                api_versions: rule.api_versions,
                operations: rule.operations,
                resource_names: None,
                resources: rule.resources,
                scope: rule.scope,
            })
        });
        Self::new(
            Some(rules.collect()),
            Vec::new(),
            match_policy,
            (namespaces, objects),
        )
    }

    fn new(
        rules: Option<Vec<Rule>>,
        excluded: Vec<Rule>,
        match_policy: Option<&str>,
        (namespaces, objects): (Option<&ApiSelector>, Option<&ApiSelector>),
    ) -> Self {
        let selector = |selector: Option<&ApiSelector>| match selector {
            Some(selector) => LabelSelector::from_api(selector).map_err(|why| why.to_string()),
            None => Ok(LabelSelector::default()),
        };
        // Defaults make an absent policy `Equivalent`.
        let exact = match_policy == Some("Exact");
        Self {
            rules,
            excluded,
            exact,
            namespaces: selector(namespaces),
            objects: selector(objects),
        }
    }

    /// The plural names of the resources that can match. `None` if any can.
    #[must_use]
    pub fn resources(&self) -> Option<Vec<&str>> {
        let resources = self.rules.as_ref()?.iter().flat_map(|rule| &rule.resources);
        let names: Vec<&str> = resources.map(|(resource, _)| resource.as_str()).collect();
        (!names.contains(&"*")).then_some(names)
    }

    /// The version of the resource in which the request matches. If it matches in several, the
    /// requested one has priority.
    ///
    /// # Errors
    /// A message if the rules match but a selector is malformed.
    pub fn matches<'a>(
        &self,
        request: &'a Request,
        labels: Labels<'_>,
    ) -> Result<Option<&'a Version>, String> {
        if self.versions(&self.excluded, request).is_some() {
            return Ok(None);
        }
        let matched = match &self.rules {
            None => request.versions.first(),
            Some(rules) => self.versions(rules, request),
        };
        let Some(version) = matched else {
            return Ok(None);
        };
        let namespaces = self.namespaces.as_ref().map_err(Clone::clone)?;
        let objects = self.objects.as_ref().map_err(Clone::clone)?;
        // Cluster-scoped objects have no namespace that could be excluded.
        let in_namespace = labels
            .namespace
            .is_none_or(|labels| namespaces.matches(Some(labels)));
        let mut own = [labels.object, labels.old_object].into_iter().flatten();
        let selected = objects.is_everything() || own.any(|labels| objects.matches(Some(labels)));
        Ok((in_namespace && selected).then_some(version))
    }

    fn versions<'a>(&self, rules: &[Rule], request: &'a Request) -> Option<&'a Version> {
        let count = if self.exact {
            1
        } else {
            request.versions.len()
        };
        let mut versions = request.versions.iter().take(count);
        versions.find(|version| rules.iter().any(|rule| rule.matches(request, version)))
    }
}

fn has(list: &[String], one: &str) -> bool {
    list.iter().any(|item| item == "*" || item == one)
}

impl Rule {
    fn new(rule: NamedRuleWithOperations) -> Self {
        let split = |resource: String| match resource.split_once('/') {
            Some((resource, subresource)) => (resource.to_owned(), subresource.to_owned()),
            None => (resource, String::new()),
        };
        Self {
            groups: rule.api_groups.unwrap_or_default(),
            versions: rule.api_versions.unwrap_or_default(),
            resources: rule.resources.into_iter().flatten().map(split).collect(),
            operations: rule.operations.unwrap_or_default(),
            scope: rule.scope.filter(|scope| scope != "*"),
            names: rule.resource_names.unwrap_or_default(),
        }
    }

    fn matches(&self, request: &Request, version: &Version) -> bool {
        let resource = |(resource, subresource): &(String, String)| {
            (resource == "*" || *resource == version.resource)
                && (subresource == "*" || *subresource == request.subresource)
        };
        self.resources.iter().any(resource)
            && has(&self.operations, request.operation)
            && has(&self.groups, &version.group)
            && has(&self.versions, &version.version)
            && self.in_scope(request, version)
            && (self.names.is_empty() || self.names.contains(&request.name))
    }

    fn in_scope(&self, request: &Request, version: &Version) -> bool {
        let is_namespace = version.group.is_empty() && version.resource == "namespaces";
        let namespaced = !is_namespace && !request.namespace.is_empty();
        self.scope
            .as_deref()
            .is_none_or(|scope| (scope == "Namespaced") == namespaced)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn version(group: &str, version: &str, resource: &str) -> Version {
        let text = str::to_owned;
        Version {
            group: text(group),
            version: text(version),
            resource: text(resource),
            kind: String::new(),
        }
    }

    /// An update of the object `o`, which has the label `a: b`.
    fn request(resource: &str, subresource: &str, namespace: &str) -> Request {
        let group = if resource == "namespaces" {
            ""
        } else {
            "example.com"
        };
        Request {
            operation: "UPDATE",
            versions: vec![
                version(group, "v2", resource),
                version(group, "v1", resource),
            ],
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: "o".to_owned(),
            user: Value::Null,
            dry_run: false,
            options: Value::Null,
        }
    }

    fn matched(matches: Value, request: &Request) -> Option<String> {
        let matcher = Matcher::of_policy(&skep_codec::from_value(matches).unwrap());
        let labels = |key: &str| LabelMap::from([(key.to_owned(), "b".to_owned())]);
        let new = labels("a");
        let old = labels("old");
        let namespace = labels("space");
        let namespace = (!request.namespace.is_empty()).then_some(&namespace);
        let labels = Labels {
            namespace,
            object: Some(&new),
            old_object: Some(&old),
        };
        matcher
            .matches(request, labels)
            .unwrap()
            .map(|version| version.version.clone())
    }

    #[test]
    fn rules_match_as_upstream() {
        let rule = |groups: &str, version: &str, resource: &str, operation: &str| {
            json!({
                "apiGroups": [groups],
                "apiVersions": [version],
                "resources": [resource],
                "operations": [operation],
            })
        };
        let mut scoped = rule("*", "*", "*", "*");
        scoped["scope"] = json!("Namespaced");
        let mut cluster = rule("*", "*", "*", "*");
        cluster["scope"] = json!("Cluster");
        let mut named = rule("*", "*", "*", "*");
        named["resourceNames"] = json!(["x", "o"]);
        let mut other = named.clone();
        other["resourceNames"] = json!(["x"]);
        let things = request("things", "", "n");
        let status = request("things", "status", "n");
        let global = request("things", "", "");
        let space = request("namespaces", "", "o");
        for (rule, request, expected) in [
            (
                rule("example.com", "v2", "things", "UPDATE"),
                &things,
                Some("v2"),
            ),
            (
                rule("example.com", "v1", "things", "UPDATE"),
                &things,
                Some("v1"),
            ),
            (rule("example.com", "v3", "things", "UPDATE"), &things, None),
            (rule("*", "*", "*", "*"), &things, Some("v2")),
            (rule("apps", "*", "things", "*"), &things, None),
            (rule("*", "*", "things", "CREATE"), &things, None),
            (rule("*", "*", "things", "*"), &status, None),
            (rule("*", "*", "*", "*"), &status, None),
            (rule("*", "*", "*/*", "*"), &status, Some("v2")),
            (rule("*", "*", "*/*", "*"), &things, Some("v2")),
            (rule("*", "*", "things/*", "*"), &status, Some("v2")),
            (rule("*", "*", "*/status", "*"), &status, Some("v2")),
            (rule("*", "*", "*/scale", "*"), &status, None),
            (scoped.clone(), &things, Some("v2")),
            (scoped.clone(), &global, None),
            (scoped, &space, None),
            (cluster.clone(), &things, None),
            (cluster.clone(), &global, Some("v2")),
            (cluster, &space, Some("v2")),
            (named, &things, Some("v2")),
            (other, &things, None),
        ] {
            let wanted = expected.map(str::to_owned);
            assert_eq!(
                matched(json!({"resourceRules": [rule]}), request),
                wanted,
                "{rule} {request:?}"
            );
            // Exclusions override matches.
            let all = json!({"excludeResourceRules": [rule]});
            assert_eq!(
                matched(all, request).is_none(),
                expected.is_some(),
                "{rule} {request:?}"
            );
        }
        let old = rule("*", "v1", "things", "*");
        assert_eq!(
            matched(
                json!({"resourceRules": [old], "matchPolicy": "Exact"}),
                &things
            ),
            None
        );
    }

    #[test]
    fn selectors_see_both_objects_and_the_namespace() {
        let select = |key: &str| json!({"matchLabels": {key: "b"}});
        let things = request("things", "", "n");
        let global = request("things", "", "");
        for (selectors, request, matches) in [
            (json!({"objectSelector": select("a")}), &things, true),
            (json!({"objectSelector": select("old")}), &things, true),
            (json!({"objectSelector": select("space")}), &things, false),
            (json!({"namespaceSelector": select("space")}), &things, true),
            (json!({"namespaceSelector": select("a")}), &things, false),
            (json!({"namespaceSelector": select("a")}), &global, true),
        ] {
            assert_eq!(
                matched(selectors.clone(), request).is_some(),
                matches,
                "{selectors}"
            );
        }
    }
}
