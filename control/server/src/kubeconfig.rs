//! Kubeconfig files for the cluster.

use std::path::Path;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use yasna::Tag;

use crate::pki::{self, Identity, write_private};

/// A kubeconfig with the cluster and without a user.
pub(crate) fn cluster_only(server: &str, ca_pem: &str) -> Result<String> {
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "",
            "cluster": {
                "server": server,
                "certificate-authority-data": STANDARD.encode(ca_pem),
            },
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
/// The file cannot be written, or [`kubeconfig`] fails.
pub fn write_kubeconfig(
    path: &Path,
    cluster: &str,
    server: &str,
    ca_pem: &str,
    identity: &Identity,
) -> Result<()> {
    write_private(path, &kubeconfig(cluster, server, ca_pem, identity)?)
}

/// The text that [`write_kubeconfig`] writes.
///
/// # Errors
/// The identity's key is not an elliptic curve key in PKCS#8.
pub fn kubeconfig(
    cluster: &str,
    server: &str,
    ca_pem: &str,
    identity: &Identity,
) -> Result<String> {
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": cluster,
            "cluster": {
                "server": server,
                "certificate-authority-data": STANDARD.encode(ca_pem),
            },
        }],
        "users": [{
            "name": cluster,
            "user": {
                "client-certificate-data": STANDARD.encode(&identity.certificate_pem),
                "client-key-data": STANDARD.encode(sec1(&identity.key_pem)?),
            },
        }],
        "contexts": [{"name": cluster, "context": {"cluster": cluster, "user": cluster}}],
        "current-context": cluster,
    });
    serde_saphyr::to_string(&config).context("encode kubeconfig")
}

/// Converts an elliptic curve key from PKCS#8 (RFC 5208) to SEC 1 (RFC 5915), as client-go writes
/// it. Java's fabric8 takes every key in PKCS#8 for RSA.
fn sec1(pkcs8_pem: &str) -> Result<String> {
    let fields = |der: &[u8]| {
        yasna::parse_der(der, |reader| {
            reader.collect_sequence_of(|field| field.read_der())
        })
    };
    let pkcs8 = fields(
        pem::parse(pkcs8_pem)
            .context("parse the client key")?
            .contents(),
    )?;
    let [_version, algorithm, key] = &pkcs8[..] else {
        bail!("the client key is not in PKCS#8")
    };
    let algorithm = fields(algorithm)?;
    let key = fields(&yasna::parse_der(key, |reader| reader.read_bytes())?)?;
    let ([_, curve], [version, private, .., public]) = (&algorithm[..], &key[..]) else {
        bail!("the client key is not an elliptic curve key");
    };
    let der = yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_der(version);
            writer.next().write_der(private);
            writer
                .next()
                .write_tagged(Tag::context(0), |writer| writer.write_der(curve));
            writer.next().write_der(public);
        });
    });
    Ok(pki::encode(&pem::Pem::new("EC PRIVATE KEY", der)))
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;
    use rustls_pki_types::PrivateKeyDer;
    use rustls_pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn the_client_key_is_in_sec1_and_names_its_curve() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let identity = Identity {
            certificate_pem: String::new(),
            key_pem: key.serialize_pem(),
        };
        let config: serde_json::Value =
            serde_saphyr::from_str(&kubeconfig("a", "", "", &identity).unwrap()).unwrap();
        let text = STANDARD
            .decode(
                config["users"][0]["user"]["client-key-data"]
                    .as_str()
                    .unwrap(),
            )
            .unwrap();
        let written = PrivateKeyDer::from_pem_slice(&text).unwrap();
        assert!(matches!(written, PrivateKeyDer::Sec1(_)));
        // `[0]` with the OID of P-256, after the version and the private key.
        assert_eq!(
            written.secret_der()[39..51],
            [0xa0, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7]
        );
        let signer = rustls::crypto::ring::sign::any_ecdsa_type(&written).unwrap();
        assert_eq!(
            signer.public_key().unwrap().as_ref(),
            key.subject_public_key_info()
        );
    }
}
