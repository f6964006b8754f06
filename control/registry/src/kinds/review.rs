//! Authentication and authorization reviews, which are evaluated and never stored.

use k8s_openapi::api::authentication::v1::{SelfSubjectReview, TokenReview};
use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, NonResourceAttributes, ResourceAttributes, SelfSubjectAccessReview,
    SelfSubjectRulesReview, SubjectAccessReview, SubjectAccessReviewSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::field::{Errors, Path};
use crate::kind::Kind;

/// Which user a token belongs to.
pub(crate) struct TokenReviews;
/// Who sends the request.
pub(crate) struct SelfSubjectReviews;
/// Whether a user may do something.
pub(crate) struct SubjectAccessReviews;
/// Whether a user may do something in a namespace.
pub(crate) struct LocalSubjectAccessReviews;
/// Whether the requester may do something.
pub(crate) struct SelfSubjectAccessReviews;
/// Everything that the requester may do in a namespace.
pub(crate) struct SelfSubjectRulesReviews;

impl Kind for TokenReviews {
    type Object = TokenReview;

    const VERBS: &'static [&'static str] = &["create"];
}

impl Kind for SelfSubjectReviews {
    type Object = SelfSubjectReview;

    const VERBS: &'static [&'static str] = &["create"];
}

impl Kind for SelfSubjectRulesReviews {
    type Object = SelfSubjectRulesReview;

    const VERBS: &'static [&'static str] = &["create"];
}

impl Kind for SubjectAccessReviews {
    type Object = SubjectAccessReview;

    const VERBS: &'static [&'static str] = &["create"];

    fn validate(errors: &mut Errors, object: &SubjectAccessReview) {
        validate_spec(errors, &object.spec);
        validate_meta(errors, &object.metadata);
    }
}

impl Kind for LocalSubjectAccessReviews {
    type Object = LocalSubjectAccessReview;

    const VERBS: &'static [&'static str] = &["create"];

    fn validate(errors: &mut Errors, object: &LocalSubjectAccessReview) {
        validate_spec(errors, &object.spec);
        let mut meta = object.metadata.clone();
        let namespace = meta.namespace.take().unwrap_or_default();
        validate_meta(errors, &meta);
        let asked = object
            .spec
            .resource_attributes
            .as_ref()
            .map(|asked| asked.namespace.clone().unwrap_or_default());
        if let Some(asked) = asked.filter(|asked| *asked != namespace) {
            errors.invalid(
                &Path::root("spec.resourceAttributes.namespace"),
                asked,
                "must match metadata.namespace",
            );
        }
        if let Some(asked) = &object.spec.non_resource_attributes {
            let detail = "disallowed on this kind of request";
            errors.invalid(
                &Path::root("spec.nonResourceAttributes"),
                value(asked),
                detail,
            );
        }
    }
}

impl Kind for SelfSubjectAccessReviews {
    type Object = SelfSubjectAccessReview;

    const VERBS: &'static [&'static str] = &["create"];

    fn validate(errors: &mut Errors, object: &SelfSubjectAccessReview) {
        let spec = &object.spec;
        validate_asked(
            errors,
            spec.resource_attributes.as_ref(),
            spec.non_resource_attributes.as_ref(),
        );
        validate_meta(errors, &object.metadata);
    }
}

fn value<T: serde::Serialize>(object: &T) -> Value {
    serde_json::to_value(object).unwrap_or_default()
}

fn validate_spec(errors: &mut Errors, spec: &SubjectAccessReviewSpec) {
    validate_asked(
        errors,
        spec.resource_attributes.as_ref(),
        spec.non_resource_attributes.as_ref(),
    );
    let user = spec.user.as_deref().unwrap_or_default();
    if user.is_empty() && spec.groups.iter().flatten().next().is_none() {
        errors.invalid(
            &Path::root("spec.user"),
            user,
            "at least one of user or group must be specified",
        );
    }
}

fn validate_asked(
    errors: &mut Errors,
    resource: Option<&ResourceAttributes>,
    path: Option<&NonResourceAttributes>,
) {
    match (resource, path) {
        (Some(_), Some(asked)) => {
            let detail = "cannot be specified in combination with resourceAttributes";
            errors.invalid(
                &Path::root("spec.nonResourceAttributes"),
                value(asked),
                detail,
            );
        }
        (None, None) => {
            let detail =
                "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            errors.invalid(&Path::root("spec.resourceAttributes"), Value::Null, detail);
        }
        _ => {}
    }
    let Some(asked) = resource else { return };
    let fields = asked
        .field_selector
        .as_ref()
        .map(|selector| (&selector.raw_selector, selector.requirements.is_some()));
    let labels = asked
        .label_selector
        .as_ref()
        .map(|selector| (&selector.raw_selector, selector.requirements.is_some()));
    for (field, selector) in [("fieldSelector", fields), ("labelSelector", labels)] {
        let path = Path::root("spec.resourceAttributes");
        let path = path.child(field);
        match selector {
            Some((Some(raw), true)) if !raw.is_empty() => {
                let detail = "may not specified at the same time as requirements";
                errors.invalid(&path.child("rawSelector"), raw.as_str(), detail);
            }
            _ => {}
        }
    }
}

fn validate_meta(errors: &mut Errors, meta: &ObjectMeta) {
    let bare = ObjectMeta {
        managed_fields: meta.managed_fields.clone(),
        ..ObjectMeta::default()
    };
    if *meta != bare {
        errors.invalid(&Path::root("metadata"), value(meta), "must be empty");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn review_needs_one_kind_of_attributes_and_a_user() {
        let fields = |spec: Value| -> Vec<String> {
            let object = json!({"metadata": {"namespace": "a"}, "spec": spec});
            let errors =
                LocalSubjectAccessReviews::create_errors(&crate::decode::decode(object).unwrap().0);
            errors.into_iter().map(|error| error.field).collect()
        };
        assert!(
            fields(json!({"user": "jane", "resourceAttributes": {"namespace": "a"}})).is_empty()
        );
        assert_eq!(fields(json!({})), ["spec.resourceAttributes", "spec.user"]);
        assert_eq!(
            fields(json!({
                "groups": ["a"],
                "resourceAttributes": {"namespace": "b"},
                "nonResourceAttributes": {},
            })),
            [
                "spec.nonResourceAttributes",
                "spec.resourceAttributes.namespace",
                "spec.nonResourceAttributes"
            ]
        );
        let selector =
            json!({"rawSelector": "a=b", "requirements": [{"key": "a", "operator": "Exists"}]});
        assert_eq!(
            fields(json!({
                "user": "jane",
                "resourceAttributes": {"namespace": "a", "labelSelector": selector},
            })),
            ["spec.resourceAttributes.labelSelector.rawSelector"]
        );
        let named = json!({"metadata": {"name": "x"}, "spec": {"resourceAttributes": {}}});
        let errors =
            SelfSubjectAccessReviews::create_errors(&crate::decode::decode(named).unwrap().0);
        assert_eq!(errors[0].field, "metadata");
    }
}
