//! All policies of one kind, by the resources that they match.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::definition::{Binding, Policy};

/// A policy with its bindings.
pub type Bound<P> = (Arc<P>, Vec<Arc<Binding>>);

/// Policies and bindings, indexed so that a lookup is independent of other resources' policies.
#[derive(Debug)]
pub struct Set<P> {
    policies: HashMap<String, Arc<P>>,
    /// Bindings by policy and name.
    bindings: HashMap<String, BTreeMap<String, Arc<Binding>>>,
    /// The policy of each binding.
    bound: HashMap<String, String>,
    /// Names of policies by the plural names of resources. `*` stands for all.
    resources: HashMap<String, BTreeSet<String>>,
}

impl<P> Default for Set<P> {
    fn default() -> Self {
        Self {
            policies: HashMap::new(),
            bindings: HashMap::new(),
            bound: HashMap::new(),
            resources: HashMap::new(),
        }
    }
}

fn resources(policy: &Policy) -> Vec<String> {
    policy
        .matcher
        .resources()
        .map_or(vec!["*".to_owned()], |names| {
            names.into_iter().map(str::to_owned).collect()
        })
}

impl<P: AsRef<Policy>> Set<P> {
    /// Adds or replaces a policy, or removes it if `None`.
    pub fn set_policy(&mut self, name: &str, policy: Option<P>) {
        if let Some(old) = self.policies.remove(name) {
            for resource in resources((*old).as_ref()) {
                if let Some(names) = self.resources.get_mut(&resource) {
                    names.remove(name);
                    if names.is_empty() {
                        self.resources.remove(&resource);
                    }
                }
            }
        }
        if let Some(policy) = policy {
            for resource in resources(policy.as_ref()) {
                self.resources
                    .entry(resource)
                    .or_default()
                    .insert(name.to_owned());
            }
            self.policies.insert(name.to_owned(), Arc::new(policy));
        }
    }

    /// Adds or replaces a binding, or removes it if `None`.
    pub fn set_binding(&mut self, name: &str, binding: Option<Binding>) {
        if let Some(policy) = self.bound.remove(name)
            && let Some(bindings) = self.bindings.get_mut(&policy)
        {
            bindings.remove(name);
            if bindings.is_empty() {
                self.bindings.remove(&policy);
            }
        }
        if let Some(binding) = binding {
            self.bound.insert(name.to_owned(), binding.policy.clone());
            self.bindings
                .entry(binding.policy.clone())
                .or_default()
                .insert(name.to_owned(), Arc::new(binding));
        }
    }

    /// Removes all policies.
    pub fn clear_policies(&mut self) {
        self.policies.clear();
        self.resources.clear();
    }

    /// Removes all bindings.
    pub fn clear_bindings(&mut self) {
        self.bindings.clear();
        self.bound.clear();
    }

    /// The policies that can match a resource, with their bindings, both by name. Policies without
    /// a binding have no effect.
    #[must_use]
    pub fn of_resource(&self, plural: &str) -> Vec<Bound<P>> {
        let mut names: Vec<&String> = ["*", plural]
            .iter()
            .filter_map(|key| self.resources.get(*key))
            .flatten()
            .collect();
        names.sort();
        names.dedup();
        let bound = |name: &String| {
            let bindings = self.bindings.get(name)?.values().cloned().collect();
            Some((Arc::clone(self.policies.get(name)?), bindings))
        };
        names.into_iter().filter_map(bound).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::definition::ValidatingPolicy;

    fn policy(name: &str, resource: &str) -> Option<ValidatingPolicy> {
        let rule = json!({
            "apiGroups": ["*"],
            "apiVersions": ["*"],
            "operations": ["*"],
            "resources": [resource],
        });
        let spec = json!({"matchConstraints": {"resourceRules": [rule]}});
        let object = json!({"metadata": {"name": name}, "spec": spec});
        Some(ValidatingPolicy::new(
            skep_codec::from_value(object).unwrap(),
        ))
    }

    fn binding(name: &str, policy: &str) -> Option<Binding> {
        let spec = json!({"policyName": policy, "validationActions": ["Deny"]});
        let object = json!({"metadata": {"name": name}, "spec": spec});
        Some(Binding::from(
            skep_codec::from_value::<
                k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicyBinding,
            >(object)
            .unwrap(),
        ))
    }

    #[test]
    fn policies_are_found_by_resource() {
        let mut set = Set::default();
        for (name, resource) in [
            ("b", "pods"),
            ("a", "*/*"),
            ("c", "pods/status"),
            ("d", "nodes"),
            ("e", "pods"),
        ] {
            set.set_policy(name, policy(name, resource));
        }
        for (name, policy) in [
            ("1", "a"),
            ("2", "b"),
            ("3", "b"),
            ("4", "c"),
            ("5", "d"),
            ("6", "missing"),
        ] {
            set.set_binding(name, binding(name, policy));
        }
        let found = |set: &Set<ValidatingPolicy>, resource: &str| -> Vec<String> {
            let text = |(policy, bindings): Bound<ValidatingPolicy>| {
                let names: Vec<_> = bindings
                    .iter()
                    .map(|binding| binding.name.clone())
                    .collect();
                format!("{}: {}", policy.policy.name, names.join(" "))
            };
            set.of_resource(resource).into_iter().map(text).collect()
        };
        assert_eq!(found(&set, "pods"), ["a: 1", "b: 2 3", "c: 4"]);
        assert_eq!(found(&set, "nodes"), ["a: 1", "d: 5"]);
        assert_eq!(found(&set, "secrets"), ["a: 1"]);
        set.set_policy("a", policy("a", "secrets"));
        set.set_binding("3", binding("3", "e"));
        set.set_binding("2", None);
        assert_eq!(found(&set, "pods"), ["c: 4", "e: 3"]);
        set.set_policy("e", None);
        set.clear_bindings();
        assert_eq!(found(&set, "pods"), Vec::<String>::new());
    }
}
