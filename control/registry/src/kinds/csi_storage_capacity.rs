//! CSIStorageCapacity.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::metadata::validate_label_selector;
use crate::names;
use crate::pod_spec::validate_quantity;
use crate::strategy::{Cell, Column};
use crate::table;
use crate::warning;

pub(crate) struct CsiStorageCapacities;

impl Kind for CsiStorageCapacities {
    type Object = CSIStorageCapacity;

    const NEEDS_VERSION: bool = true;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("StorageClassName", "Name of the StorageClass."),
        table::text("Capacity", "Available capacity."),
    ];

    fn validate(errors: &mut Errors, object: &CSIStorageCapacity) {
        let class = object.storage_class_name.as_str();
        errors.invalid_each(
            &Path::root("storageClassName"),
            class,
            names::dns1123_subdomain(class),
        );
        if let Some(topology) = &object.node_topology {
            validate_label_selector(errors, &Path::root("nodeTopology"), topology);
        }
        for (field, quantity) in [
            ("capacity", &object.capacity),
            ("maximumVolumeSize", &object.maximum_volume_size),
        ] {
            if let Some(quantity) = quantity {
                validate_quantity(errors, &Path::root(field), quantity);
            }
        }
    }

    fn validate_update(errors: &mut Errors, new: &CSIStorageCapacity, old: &CSIStorageCapacity) {
        Self::validate(errors, new);
        errors.immutable(
            &Path::root("nodeTopology"),
            &new.node_topology,
            &old.node_topology,
        );
        errors.immutable(
            &Path::root("storageClassName"),
            &new.storage_class_name,
            &old.storage_class_name,
        );
    }

    fn warnings(new: &CSIStorageCapacity, old: Option<&CSIStorageCapacity>) -> Vec<String> {
        warning::storage_capacity(new, old)
    }

    fn row(object: &CSIStorageCapacity, _now: Timestamp) -> Vec<Cell> {
        let capacity = object.capacity.as_ref().map(|capacity| capacity.0.as_str());
        vec![
            table::name(&object.metadata),
            Cell::from(object.storage_class_name.as_str()),
            table::or_unset(capacity),
        ]
    }
}
