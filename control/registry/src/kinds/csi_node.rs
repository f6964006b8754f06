//! CSINode.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver};

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::names;
use crate::strategy::{Cell, Column};
use crate::table;
use crate::workload::not_negative;

const NODE_ID_BYTES_MAX: usize = 256;

pub(crate) struct CsiNodes;

impl Kind for CsiNodes {
    type Object = CSINode;

    const RETURNS_DELETED: bool = true;
    const NEEDS_VERSION: bool = true;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::number("Drivers", "Number of CSI drivers on the node."),
        table::AGE,
    ];

    fn validate(errors: &mut Errors, object: &CSINode) {
        let path = Path::root("spec.drivers");
        let mut seen = BTreeSet::new();
        for (i, driver) in object.spec.drivers.iter().enumerate() {
            let path = path.index(i);
            validate_driver(errors, &path, driver);
            if !seen.insert(driver.name.as_str()) {
                errors.duplicate(&path.child("name"), driver.name.as_str());
            }
        }
    }

    fn validate_update(errors: &mut Errors, new: &CSINode, old: &CSINode) {
        Self::validate(errors, new);
        let path = Path::root("spec.drivers");
        for (i, driver) in new.spec.drivers.iter().enumerate() {
            let Some(was) = old.spec.drivers.iter().find(|was| was.name == driver.name) else {
                continue;
            };
            let path = path.index(i);
            errors.immutable(&path.child("nodeID"), &driver.node_id, &was.node_id);
            errors.immutable(
                &path.child("topologyKeys"),
                &driver.topology_keys,
                &was.topology_keys,
            );
        }
    }

    fn row(object: &CSINode, now: Timestamp) -> Vec<Cell> {
        vec![
            table::name(&object.metadata),
            Cell::from(object.spec.drivers.len()),
            table::age(&object.metadata, now),
        ]
    }
}

fn validate_driver(errors: &mut Errors, path: &Path<'_>, driver: &CSINodeDriver) {
    names::validate_csi_driver(errors, &path.child("name"), &driver.name);
    let at = path.child("nodeID");
    if driver.node_id.is_empty() {
        errors.required(&at, "");
    } else if driver.node_id.len() > NODE_ID_BYTES_MAX {
        errors.invalid(
            &at,
            driver.node_id.as_str(),
            &format!("must be {NODE_ID_BYTES_MAX} characters or less"),
        );
    }
    let count = driver
        .allocatable
        .as_ref()
        .and_then(|allocatable| allocatable.count);
    not_negative(
        errors,
        &path.child("allocatable.count"),
        count.map(i64::from),
    );
    let at = path.child("topologyKeys");
    let mut seen = BTreeSet::new();
    for key in driver.topology_keys.iter().flatten() {
        if key.is_empty() {
            errors.required(&at, "");
        } else if !seen.insert(key.as_str()) {
            errors.duplicate(&at, key.as_str());
        }
        errors.invalid_each(&at, key, names::qualified_name(key));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn driver_names_and_node_ids_are_immutable() {
        let node = |id: &str| -> CSINode {
            let driver = json!({"name": "a.b", "nodeID": id, "topologyKeys": ["zone"]});
            crate::decode::decode(json!({"metadata": {"name": "n"}, "spec": {"drivers": [driver]}}))
                .unwrap()
                .0
        };
        assert!(CsiNodes::create_errors(&node("x")).is_empty());
        assert_eq!(
            CsiNodes::create_errors(&node(""))[0].field,
            "spec.drivers[0].nodeID"
        );
        assert_eq!(
            CsiNodes::update_errors(&node("y"), &node("x"))[0].field,
            "spec.drivers[0].nodeID"
        );
        assert_eq!(CsiNodes::row(&node("x"), Timestamp::UNIX_EPOCH)[1], 1);
    }
}
