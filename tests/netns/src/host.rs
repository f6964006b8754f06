//! What a test requires of the host that runs it.

use skep_topology::Cluster;

/// Fails the test unless the host has `what`, so that it never passes without having run.
///
/// `./x test` filters such tests out beforehand (`xtask/src/test/needs.rs`). `tests/vm/datapath.sh`
/// recognizes the message. Both report the test as skipped.
#[track_caller]
pub fn require(is_met: bool, what: &str) {
    assert!(is_met, "this test requires {what}");
}

/// Whether the kernel can create an interface of this type, as `ip link add` names it.
pub fn has_interface_type(cluster: &Cluster, name: &str) -> bool {
    cluster
        .switch
        .ip(&["link", "add", name, "type", name])
        .is_ok()
}
