//! The `pod-template-hash` label, which distinguishes the pods of different templates.

use k8s_openapi::api::core::v1::PodTemplateSpec;

use crate::hash::name_hash;

pub(crate) const POD_TEMPLATE_HASH: &str = "pod-template-hash";

/// The hash of a template. `collisions` changes the hash if another ReplicaSet already has the
/// name.
pub(crate) fn template_hash(template: &PodTemplateSpec, collisions: i32) -> String {
    name_hash(
        &serde_json::to_vec(template).expect("a template's keys are strings"),
        collisions,
    )
}

/// Whether two templates are equal, apart from the hash label.
pub(crate) fn same_template(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    without_hash(a) == without_hash(b)
}

fn without_hash(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    let meta = template.metadata.get_or_insert_default();
    if let Some(labels) = &mut meta.labels {
        labels.remove(POD_TEMPLATE_HASH);
    }
    meta.labels.take_if(|labels| labels.is_empty());
    meta.annotations
        .take_if(|annotations| annotations.is_empty());
    meta.creation_timestamp = None;
    template
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn the_hash_is_stable_and_the_label_is_ignored() {
        let plain: PodTemplateSpec = from_value(json!({
            "metadata": {},
            "spec": {"containers": [{"name": "c"}]},
        }))
        .unwrap();
        let labelled: PodTemplateSpec = from_value(json!({
            "metadata": {"labels": {POD_TEMPLATE_HASH: "x"}},
            "spec": {"containers": [{"name": "c"}]},
        }))
        .unwrap();
        assert_eq!(template_hash(&plain, 0), template_hash(&plain, 0));
        assert_ne!(template_hash(&plain, 0), template_hash(&plain, 1));
        assert_eq!(template_hash(&plain, 0).len(), 10);
        assert!(same_template(&plain, &labelled));
    }
}
