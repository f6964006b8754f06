//! Selects the policies and bindings that apply to a request, with their parameters.

use std::sync::Arc;

use serde_json::Value;

use crate::cluster::{self, Cluster};
use crate::definition::{Binding, Policy};
use crate::matching::Labels;
use crate::request::{Request, Version};
use crate::set::Bound;

/// A policy that applies to a request.
pub struct Selected<'a, P> {
    pub(crate) policy: &'a P,
    /// `None` if the policy itself has an error.
    pub(crate) binding: Option<&'a Binding>,
    /// The version of the resource in which the policy matches.
    pub(crate) version: Version,
    /// The parameters, one for each evaluation, or why there are none.
    pub(crate) parameters: Result<Vec<Value>, String>,
}

/// The policies that apply to a request, with their bindings and parameters.
#[must_use]
pub fn select<'a, P: AsRef<Policy>>(
    bound: &'a [Bound<P>],
    request: &Request,
    labels: Labels<'_>,
    cluster: &dyn Cluster,
) -> Vec<Selected<'a, P>> {
    let mut selected = Vec::new();
    for (policy, bindings) in bound {
        let policy: &P = policy;
        let common = policy.as_ref();
        let failed = |why: String, version: Version| {
            let parameters = Err(format!("failed to configure policy: {why}"));
            Selected {
                policy,
                binding: None,
                version,
                parameters,
            }
        };
        let version = match common.matcher.matches(request, labels) {
            Ok(None) => continue,
            Ok(Some(version)) => version.clone(),
            Err(why) => {
                selected.extend(
                    request
                        .versions
                        .first()
                        .map(|version| failed(why, version.clone())),
                );
                continue;
            }
        };
        if let Some(kind) = common
            .param_kind
            .as_ref()
            .filter(|kind| cluster.scope(kind).is_none())
        {
            selected.push(failed(cluster::unknown(kind), version));
            continue;
        }
        for binding in bindings {
            let binding: &Binding = Arc::as_ref(binding);
            let matches = binding.matcher.as_ref().map_or(Ok(true), |matcher| {
                matcher
                    .matches(request, labels)
                    .map(|version| version.is_some())
            });
            let parameters = match matches {
                Ok(false) => continue,
                Ok(true) => {
                    let kind = common.param_kind.as_ref();
                    let reference = binding.param_ref.as_ref();
                    cluster::parameters(cluster, kind, reference, &request.namespace)
                }
                Err(why) => Err(why),
            };
            let parameters =
                parameters.map_err(|why| format!("failed to configure binding: {why}"));
            selected.push(Selected {
                policy,
                binding: Some(binding),
                version: version.clone(),
                parameters,
            });
        }
    }
    selected
}
