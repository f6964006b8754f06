//! A Service that scales to zero has a controller scale a workload. So a user who changes when or
//! what it scales needs the permission to scale that workload (ADR 354).

use k8s_openapi::api::core::v1::Service;
use skep_balancing::sleep::{State, Target};
use skep_registry::{Object, typed_ref};

use super::{Admission, Attributes};
use crate::authz::Action;
use crate::response::status::ApiError;

pub(super) const NAME: &str = "ServiceScaleTarget";

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let Some(new) = object.and_then(typed_ref::<Service>) else {
        return Ok(());
    };
    let old = attributes.old.and_then(typed_ref::<Service>);
    // The controller scales only the target in the state.
    let states = [State::of(new), old.and_then(State::of)];
    // A Service with other ports or addresses gets other connections, or none.
    let is_same = |old: &Service| {
        states[0] == states[1] && new.spec == old.spec && annotations(new).eq(annotations(old))
    };
    if states.iter().all(Option::is_none) || old.is_some_and(is_same) {
        return Ok(());
    }
    for State { target, .. } in states.iter().flatten() {
        let Target {
            group,
            resource,
            name,
        } = target;
        let namespace = attributes.target.namespace.as_deref();
        let may = |verb| {
            let action = Action::Resource {
                verb,
                group,
                resource,
                subresource: "scale",
                namespace,
                name: Some(name),
            };
            admission
                .authorizers
                .allows(&attributes.request.user, &action)
        };
        if !may("update") && !may("patch") {
            let user = &attributes.request.user.name;
            let why = format!(
                "the Service scales {target} to zero, and user {user:?} cannot update {resource}/scale"
            );
            return Err(attributes.forbidden(&why));
        }
    }
    Ok(())
}

/// Skep's annotations, which set the idle time, and also ports and addresses.
fn annotations(service: &Service) -> impl Iterator<Item = (&String, &String)> {
    service
        .metadata
        .annotations
        .iter()
        .flatten()
        .filter(|(key, _)| key.starts_with("service.skep.io/"))
}
