//! DefaultIngressClass: the class of Ingresses that name none.

use std::cmp::Reverse;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use skep_registry::{GATEWAY_CONTROLLER, Object, annotation, typed_mut, typed_ref};

use super::{Admission, Attributes, Operation};
use crate::response::status::ApiError;

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// The legacy annotation that `spec.ingressClassName` replaced.
const CLASS: &str = "kubernetes.io/ingress.class";

/// Sets the newest default class.
pub(super) fn fill_class(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    if attributes.operation != Operation::Create
        || !attributes.is_for("networking.k8s.io", "ingresses")
    {
        return Ok(());
    }
    let Some(Ingress {
        metadata,
        spec: Some(spec),
        ..
    }) = typed_mut::<Ingress>(object)
    else {
        return Ok(());
    };
    if spec.ingress_class_name.is_some()
        || metadata
            .annotations
            .as_ref()
            .is_some_and(|all| all.contains_key(CLASS))
    {
        return Ok(());
    }
    let classes = admission
        .storage
        .objects::<IngressClass>(admission.ingress_classes.as_ref(), "");
    let defaults = classes.iter().map(|class| &class.metadata).filter(|class| {
        class
            .annotations
            .as_ref()
            .and_then(|all| all.get(IS_DEFAULT))
            .is_some_and(|value| value == "true")
    });
    let newest = defaults.min_by_key(|class| (Reverse(&class.creation_timestamp), &class.name));
    spec.ingress_class_name = newest.and_then(|class| class.name.clone());
    Ok(())
}

impl Admission {
    /// Whether the object is an Ingress whose class belongs to another controller, which may well
    /// act on its annotations.
    pub(crate) fn is_foreign_ingress(&self, object: &dyn Object) -> bool {
        let class = typed_ref::<Ingress>(object).and_then(|ingress| {
            let named = ingress
                .spec
                .as_ref()
                .and_then(|spec| spec.ingress_class_name.as_deref());
            let name = annotation(ingress.metadata.annotations.as_ref(), CLASS).or(named)?;
            self.storage.cache.get(self.ingress_classes.as_ref()?, name)
        });
        let spec = class
            .as_ref()
            .and_then(|class| class.typed::<IngressClass>()?.spec.as_ref());
        spec.is_some_and(|spec| spec.controller.as_deref() != Some(GATEWAY_CONTROLLER))
    }
}
