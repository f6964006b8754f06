//! ResourceClaim and ResourceClaimTemplate.

mod spec;
mod status;

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::metadata::{MetadataField, validate_shared};
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

pub(crate) struct ResourceClaims;

pub(crate) struct ResourceClaimTemplates;

impl Kind for ResourceClaims {
    type Object = ResourceClaim;

    const RETURNS_DELETED: bool = true;
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("State", "Allocation and reservation state."),
        table::AGE,
    ];

    fn default(object: &mut ResourceClaim) {
        spec::default(object.spec.get_or_insert_default());
        object.status.iter_mut().for_each(status::default);
    }

    fn set_status(object: &mut ResourceClaim, from: Option<&ResourceClaim>) {
        let mut status = from
            .and_then(|from| from.status.clone())
            .unwrap_or_default();
        status::drop_fields(&mut status, object.status.as_ref());
        object.status = Some(status);
    }

    fn prepare_for_create(object: &mut ResourceClaim) {
        Self::set_status(object, None);
    }

    fn validate(errors: &mut Errors, object: &ResourceClaim) {
        spec::validate(
            errors,
            &Path::root("spec"),
            &object.spec.clone().unwrap_or_default(),
        );
    }

    fn validate_update(errors: &mut Errors, new: &ResourceClaim, old: &ResourceClaim) {
        errors.immutable(&Path::root("spec"), &new.spec, &old.spec);
    }

    fn validate_status_update(errors: &mut Errors, new: &ResourceClaim, old: &ResourceClaim) {
        status::validate(errors, new, old);
    }

    fn row(object: &ResourceClaim, now: Timestamp) -> Vec<Cell> {
        vec![
            table::name(&object.metadata),
            Cell::from(state(object)),
            table::age(&object.metadata, now),
        ]
    }
}

fn state(claim: &ResourceClaim) -> String {
    let status = claim.status.as_ref();
    let deleted = claim.metadata.deletion_timestamp.is_some();
    let allocated = status.is_some_and(|status| status.allocation.is_some());
    let reserved = status
        .and_then(|status| status.reserved_for.as_ref())
        .is_some_and(|users| !users.is_empty());
    let states = [
        ("deleted", deleted),
        ("pending", !deleted && !allocated),
        ("allocated", allocated),
        ("reserved", allocated && reserved),
    ];
    states
        .iter()
        .filter(|(_, holds)| *holds)
        .map(|(state, _)| *state)
        .collect::<Vec<_>>()
        .join(",")
}

impl Kind for ResourceClaimTemplates {
    type Object = ResourceClaimTemplate;

    const RETURNS_DELETED: bool = true;

    fn default(object: &mut ResourceClaimTemplate) {
        let template = object.spec.get_or_insert_default();
        template.metadata.get_or_insert_default();
        spec::default(template.spec.get_or_insert_default());
    }

    fn validate(errors: &mut Errors, object: &ResourceClaimTemplate) {
        let path = Path::root("spec");
        let template = object.spec.clone().unwrap_or_default();
        let at = path.child("metadata");
        let meta = template.metadata.unwrap_or_default();
        validate_shared(errors, &at, &meta);
        for (field, is_set) in [
            ("finalizers", meta.finalizers.is_some()),
            ("ownerReferences", meta.owner_references.is_some()),
        ] {
            if is_set {
                errors.forbidden(&at.child(field), "cannot be set");
            }
        }
        spec::validate(
            errors,
            &path.child("spec"),
            &template.spec.unwrap_or_default(),
        );
    }

    fn validate_update(
        errors: &mut Errors,
        new: &ResourceClaimTemplate,
        old: &ResourceClaimTemplate,
    ) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("spec"), &new.spec, &old.spec);
    }
}

#[cfg(test)]
mod tests;
