//! Trust bootstrap: ConfigMaps with the cluster's CA, and a hash to verify it.

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{Api, ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::kubeconfig::cluster_only;
use crate::pki::{certificates, encode};

/// The name in the certificate with which this server calls other API servers.
pub(crate) const FRONT_PROXY: &str = "front-proxy-client";

/// Publishes the server's address and CA certificate, for clients without credentials. Extension
/// API servers find the client CAs and the request header names there.
///
/// # Errors
/// A ConfigMap cannot be read or written.
pub(crate) async fn publish(
    client: &Client,
    server: &str,
    ca_pem: &str,
    front_proxy_pem: &str,
) -> Result<()> {
    let info = json!({"kubeconfig": cluster_only(server, ca_pem)?});
    write_map(client, "kube-public", "cluster-info", info).await?;
    let trust = json!({
        "client-ca-file": ca_pem,
        "requestheader-client-ca-file": front_proxy_pem,
        "requestheader-allowed-names": json!([FRONT_PROXY]).to_string(),
        "requestheader-username-headers": json!(["X-Remote-User"]).to_string(),
        "requestheader-uid-headers": json!(["X-Remote-Uid"]).to_string(),
        "requestheader-group-headers": json!(["X-Remote-Group"]).to_string(),
        "requestheader-extra-headers-prefix": json!(["X-Remote-Extra-"]).to_string(),
    });
    write_map(
        client,
        "kube-system",
        "extension-apiserver-authentication",
        trust,
    )
    .await
}

/// Publishes the CA of the nodes' serving certificates, for clients that scrape the kubelet API.
pub(crate) async fn publish_node_ca(client: &Client, pem: &str) -> Result<()> {
    write_map(
        client,
        "kube-public",
        "kubelet-serving-ca",
        json!({"ca.crt": pem}),
    )
    .await
}

async fn write_map(client: &Client, namespace: &str, name: &str, data: Value) -> Result<()> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let current = api
        .get_opt(name)
        .await
        .with_context(|| format!("read {name}"))?;
    if current.is_some() {
        let patch = Patch::Merge(json!({"data": data}));
        api.patch(name, &PatchParams::default(), &patch)
            .await
            .with_context(|| format!("update {name}"))?;
        return Ok(());
    }
    let map = ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        data: skep_codec::from_value(data).with_context(|| format!("the data of {name}"))?,
        ..ConfigMap::default()
    };
    api.create(&PostParams::default(), &map)
        .await
        .with_context(|| format!("create {name}"))?;
    Ok(())
}

/// The [`ca_hash`] of each certificate in a PEM bundle.
///
/// # Errors
/// A block is not a certificate.
pub fn ca_hashes(bundle_pem: &str) -> Result<Vec<String>> {
    certificates(bundle_pem)
        .map(|block| ca_hash(&encode(&block)))
        .collect()
}

/// The hash of the first CA's public key, in `kubeadm`'s format: `sha256:` and 64 hexadecimal
/// digits.
///
/// # Errors
/// The text is not a certificate.
pub fn ca_hash(pem: &str) -> Result<String> {
    let (_, block) =
        x509_parser::pem::parse_x509_pem(pem.as_bytes()).context("CA certificate is not PEM")?;
    let (_, certificate) =
        X509Certificate::from_der(&block.contents).context("parse CA certificate")?;
    Ok(format!(
        "sha256:{}",
        skep_https::sha256_hex(certificate.public_key().raw)
    ))
}
