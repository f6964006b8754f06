//! The cluster state that policies read, and the parameters of a binding.

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{ParamKind, ParamRef};
use serde_json::Value;
use skep_cel::Authorizer;
use skep_registry::{LabelSelector, Scope};
use skep_schema::ObjectShape;

use crate::request::{Document, Version};

/// The state of the cluster, as far as policies see it.
pub trait Cluster {
    /// The request and its objects in a version of its resource.
    ///
    /// # Errors
    /// A message if the objects cannot be converted.
    fn document(&mut self, version: &Version) -> Result<Arc<Document>, String>;
    /// Replaces the new object and reapplies its defaults. Returns whether it changed.
    ///
    /// # Errors
    /// A message if the object does not match its resource's type.
    fn replace(&mut self, version: &Version, object: Value) -> Result<bool, String>;
    /// The shape of the resource's objects in a version.
    fn shape(&self, version: &Version) -> Option<ObjectShape>;
    /// The namespace of the request. Null if there is none.
    fn namespace(&self) -> &Value;
    /// Evaluates the checks of `authorizer`.
    fn authorizer(&self) -> &dyn Authorizer;
    /// Whether a kind is namespaced. `None` if the kind does not exist.
    fn scope(&self, kind: &ParamKind) -> Option<Scope>;
    /// The objects of a kind that match the selector, in a namespace or at cluster scope.
    ///
    /// # Errors
    /// There are too many to evaluate a policy for each.
    fn list(
        &self,
        kind: &ParamKind,
        namespace: Option<&str>,
        selector: &LabelSelector,
    ) -> Result<Vec<Value>, String>;
    /// One object of a kind.
    fn get(&self, kind: &ParamKind, namespace: Option<&str>, name: &str) -> Option<Value>;
}

/// The parameters for which a policy is evaluated, once for each. Null stands for none. `namespace`
/// is that of the request.
///
/// # Errors
/// A message if the lookup fails, or finds nothing and the binding does not allow that.
pub(crate) fn parameters(
    cluster: &dyn Cluster,
    kind: Option<&ParamKind>,
    reference: Option<&ParamRef>,
    namespace: &str,
) -> Result<Vec<Value>, String> {
    let (Some(kind), Some(reference)) = (kind, reference) else {
        return Ok(vec![Value::Null]);
    };
    let own = reference
        .namespace
        .as_deref()
        .filter(|namespace| !namespace.is_empty());
    let within = match (cluster.scope(kind), own) {
        (None, _) => return Err(unknown(kind)),
        (Some(Scope::Cluster), None) => None,
        (Some(Scope::Cluster), Some(_)) => {
            return Err(
                "paramRef.namespace must not be provided for a cluster-scoped `paramKind`"
                    .to_owned(),
            );
        }
        (Some(Scope::Namespaced), Some(own)) => Some(own),
        (Some(Scope::Namespaced), None) if namespace.is_empty() => {
            let why = "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
            return Err(why.to_owned());
        }
        (Some(Scope::Namespaced), None) => Some(namespace),
    };
    let found = match reference.name.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => cluster.get(kind, within, name).into_iter().collect(),
        None => {
            let selector = reference
                .selector
                .as_ref()
                .map(LabelSelector::from_api)
                .transpose();
            let selector = selector.map_err(|why| why.to_string())?.unwrap_or_default();
            cluster.list(kind, within, &selector)?
        }
    };
    match reference.parameter_not_found_action.as_deref() {
        Some("Deny") if found.is_empty() => {
            Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned())
        }
        _ => Ok(found),
    }
}

/// The error of a policy whose parameters have an unknown kind.
pub(crate) fn unknown(kind: &ParamKind) -> String {
    let version = kind.api_version.as_deref().unwrap_or_default();
    let version = if version.contains('/') {
        version.to_owned()
    } else {
        format!("/{version}")
    };
    let kind = kind.kind.as_deref().unwrap_or_default();
    format!("failed to find resource referenced by paramKind: '{version}, Kind={kind}'")
}
