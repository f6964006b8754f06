//! Binding: assigns a pod to a node. This is the resource `bindings`, not the subresource of pods.

use k8s_openapi::api::core::v1::Binding;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::metadata::{validate_annotations, validate_labels};
use crate::names;

pub(crate) struct Bindings;

impl Kind for Bindings {
    type Object = Binding;

    const VERBS: &'static [&'static str] = &["create"];

    fn validate(errors: &mut Errors, object: &Binding) {
        let path = Path::root("target");
        let kind = object.target.kind.as_deref().unwrap_or_default();
        if !matches!(kind, "" | "Node") {
            errors.not_supported(&path.child("kind"), kind, &["Node", "<empty>"]);
        }
        errors.required_name(
            &path.child("name"),
            object.target.name.as_deref().unwrap_or_default(),
            names::dns1123_subdomain,
        );
        // These are copied to the pod.
        let meta = Path::root("metadata");
        if let Some(labels) = &object.metadata.labels {
            validate_labels(errors, &meta.child("labels"), labels);
        }
        if let Some(annotations) = &object.metadata.annotations {
            validate_annotations(errors, &meta.child("annotations"), annotations);
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ObjectReference;

    use super::*;

    #[test]
    fn binding_needs_the_name_of_a_node() {
        let problems = |kind: Option<&str>, name: Option<&str>| -> Vec<String> {
            let target = ObjectReference {
                kind: kind.map(Into::into),
                name: name.map(Into::into),
                ..Default::default()
            };
            Bindings::create_errors(&Binding {
                target,
                ..Binding::default()
            })
            .iter()
            .map(ToString::to_string)
            .collect()
        };
        assert!(
            problems(None, Some("n")).is_empty() && problems(Some("Node"), Some("n")).is_empty()
        );
        assert_eq!(
            problems(Some("Pod"), None),
            [
                "target.kind: Unsupported value: \"Pod\": supported values: \"Node\", \"<empty>\"",
                "target.name: Required value"
            ]
        );
    }
}
