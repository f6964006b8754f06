//! The versions of the CNI specification that the plugin supports.

/// The supported versions, oldest first.
pub(crate) const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// The result of VERSION.
pub(crate) fn version_json(cni_version: &str) -> String {
    serde_json::json!({ "cniVersion": cni_version, "supportedVersions": VERSIONS }).to_string()
}
