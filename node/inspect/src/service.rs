//! The names and backends of Services.

use std::net::IpAddr;

use crate::v1;

/// Strips ` (external)` and ` (IPv6)` from the name of a backend list, which leaves
/// `NAMESPACE/NAME[:PORT]`.
pub fn port_name(list: &str) -> &str {
    list.split_once(" (").map_or(list, |(name, _)| name)
}

/// Adds the namespace `default` to a name without one. Addresses stay as they are.
pub fn full_name(name: &str) -> String {
    if name.contains('/') || name.parse::<IpAddr>().is_ok() {
        name.to_owned()
    } else {
        format!("default/{name}")
    }
}

/// The backends of services, sorted by row. A node port and the cluster IP of one Service share
/// their rows.
#[must_use]
pub fn backends(services: Vec<v1::Service>) -> Vec<v1::Backend> {
    let mut rows: Vec<v1::Backend> = services.into_iter().flat_map(|one| one.backends).collect();
    rows.sort_by_key(|row| row.row);
    rows.dedup_by_key(|row| row.row);
    rows
}
