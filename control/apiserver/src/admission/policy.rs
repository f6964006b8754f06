//! Admission policies in CEL: ValidatingAdmissionPolicy and MutatingAdmissionPolicy.
//!
//! `control/admission-policy` evaluates them. This module has the index of all policies, which the
//! watch cache keeps up to date, and their inputs: the request's objects, its namespace, and
//! parameters.
//!
//! A request for a resource that no policy names costs one lookup. Policies never match policies,
//! so that a broken one can be removed.

mod context;
pub(super) mod expressions;

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyBinding,
};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use skep_admission_policy::{
    Binding, Bound, MutatingPolicy, Policy, Reinvocation, Set, ValidatingPolicy,
};
use skep_registry::{Object, Registry};

use self::context::{Context, Subject};
use super::{Admission, Attributes};
use crate::cache::EventHandler;
use crate::object::{Cached, Served};
use crate::response::status::ApiError;

const GROUP: &str = "admissionregistration.k8s.io";
/// The names of the plugins.
const VALIDATING: &str = "ValidatingAdmissionPolicy";
const MUTATING: &str = "MutatingAdmissionPolicy";

/// All policies with their bindings.
#[derive(Default)]
pub(crate) struct Policies {
    validating: Arc<RwLock<Set<ValidatingPolicy>>>,
    mutating: Arc<RwLock<Set<MutatingPolicy>>>,
}

/// Keeps the policies or the bindings of a set up to date.
struct Handler<P> {
    set: Arc<RwLock<Set<P>>>,
    clear: fn(&mut Set<P>),
    change: fn(&mut Set<P>, &str, Option<&Cached>),
}

impl<P: Send + Sync> EventHandler for Handler<P> {
    fn reset(&self) {
        (self.clear)(&mut self.set.write());
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        (self.change)(&mut self.set.write(), key, now);
    }
}

fn object<T: DeserializeOwned>(now: Option<&Cached>) -> Option<T> {
    skep_codec::from_slice(now?.bytes()).ok()
}

impl Policies {
    /// The event handlers that keep the policies up to date, with their resources.
    pub(crate) fn event_handlers(
        &self,
        registry: &Registry,
    ) -> Vec<(Served, Arc<dyn EventHandler>)> {
        let validating = &self.validating;
        let mutating = &self.mutating;
        let all: [(&str, Arc<dyn EventHandler>); 4] = [
            (
                "validatingadmissionpolicies",
                Arc::new(Handler {
                    set: Arc::clone(validating),
                    clear: Set::clear_policies,
                    change: |set, key, now| {
                        set.set_policy(
                            key,
                            object::<ValidatingAdmissionPolicy>(now).map(ValidatingPolicy::new),
                        );
                    },
                }),
            ),
            (
                "validatingadmissionpolicybindings",
                Arc::new(Handler {
                    set: Arc::clone(validating),
                    clear: Set::clear_bindings,
                    change: |set, key, now| {
                        set.set_binding(
                            key,
                            object::<ValidatingAdmissionPolicyBinding>(now).map(Binding::from),
                        );
                    },
                }),
            ),
            (
                "mutatingadmissionpolicies",
                Arc::new(Handler {
                    set: Arc::clone(mutating),
                    clear: Set::clear_policies,
                    change: |set, key, now| {
                        set.set_policy(
                            key,
                            object::<MutatingAdmissionPolicy>(now).map(MutatingPolicy::new),
                        );
                    },
                }),
            ),
            (
                "mutatingadmissionpolicybindings",
                Arc::new(Handler {
                    set: Arc::clone(mutating),
                    clear: Set::clear_bindings,
                    change: |set, key, now| {
                        set.set_binding(
                            key,
                            object::<MutatingAdmissionPolicyBinding>(now).map(Binding::from),
                        );
                    },
                }),
            ),
        ];
        let find =
            |(plural, handler)| Some((Served::find(registry, GROUP, "v1", plural)?, handler));
        all.into_iter().filter_map(find).collect()
    }

    /// Whether any policy has rules for the request's resource.
    pub(super) fn concern(&self, attributes: &Attributes<'_>) -> bool {
        !bound(&self.mutating, attributes).is_empty()
            || !bound(&self.validating, attributes).is_empty()
    }

    /// Applies the mutating policies. `reinvocation` holds the request's state across passes.
    pub(super) fn mutate(
        &self,
        admission: &Admission,
        attributes: &Attributes<'_>,
        object: &mut Box<dyn Object>,
        reinvocation: &mut Reinvocation,
    ) -> Result<(), ApiError> {
        let bound = bound(&self.mutating, attributes);
        if bound.is_empty() || !admission.is_enabled(MUTATING) {
            return Ok(());
        }
        let mut context = Context::new(admission, attributes, Subject::New(object));
        let selected = context.select(&bound);
        let Some(requested) = context.requested() else {
            return Ok(());
        };
        let result =
            skep_admission_policy::mutate(selected, &requested, &mut context, reinvocation);
        result.map_err(|refusal| attributes.forbidden("").by_mutating_policy(refusal))
    }

    /// Evaluates the validating policies.
    pub(super) fn validate(
        &self,
        admission: &Admission,
        attributes: &Attributes<'_>,
        object: Option<&dyn Object>,
    ) -> Result<(), ApiError> {
        let bound = bound(&self.validating, attributes);
        if bound.is_empty() || !admission.is_enabled(VALIDATING) {
            return Ok(());
        }
        let mut context = Context::new(admission, attributes, Subject::Final(object));
        let selected = context.select(&bound);
        let verdict = skep_admission_policy::validate(selected, &mut context);
        attributes.request.warnings.extend(verdict.warnings);
        for (key, value) in verdict.annotations {
            attributes.request.annotations.add(key, value);
        }
        match verdict.refusal {
            Some(refusal) => Err(attributes.forbidden(&refusal.message).by_policy(refusal)),
            None => Ok(()),
        }
    }
}

/// The policies that can match the request's resource.
fn bound<P: AsRef<Policy>>(set: &RwLock<Set<P>>, attributes: &Attributes<'_>) -> Vec<Bound<P>> {
    let served = &attributes.target.served;
    let is_policy = served.group == GROUP && served.plural.contains("admissionpolic");
    if attributes.request.internal || attributes.is_review() || is_policy {
        return Vec::new();
    }
    set.read().of_resource(&served.plural)
}
