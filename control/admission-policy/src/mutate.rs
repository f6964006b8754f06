//! Applies MutatingAdmissionPolicies (KEP-3962).

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use skep_cel::{Failure, Outcome, ResultValue};
use skep_registry::JsonPatchError;

use crate::cluster::Cluster;
use crate::conditions::{SPENT, failed, malformed};
use crate::definition::{Binding, Expressions, MutatingPolicy, Mutation};
use crate::request::{Document, Input, Version};
use crate::select::Selected;
use crate::validate::{COST_MAX, Refusal};

/// Tracks which policies must be reinvoked. One value accompanies a request through the mutating
/// admission phase, which runs a second time if the object changes.
#[derive(Debug, Default)]
pub struct Reinvocation {
    /// Policies that ran and want to be reinvoked after changes, by policy, binding and parameter
    /// index.
    ran: BTreeSet<(String, String, String)>,
    again: BTreeSet<(String, String, String)>,
    /// The request after the last policy.
    last: Option<Arc<Document>>,
    /// Whether this is the second run.
    pub is_second: bool,
    /// Whether a policy has changed the object, so that there must be a second run.
    pub is_needed: bool,
}

impl Reinvocation {
    fn changed(&mut self) {
        self.is_needed = true;
        self.again.append(&mut self.ran);
    }
}

/// Applies the policies to the new object of a request.
///
/// # Errors
/// The first error of a policy whose failure policy is not `Ignore`.
pub fn mutate(
    selected: Vec<Selected<'_, MutatingPolicy>>,
    requested: &Version,
    cluster: &mut dyn Cluster,
    reinvocation: &mut Reinvocation,
) -> Result<(), Refusal> {
    if selected.is_empty() {
        return Ok(());
    }
    let current = |cluster: &mut dyn Cluster| cluster.document(requested).ok();
    if reinvocation.is_second && reinvocation.last != current(cluster) {
        // Other plugins have changed the object since.
        reinvocation.changed();
    }
    let mut refusal = None;
    for Selected {
        policy,
        binding,
        version,
        parameters,
    } in selected
    {
        let name = &policy.policy.name;
        let mut fail = |why: &str| {
            if !policy.policy.ignores_errors {
                refusal.get_or_insert_with(|| refused(name, binding, why));
            }
        };
        let parameters = match parameters {
            Ok(parameters) => parameters,
            Err(why) => {
                fail(&why);
                continue;
            }
        };
        for params in &parameters {
            let text = |pointer| {
                params
                    .pointer(pointer)
                    .and_then(Value::as_str)
                    .unwrap_or_default()
            };
            let place = format!("{}/{}", text("/metadata/namespace"), text("/metadata/name"));
            let key = (
                name.clone(),
                binding
                    .map(|binding| binding.name.clone())
                    .unwrap_or_default(),
                place,
            );
            match policy.applies(&version, params, cluster) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(why) => {
                    fail(&why);
                    continue;
                }
            }
            if reinvocation.is_second && !reinvocation.again.contains(&key) {
                continue;
            }
            let mut changed = false;
            for mutation in &policy.expressions.rules {
                let edited = policy.edited(mutation, &version, params, cluster);
                match edited.and_then(|edited| {
                    edited.map_or(Ok(false), |edited| cluster.replace(&version, edited))
                }) {
                    Ok(differs) => changed |= differs,
                    Err(why) => fail(&why),
                }
            }
            if changed {
                reinvocation.changed();
            }
            if policy.reinvoked {
                reinvocation.ran.insert(key);
            }
        }
    }
    reinvocation.last = current(cluster);
    refusal.map_or(Ok(()), Err)
}

fn refused(policy: &str, binding: Option<&Binding>, why: &str) -> Refusal {
    let message = match binding {
        Some(binding) => format!(
            "policy '{policy}' with binding '{}' denied request: {why}",
            binding.name
        ),
        None => format!("policy \"{policy}\" denied request: {why}"),
    };
    Refusal {
        message,
        reason: "Invalid".to_owned(),
    }
}

impl MutatingPolicy {
    /// Whether there is an object, and the match conditions are true.
    fn applies(
        &self,
        version: &Version,
        params: &Value,
        cluster: &mut dyn Cluster,
    ) -> Result<bool, String> {
        let document = cluster.document(version)?;
        let input = Input::new(&document, params, cluster);
        let Expressions {
            conditions,
            variables,
            ..
        } = &*self.expressions;
        Ok(!document.object.is_null() && conditions.matches_with(&input, variables)?)
    }

    /// The object after one mutation. `None` if it is unchanged.
    fn edited(
        &self,
        mutation: &Mutation,
        version: &Version,
        params: &Value,
        cluster: &mut dyn Cluster,
    ) -> Result<Option<Value>, String> {
        let document = cluster.document(version)?;
        let shape = cluster
            .shape(version)
            .ok_or_else(|| format!("Resource kind {} not found", version.kind))?;
        let program = mutation.program.as_ref().map_err(|why| malformed(why))?;
        let mut session =
            Input::new(&document, params, cluster).session(&self.expressions.variables, COST_MAX);
        let outcome = if mutation.is_json_patch {
            session.patch(program)
        } else {
            session.object(program)
        };
        let change = match outcome {
            Outcome::Value(ResultValue::Json(change)) => change,
            Outcome::Value(_) => return Err(failed(&mutation.text, Failure::NoOverload)),
            Outcome::Failed(why @ Failure::TypeMismatch(_)) => return Err(why.to_string()),
            Outcome::Failed(why) => return Err(failed(&mutation.text, why)),
            Outcome::Spent => return Err(SPENT.to_owned()),
        };
        if !mutation.is_json_patch {
            let overlay = skep_apply::overlay(&shape, &document.object, &change);
            return overlay
                .map(Some)
                .map_err(|why| format!("error applying patch: {why}"));
        }
        let edited = patched(&document.object, change)?;
        let errors = edited
            .as_ref()
            .map(|edited| skep_apply::check(&shape, edited))
            .unwrap_or_default();
        if errors.is_empty() {
            Ok(edited)
        } else {
            Err(format!("JSON Patch: {}", skep_apply::errors_text(&errors)))
        }
    }
}

/// Applies a JSON patch. `None` if a `test` in it fails.
fn patched(object: &Value, patch: Value) -> Result<Option<Value>, String> {
    let patch: json_patch::Patch =
        serde_json::from_value(patch).map_err(|why| format!("JSON Patch: {why}"))?;
    let mut edited = object.clone();
    match skep_registry::apply_json_patch(&mut edited, &patch) {
        Ok(()) => Ok(Some(edited)),
        Err(JsonPatchError::Operation(error))
            if matches!(error.kind, json_patch::PatchErrorKind::TestFailed) =>
        {
            Ok(None)
        }
        Err(error) => Err(format!("JSON Patch: {error}")),
    }
}
