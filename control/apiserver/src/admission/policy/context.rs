//! The request and cluster state that policies can read.

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::ParamKind;
use k8s_openapi::api::autoscaling::v1::Scale;
use serde_json::Value;
use skep_admission_policy::{Authorizer, Bound, Cluster, Document, Policy, Selected, Version};
use skep_registry::{LabelSelector, Object, Scope};
use skep_schema::ObjectShape;

use crate::admission::review::{Review, UserAccess};
use crate::admission::{Admission, Attributes};
use crate::object::{self, Cached, Served};

/// The parameters in one namespace that a binding of an admission policy selects. The policy is
/// evaluated for each. With more, it fails, and its `failurePolicy` applies.
#[doc(alias = "limit")]
const PARAMS_MAX: usize = 256;
/// The size of those parameters.
#[doc(alias = "limit")]
const PARAMS_BYTES_MAX: usize = 16 << 20;

/// The new object of a request.
pub(super) enum Subject<'a> {
    /// Policies can change it.
    New(&'a mut Box<dyn Object>),
    /// Policies cannot change it. Deletions have none.
    Final(Option<&'a dyn Object>),
}

impl Subject<'_> {
    fn get(&self) -> Option<&dyn Object> {
        match self {
            Self::New(object) => Some(&***object),
            Self::Final(object) => *object,
        }
    }
}

pub(super) struct Context<'a> {
    admission: &'a Admission,
    review: Review<'a>,
    subject: Subject<'a>,
    namespace: Value,
    user: UserAccess<'a>,
}

impl<'a> Context<'a> {
    pub(super) fn new(
        admission: &'a Admission,
        attributes: &'a Attributes<'a>,
        subject: Subject<'a>,
    ) -> Self {
        let review = Review::new(admission, attributes);
        let user = review.user();
        // A Namespace is in no namespace.
        let namespace = review
            .namespace()
            .filter(|_| attributes.target.namespace.is_some());
        let namespace = namespace.map(Cached::value).unwrap_or_default();
        Self {
            admission,
            review,
            subject,
            namespace,
            user,
        }
    }

    pub(super) fn select<'b, P: AsRef<Policy>>(
        &self,
        bound: &'b [Bound<P>],
    ) -> Vec<Selected<'b, P>> {
        skep_admission_policy::select(
            bound,
            self.review.request(),
            self.review.labels(self.subject.get()),
            self,
        )
    }

    /// The version of the request.
    pub(super) fn requested(&self) -> Option<Version> {
        self.review.request().versions.first().cloned()
    }

    /// The index of a version in the review.
    fn place(&self, version: &Version) -> usize {
        self.review
            .request()
            .versions
            .iter()
            .position(|known| known == version)
            .unwrap_or(0)
    }

    /// The resource of a kind, which policies name in `paramKind`.
    fn served(&self, kind: &ParamKind) -> Option<Served> {
        let version = kind.api_version.as_deref()?;
        let kind = kind.kind.as_deref()?;
        let registry = self.admission.storage.cache.registry();
        Served::all(&registry)
            .find(|served| served.kind == kind && object::api_version(served) == version)
    }
}

impl Cluster for Context<'_> {
    fn document(&mut self, version: &Version) -> Result<Arc<Document>, String> {
        let place = self.place(version);
        self.review
            .document(place, self.subject.get())
            .map_err(|error| error.to_string())
    }

    fn replace(&mut self, version: &Version, object: Value) -> Result<bool, String> {
        let place = self.place(version);
        match &mut self.subject {
            Subject::New(current) => self
                .review
                .replace(current, place, object)
                .map_err(|error| error.to_string()),
            Subject::Final(_) => Err("the object is final".to_owned()),
        }
    }

    fn shape(&self, version: &Version) -> Option<ObjectShape> {
        if !self.review.is_other(self.subject.get()) {
            return Some(self.review.served(self.place(version))?.strategy.shape());
        }
        // Connect options and similar objects have no schema here.
        (self.review.request().subresource == "scale").then(ObjectShape::of::<Scale>)
    }

    fn namespace(&self) -> &Value {
        &self.namespace
    }

    fn authorizer(&self) -> &dyn Authorizer {
        &self.user
    }

    fn scope(&self, kind: &ParamKind) -> Option<Scope> {
        self.served(kind).map(|served| served.scope)
    }

    fn list(
        &self,
        kind: &ParamKind,
        namespace: Option<&str>,
        selector: &LabelSelector,
    ) -> Result<Vec<Value>, String> {
        let Some(served) = self.served(kind) else {
            return Ok(Vec::new());
        };
        let prefix = namespace
            .map(|namespace| format!("{namespace}/"))
            .unwrap_or_default();
        let all = self.admission.storage.cache.list(&served, &prefix).items;
        let selected = all
            .iter()
            .filter(|found| selector.matches_by(|key| found.selectable.labels.get(key)));
        let selected = Vec::from_iter(selected);

        let bytes: usize = selected.iter().map(|found| found.bytes().len()).sum();
        if namespace.is_some() && (selected.len() > PARAMS_MAX || bytes > PARAMS_BYTES_MAX) {
            return Err(format!(
                "paramRef.selector matches more than {PARAMS_MAX} objects or \
                 {PARAMS_BYTES_MAX} bytes in the namespace"
            ));
        }
        Ok(selected.iter().map(|found| found.value()).collect())
    }

    fn get(&self, kind: &ParamKind, namespace: Option<&str>, name: &str) -> Option<Value> {
        let key = object::relative_key(namespace, name);
        self.admission
            .storage
            .cache
            .get(&self.served(kind)?, &key)
            .map(|found| found.value())
    }
}
