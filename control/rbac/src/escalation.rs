//! Privilege escalation: finds the rules that a user would grant without having them.

use std::collections::BTreeSet;
use std::fmt;

use k8s_openapi::api::rbac::v1::PolicyRule;

use crate::rule::{covers_path, covers_resource, has, has_or_all, list};

/// The comparisons that decide whether the author of a role or a binding has its permissions. Each
/// combination of a group, a resource, a name and a verb takes at least one. Beyond the limit, the
/// write is refused, unless the author has the verb `escalate` or `bind`.
#[doc(alias = "limit")]
const ESCALATION_STEPS_MAX: usize = 50_000_000;
/// Once the missing permissions in that refusal have this size, further ones are left out.
#[doc(alias = "limit")]
const MISSING_BYTES_MAX: usize = 64 << 10;
/// What a missing permission counts besides its strings.
const PART_BYTES: usize = 64;
/// A string counts as one more step for each of these bytes.
const STEP_BYTES: usize = 64;

/// Rules have too many combinations to be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooComplex;

/// One comparison of two lists of rules. It narrows the granted rules field by field, and builds no
/// combination unless that is missing.
struct Search {
    steps_left: usize,
    missing: Vec<PolicyRule>,
    missing_bytes: usize,
}

/// A list of a rule.
type Field = fn(&PolicyRule) -> &[String];

/// Why a search ends early.
enum Stop {
    TooComplex,
    /// Enough is missing for the error.
    Full,
}

impl fmt::Display for TooComplex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "rules: comparing all combinations of apiGroups, resources, resourceNames and verbs \
             with your permissions takes more than {ESCALATION_STEPS_MAX} steps; use shorter lists"
        )
    }
}

/// The first parts of `wanted` that `granted` does not cover, each with one verb and one object.
///
/// # Errors
/// The comparison takes too many steps.
pub fn missing_rules(
    granted: &[PolicyRule],
    wanted: &[PolicyRule],
) -> Result<Vec<PolicyRule>, TooComplex> {
    missing_within(granted, wanted, ESCALATION_STEPS_MAX)
}

fn missing_within(
    granted: &[PolicyRule],
    wanted: &[PolicyRule],
    steps: usize,
) -> Result<Vec<PolicyRule>, TooComplex> {
    let granted = Vec::from_iter(granted);
    let mut search = Search {
        steps_left: steps,
        missing: Vec::new(),
        missing_bytes: 0,
    };
    let outcome = wanted.iter().try_for_each(|rule| {
        search.resources(&granted, rule)?;
        search.paths(&granted, rule)
    });
    match outcome {
        Err(Stop::TooComplex) if search.missing.is_empty() => Err(TooComplex),
        _ => Ok(search.missing),
    }
}

impl Search {
    fn resources(&mut self, granted: &[&PolicyRule], wanted: &PolicyRule) -> Result<(), Stop> {
        let one = |value: &String| Some(vec![value.clone()]);
        for group in list(&wanted.api_groups) {
            let groups: Field = |rule| list(&rule.api_groups);
            let granted = self.narrow(granted, groups, group, |all| has_or_all(all, group))?;
            for resource in list(&wanted.resources) {
                self.pay(0, resource)?;
                let (parent, below) = resource.split_once('/').unwrap_or((resource, ""));
                let covers = |it: &String| it == resource || covers_resource(it, parent, below);
                let resources: Field = |rule| list(&rule.resources);
                let granted =
                    self.narrow(&granted, resources, resource, |all| all.iter().any(covers))?;

                // Without names, a rule is for all objects.
                let names = list(&wanted.resource_names);
                for name in names
                    .iter()
                    .map(Some)
                    .chain(names.is_empty().then_some(None))
                {
                    let covers =
                        |all: &[String]| all.is_empty() || name.is_some_and(|it| has(all, it));
                    let field: Field = |rule| list(&rule.resource_names);
                    let text = name.map_or("", String::as_str);
                    let granted = self.narrow(&granted, field, text, covers)?;
                    self.verbs(&granted, wanted, || PolicyRule {
                        api_groups: one(group),
                        resources: one(resource),
                        resource_names: name.and_then(one),
                        ..PolicyRule::default()
                    })?;
                }
            }
        }
        Ok(())
    }

    fn paths(&mut self, granted: &[&PolicyRule], wanted: &PolicyRule) -> Result<(), Stop> {
        for url in list(&wanted.non_resource_urls) {
            let covers = |all: &[String]| all.iter().any(|it| covers_path(it, url));
            let granted =
                self.narrow(granted, |rule| list(&rule.non_resource_urls), url, covers)?;
            self.verbs(&granted, wanted, || PolicyRule {
                non_resource_urls: Some(vec![url.clone()]),
                ..PolicyRule::default()
            })?;
        }
        Ok(())
    }

    /// Records the verbs that none of the rules grants for one object.
    fn verbs(
        &mut self,
        granted: &[&PolicyRule],
        wanted: &PolicyRule,
        object: impl Fn() -> PolicyRule,
    ) -> Result<(), Stop> {
        for verb in &wanted.verbs {
            let covers = |all: &[String]| has_or_all(all, verb);
            if !self
                .narrow(granted, |rule| &rule.verbs, verb, covers)?
                .is_empty()
            {
                continue;
            }
            let part = PolicyRule {
                verbs: vec![verb.clone()],
                ..object()
            };
            self.missing_bytes += PART_BYTES + line(&part).len();
            self.missing.push(part);
            if self.missing_bytes > MISSING_BYTES_MAX {
                return Err(Stop::Full);
            }
        }
        Ok(())
    }

    /// The rules whose field covers a value.
    fn narrow<'a>(
        &mut self,
        rules: &[&'a PolicyRule],
        field: Field,
        value: &str,
        covers: impl Fn(&[String]) -> bool,
    ) -> Result<Vec<&'a PolicyRule>, Stop> {
        // The allocation of the result costs about as much as this many comparisons.
        self.pay(8, "")?;
        let mut found = Vec::new();
        for &rule in rules {
            let values = field(rule);
            let granted_bytes: usize = values.iter().map(String::len).sum();
            self.pay(values.len() + granted_bytes / STEP_BYTES, value)?;
            found.extend(covers(values).then_some(rule));
        }
        Ok(found)
    }

    fn pay(&mut self, comparisons: usize, value: &str) -> Result<(), Stop> {
        let steps = 1 + comparisons + value.len() / STEP_BYTES;
        self.steps_left = self.steps_left.checked_sub(steps).ok_or(Stop::TooComplex)?;
        Ok(())
    }
}

/// Joins rules for the same resource and name.
#[must_use]
pub fn compact(rules: &[PolicyRule]) -> Vec<PolicyRule> {
    let mut all: Vec<PolicyRule> = Vec::new();
    for rule in rules {
        let simple = list(&rule.api_groups).len() == 1
            && list(&rule.resources).len() == 1
            && list(&rule.resource_names).len() <= 1
            && list(&rule.non_resource_urls).is_empty();
        let same = |it: &&mut PolicyRule| {
            it.api_groups == rule.api_groups
                && it.resources == rule.resources
                && list(&it.resource_names) == list(&rule.resource_names)
                && list(&it.non_resource_urls).is_empty()
        };
        match all.iter_mut().find(same) {
            Some(current) if simple => current.verbs.extend(rule.verbs.iter().cloned()),
            _ => all.push(rule.clone()),
        }
    }
    all
}

/// Rules as upstream prints them, one per line: `{APIGroups:[""], Resources:["pods"],
/// Verbs:["get"]}`.
#[must_use]
pub fn describe(rules: &[PolicyRule]) -> String {
    let lines: BTreeSet<String> = rules.iter().map(line).collect();
    lines.into_iter().collect::<Vec<_>>().join("\n")
}

fn line(rule: &PolicyRule) -> String {
    let fields = [
        ("APIGroups", list(&rule.api_groups)),
        ("Resources", list(&rule.resources)),
        ("NonResourceURLs", list(&rule.non_resource_urls)),
        ("ResourceNames", list(&rule.resource_names)),
        ("Verbs", &rule.verbs),
    ];
    let fields = fields
        .into_iter()
        .filter(|(_, values)| !values.is_empty())
        .map(|(name, values)| {
            let quoted: Vec<String> = values.iter().map(|value| format!("{value:?}")).collect();
            format!("{name}:[{}]", quoted.join(" "))
        });
    format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn missing_rules_are_printed_as_upstream() {
        let granted: Vec<PolicyRule> = from_value(json!([
            {"apiGroups": ["apps"], "resources": ["*"], "verbs": ["get", "list"]},
            {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"], "verbs": ["*"]},
            {"nonResourceURLs": ["/api/*"], "verbs": ["get"]},
        ]))
        .unwrap();
        let wanted: Vec<PolicyRule> = from_value(json!([
            {
                "apiGroups": ["apps"],
                "resources": ["deployments", "deployments/scale"],
                "verbs": ["get", "update", "patch"],
            },
            {
                "apiGroups": [""],
                "resources": ["secrets"],
                "resourceNames": ["a", "b"],
                "verbs": ["get"],
            },
            {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]},
            {"nonResourceURLs": ["/api/v1", "/api/*", "/"], "verbs": ["get"]},
        ]))
        .unwrap();
        assert_eq!(
            describe(&compact(&missing_rules(&granted, &wanted).unwrap())),
            "{APIGroups:[\"\"], Resources:[\"secrets\"], ResourceNames:[\"b\"], Verbs:[\"get\"]}\n\
             {APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\"]}\n\
             {APIGroups:[\"apps\"], Resources:[\"deployments\"], Verbs:[\"update\" \"patch\"]}\n\
             {APIGroups:[\"apps\"], Resources:[\"deployments/scale\"], Verbs:[\"update\" \"patch\"]}\n\
             {NonResourceURLs:[\"/\"], Verbs:[\"get\"]}"
        );
        assert_eq!(missing_rules(&wanted, &wanted), Ok(Vec::new()));
    }

    #[test]
    fn only_a_wildcard_covers_a_wildcard() {
        let star: Vec<PolicyRule> =
            from_value(json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}])).unwrap();
        let many: Vec<PolicyRule> = from_value(
            json!([{"apiGroups": ["", "apps"], "resources": ["pods"], "verbs": ["get"]}]),
        )
        .unwrap();
        assert_eq!(missing_rules(&star, &many), Ok(Vec::new()));
        assert_eq!(missing_rules(&many, &star).unwrap().len(), 1);
    }

    #[test]
    fn the_work_and_the_error_are_bounded() {
        let ten = Vec::from_iter((0..10).map(|number| number.to_string()));
        let rule = json!({"apiGroups": ten, "resources": ten, "resourceNames": ten, "verbs": ten});
        let wanted: Vec<PolicyRule> = from_value(json!([rule])).unwrap();
        assert_eq!(missing_within(&wanted, &wanted, 300_000), Ok(Vec::new()));
        assert_eq!(missing_within(&wanted, &wanted, 10_000), Err(TooComplex));

        let missing = missing_rules(&[], &wanted).unwrap();
        assert!((1..MISSING_BYTES_MAX / PART_BYTES).contains(&missing.len()));
    }
}
