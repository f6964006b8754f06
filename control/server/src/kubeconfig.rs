//! Kubeconfig files for the cluster.

use std::path::Path;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::pki::{Identity, write_private};

/// A kubeconfig with the cluster and without a user.
pub(crate) fn cluster_only(server: &str, authority_pem: &str) -> Result<String> {
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "", "cluster": {"server": server, "certificate-authority-data": STANDARD.encode(authority_pem)},
        }],
        "contexts": null,
        "users": null,
        "current-context": "",
    });
    serde_saphyr::to_string(&config).context("encode kubeconfig")
}

/// Writes a kubeconfig for `identity` at `server` (`https://HOST:PORT`). Only the owner can read
/// the file.
///
/// # Errors
/// The file cannot be written.
pub fn write_kubeconfig(
    path: &Path,
    cluster: &str,
    server: &str,
    authority_pem: &str,
    identity: &Identity,
) -> Result<()> {
    write_private(path, &kubeconfig(cluster, server, authority_pem, identity)?)
}

/// The text that [`write_kubeconfig`] writes.
///
/// # Errors
/// Never: all values are strings.
pub fn kubeconfig(cluster: &str, server: &str, authority_pem: &str, identity: &Identity) -> Result<String> {
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": cluster, "cluster": {"server": server, "certificate-authority-data": STANDARD.encode(authority_pem)}}],
        "users": [{"name": cluster, "user": {
            "client-certificate-data": STANDARD.encode(&identity.certificate_pem),
            "client-key-data": STANDARD.encode(&identity.key_pem),
        }}],
        "contexts": [{"name": cluster, "context": {"cluster": cluster, "user": cluster}}],
        "current-context": cluster,
    });
    serde_saphyr::to_string(&config).context("encode kubeconfig")
}
