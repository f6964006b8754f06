//! A request, as webhooks and policies see it.

use serde_json::{Value, json};
use skep_cel::{Authorizer, Session, Variable};

use crate::cluster::Cluster;

/// A resource in one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The API group; empty for the core group.
    pub group: String,
    /// E.g. `v1`.
    pub version: String,
    /// The plural name.
    pub resource: String,
    /// The kind of the object that is admitted, e.g. `Scale` for `scale`.
    pub kind: String,
}

/// The attributes of a request.
#[derive(Clone, Debug)]
pub struct Request {
    /// `CREATE`, `UPDATE`, `DELETE` or `CONNECT`.
    pub operation: &'static str,
    /// The resource in all versions that are served, the requested one first.
    pub versions: Vec<Version>,
    /// E.g. `status`. Empty for the object itself.
    pub subresource: String,
    /// The namespace, which for a Namespace is its own name. Empty for cluster scope.
    pub namespace: String,
    /// The object's name. Empty if the server generates it.
    pub name: String,
    /// A `UserInfo` of `authentication.k8s.io/v1`.
    pub user: Value,
    /// Whether the request is a dry run.
    pub dry_run: bool,
    /// E.g. `CreateOptions`.
    pub options: Value,
}

impl Request {
    /// The fields of an `AdmissionRequest` of `admission.k8s.io/v1`, without `uid`, `object` and
    /// `oldObject`. `version` is the one that matched.
    #[must_use]
    pub fn to_value(&self, version: &Version) -> Value {
        let kind =
            |of: &Version| json!({"group": of.group, "version": of.version, "kind": of.kind});
        let resource = |of: &Version| {
            json!({
                "group": of.group,
                "version": of.version,
                "resource": of.resource,
            })
        };
        let requested = self.versions.first().unwrap_or(version);
        let mut value = json!({
            "kind": kind(version),
            "resource": resource(version),
            "requestKind": kind(requested),
            "requestResource": resource(requested),
            "name": self.name,
            "namespace": self.namespace,
            "operation": self.operation,
            "userInfo": self.user,
            "dryRun": self.dry_run,
            "options": self.options,
        });
        // Empty strings are omitted.
        for (key, text) in [
            ("subResource", &self.subresource),
            ("requestSubResource", &self.subresource),
        ] {
            if !text.is_empty()
                && let Some(fields) = value.as_object_mut()
            {
                fields.insert(key.to_owned(), Value::from(text.as_str()));
            }
        }
        for key in ["name", "namespace"] {
            if value.get(key).is_some_and(|text| text == "")
                && let Some(fields) = value.as_object_mut()
            {
                fields.shift_remove(key);
            }
        }
        value
    }
}

/// An `AdmissionRequest` of `admission.k8s.io/v1` in one version of the resource.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Document {
    /// Without `uid`, `object` and `oldObject`.
    pub request: Value,
    /// The new object. Null if there is none.
    pub object: Value,
    /// The stored object. Null if there is none.
    pub old_object: Value,
}

/// The variables of an expression. Missing values are null.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// The new object, in the version that matched.
    pub object: &'a Value,
    /// The stored object, in the same version.
    pub old_object: &'a Value,
    /// The request, from [`Request::to_value`].
    pub request: &'a Value,
    /// The parameters of a policy.
    pub params: &'a Value,
    /// The namespace of the object.
    pub namespace: &'a Value,
    /// Evaluates the checks of `authorizer`.
    pub authorizer: &'a dyn Authorizer,
}

impl<'a> Input<'a> {
    pub(crate) fn new(document: &'a Document, params: &'a Value, cluster: &'a dyn Cluster) -> Self {
        Self {
            object: &document.object,
            old_object: &document.old_object,
            request: &document.request,
            params,
            namespace: cluster.namespace(),
            authorizer: cluster.authorizer(),
        }
    }

    /// Evaluates expressions with these variables.
    pub(crate) fn session(&self, variables: &'a [Variable], cost_max: u64) -> Session<'a> {
        let names = [
            ("object", self.object),
            ("oldObject", self.old_object),
            ("request", self.request),
            ("params", self.params),
            ("namespaceObject", self.namespace),
        ];
        Session::new(&names, variables, self.authorizer, cost_max)
    }
}
