//! The rows of a node's pods.

use skep_inspect::v1;

use crate::output::cell::or_dash;
use crate::output::merge::Row;
use crate::output::text::{Text, table};

impl Row for v1::Endpoint {}

/// Selects by `ADDRESS`, `NAMESPACE/NAME`, or interface name.
pub(crate) fn find_endpoints(rows: Vec<v1::Endpoint>, target: &str) -> Vec<v1::Endpoint> {
    rows.into_iter()
        .filter(|row| row.address == target || row.pod == target || row.interface == target)
        .collect()
}

pub(crate) fn endpoints(rows: &[v1::Endpoint]) -> Text {
    let row = |one: &v1::Endpoint| {
        vec![
            one.address.clone(),
            or_dash(&one.pod),
            or_dash(&one.interface),
            one.ifindex.to_string(),
            one.pod_mac.clone(),
            one.id.to_string(),
            or_dash(&one.translation),
            one.host_mac.clone(),
        ]
    };

    table(
        &[
            "ADDRESS",
            "POD",
            "INTERFACE",
            "IFINDEX",
            "MAC",
            "ID",
            "TRANSLATION",
            "+HOST-MAC",
        ],
        rows.iter().map(row),
    )
}
