//! VolumeAttachment.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::VolumeAttachment;

use crate::field::{Errors, Path};
use crate::kind::{Kind, with_status};
use crate::metadata::MetadataField;
use crate::names;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

const ONE_SOURCE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";

pub(crate) struct VolumeAttachments;

impl Kind for VolumeAttachments {
    type Object = VolumeAttachment;

    const RETURNS_DELETED: bool = true;
    const NEEDS_VERSION: bool = true;
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Attacher", "Driver that attaches the volume."),
        table::text("PV", "The volume."),
        table::text("Node", "Node that the volume is attached to."),
        table::boolean("Attached", "Whether the volume is attached."),
        table::AGE,
    ];

    with_status!(VolumeAttachment);

    fn validate(errors: &mut Errors, object: &VolumeAttachment) {
        let path = Path::root("spec");
        let spec = &object.spec;
        names::validate_csi_driver(errors, &path.child("attacher"), &spec.attacher);
        let at = path.child("source");
        match (
            &spec.source.persistent_volume_name,
            &spec.source.inline_volume_spec,
        ) {
            (None, None) => errors.required(&at, ONE_SOURCE),
            (Some(_), Some(_)) => errors.forbidden(&at, ONE_SOURCE),
            (Some(name), None) if name.is_empty() => {
                errors.required(
                    &at.child("persistentVolumeName"),
                    "must specify non empty persistentVolumeName",
                );
            }
            _ => {}
        }
        errors.invalid_each(
            &path.child("nodeName"),
            &spec.node_name,
            names::dns1123_subdomain(&spec.node_name),
        );
    }

    fn validate_update(errors: &mut Errors, new: &VolumeAttachment, old: &VolumeAttachment) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("spec"), &new.spec, &old.spec);
    }

    fn row(object: &VolumeAttachment, now: Timestamp) -> Vec<Cell> {
        let spec = &object.spec;
        vec![
            table::name(&object.metadata),
            Cell::from(spec.attacher.as_str()),
            Cell::from(
                spec.source
                    .persistent_volume_name
                    .as_deref()
                    .unwrap_or_default(),
            ),
            Cell::from(spec.node_name.as_str()),
            Cell::from(object.status.as_ref().is_some_and(|status| status.attached)),
            table::age(&object.metadata, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_source_is_required_and_spec_is_immutable() {
        let attachment = |volume: &str| -> VolumeAttachment {
            let spec = json!({
                "attacher": "a.b",
                "nodeName": "n",
                "source": {"persistentVolumeName": volume},
            });
            crate::decode::decode(json!({"metadata": {"name": "a"}, "spec": spec}))
                .unwrap()
                .0
        };
        assert!(VolumeAttachments::create_errors(&attachment("v")).is_empty());
        assert_eq!(
            VolumeAttachments::create_errors(&attachment(""))[0].field,
            "spec.source.persistentVolumeName"
        );
        assert_eq!(
            VolumeAttachments::update_errors(&attachment("v"), &attachment("w"))[0].field,
            "spec"
        );
        let fields: Vec<String> = VolumeAttachments::create_errors(&VolumeAttachment::default())
            .into_iter()
            .map(|error| error.field)
            .collect();
        assert_eq!(
            fields,
            [
                "spec.attacher",
                "spec.attacher",
                "spec.source",
                "spec.nodeName"
            ]
        );
    }
}
