//! Finds the cluster CA: on disk, in a file from the operator, or published by the server and
//! checked against a hash.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use std::collections::HashSet;
use std::fmt;
use std::fs;
use std::path::Path;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::Api;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use skep_https::ClientCas;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::error::Error;
use crate::keypair::write_private;
use crate::options::{Options, Trust};
use crate::{client, join};

/// The file name of the CA's certificate in the node's directory.
const FILE: &str = "ca.crt";
/// The file with the CAs that rotations have replaced. The node's settings may still name them.
const FORMER_FILE: &str = "ca-former.crt";

/// The SHA-256 hash of a CA's public key (SubjectPublicKeyInfo, DER), as `kubeadm` pins it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct CaHash([u8; 32]);

/// The text is not a valid CA hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected sha256: and 64 hexadecimal digits")]
pub struct CaHashError;

impl CaHash {
    /// Splits a PEM bundle into certificates, each with the hash of its public key.
    fn of_each(pem: &str) -> Result<Vec<(Self, String)>, Error> {
        let bad = |why: &dyn fmt::Display| Error::malformed("the CA certificate", why);
        let blocks = pem::parse_many(pem).map_err(|error| bad(&error))?;
        let each = blocks
            .iter()
            .filter(|block| block.tag() == "CERTIFICATE")
            .map(|block| {
                let (rest, certificate) =
                    X509Certificate::from_der(block.contents()).map_err(|error| bad(&error))?;
                let der = block.contents().strip_suffix(rest).unwrap_or_default();
                let hash = Self(Sha256::digest(certificate.public_key().raw).into());
                Ok((hash, pem::encode(&pem::Pem::new("CERTIFICATE", der))))
            });
        each.collect()
    }
}

impl FromStr for CaHash {
    type Err = CaHashError;

    fn from_str(text: &str) -> Result<Self, CaHashError> {
        let digits = text
            .strip_prefix("sha256:")
            .filter(|digits| digits.len() == 64)
            .ok_or(CaHashError)?;
        let mut hash = [0; 32];
        for (byte, pair) in hash.iter_mut().zip(digits.as_bytes().chunks(2)) {
            let pair = std::str::from_utf8(pair).map_err(|_| CaHashError)?;
            *byte = u8::from_str_radix(pair, 16).map_err(|_| CaHashError)?;
        }
        Ok(Self(hash))
    }
}

impl fmt::Display for CaHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sha256:")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for CaHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the cluster's CAs (PEM), and keeps them on disk. Those on disk are used if the options
/// name one of them, or one that they have replaced.
pub(crate) async fn find(options: &Options) -> Result<String, Error> {
    let path = options.dir.join(FILE);
    let known = read_if_present(&path)?;
    let former = read_if_present(&options.dir.join(FORMER_FILE))?;
    let pem = match &options.trust {
        None if known.is_empty() => return Err(Error::NoTrust),
        None => known,
        Some(Trust::File(file)) => {
            let given = read(file)?;
            let hashes: Vec<_> = CaHash::of_each(&given)?
                .into_iter()
                .map(|(hash, _)| hash)
                .collect();
            if known.is_empty() || pinned(&former, &hashes)?.is_empty() {
                given
            } else {
                known
            }
        }
        Some(Trust::Pinned(hashes))
            if !known.is_empty() && !pinned(&(former + &known), hashes)?.is_empty() =>
        {
            known
        }
        Some(Trust::Pinned(hashes)) => {
            // With a token, a node may join again after rotations that it has missed.
            let is_joining = known.is_empty() || options.token.is_some();
            let found = if is_joining {
                join::retried(options, fetch).await?
            } else {
                known
            };
            let trusted = pinned(&found, hashes)?;
            if trusted.is_empty() {
                let found = CaHash::of_each(&found)?
                    .first()
                    .map(|(hash, _)| hash.to_string());
                let server = options.servers.join(" or ");
                return Err(Error::WrongCa {
                    server,
                    found: found.unwrap_or_default(),
                });
            }
            trusted
        }
    };
    client_cas(&pem)?;
    write_private(&path, &pem)?;
    Ok(pem)
}

/// The certificates that match one of the hashes. The rest of the bundle is not trusted.
fn pinned(pem: &str, hashes: &[CaHash]) -> Result<String, Error> {
    Ok(CaHash::of_each(pem)?
        .into_iter()
        .filter(|(hash, _)| hashes.contains(hash))
        .map(|(_, pem)| pem)
        .collect())
}

/// Replaces the CAs on disk with those that an authenticated server announced.
pub(crate) fn replace(dir: &Path, bundle_pem: &str) -> Result<(), Error> {
    let path = dir.join(FILE);
    let former_path = dir.join(FORMER_FILE);
    let mut former = CaHash::of_each(&read_if_present(&former_path)?)?;
    let known = CaHash::of_each(&read_if_present(&path)?)?;
    let new: Vec<_> = known
        .into_iter()
        .filter(|known| !former.contains(known))
        .collect();
    former.extend(new);
    write_private(
        &former_path,
        &former.into_iter().map(|(_, pem)| pem).collect::<String>(),
    )?;
    write_private(&path, bundle_pem)
}

pub(crate) fn client_cas(bundle_pem: &str) -> Result<ClientCas, Error> {
    ClientCas::new(bundle_pem, HashSet::new())
        .map_err(|error| Error::malformed("the CA certificate", error))
}

/// The text of a file, or nothing if it is missing.
fn read_if_present(path: &Path) -> Result<String, Error> {
    if path.exists() {
        read(path)
    } else {
        Ok(String::new())
    }
}

fn read(path: &Path) -> Result<String, Error> {
    fs::read_to_string(path).map_err(|source| Error::File {
        verb: "read",
        path: path.to_owned(),
        source,
    })
}

/// Downloads the certificate that the server publishes. The server is not authenticated yet: the
/// caller checks the hash.
async fn fetch(server: &str) -> Result<String, Error> {
    let client = client::unchecked(server)?;
    let api = Api::<ConfigMap>::namespaced(client, "kube-public");
    let verb = "fetch cluster-info";
    let map = api
        .get("cluster-info")
        .await
        .map_err(|error| Error::api(server, verb, error))?;
    let text = map
        .data
        .as_ref()
        .and_then(|data| data.get("kubeconfig"))
        .map(String::as_str)
        .unwrap_or_default();
    let malformed = |why: &str| Error::malformed(format!("cluster-info of {server}"), why);
    let config: Value =
        serde_saphyr::from_str(text).map_err(|error| malformed(&error.to_string()))?;
    let data = config
        .pointer("/clusters/0/cluster/certificate-authority-data")
        .and_then(Value::as_str);
    let pem = STANDARD
        .decode(data.unwrap_or_default())
        .map_err(|error| malformed(&error.to_string()))?;
    String::from_utf8(pem).map_err(|_| malformed("the CA certificate is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_round_trips() {
        let text = format!("sha256:{}", "0a".repeat(32));
        assert_eq!(text.parse::<CaHash>().unwrap().to_string(), text);
        for bad in [
            "",
            "sha256:",
            "sha256:0a",
            "md5:0a",
            &format!("sha256:{}", "xy".repeat(32)),
        ] {
            assert_eq!(bad.parse::<CaHash>(), Err(CaHashError), "{bad}");
        }
    }

    #[test]
    fn a_hash_covers_one_certificate() {
        let [other, wanted] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed([]).unwrap().cert);
        let hash = CaHash::of_each(&wanted.pem()).unwrap()[0].0;
        let blocks =
            pem::parse_many(pinned(&[other.pem(), wanted.pem()].concat(), &[hash]).unwrap())
                .unwrap();
        assert_eq!(
            blocks.iter().map(pem::Pem::contents).collect::<Vec<_>>(),
            [&wanted.der()[..]]
        );
    }

    #[tokio::test]
    async fn settings_that_name_a_replaced_ca_still_work() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, stranger] =
            [(); 3].map(|()| rcgen::generate_simple_self_signed([]).unwrap().cert.pem());
        let file = dir.path().join("given.crt");
        fs::write(&file, &old).unwrap();
        let find = async |trust| {
            let servers = Vec::new();
            let addresses = Vec::new();
            let dir = dir.path().to_owned();
            find(&Options {
                servers,
                node: String::new(),
                addresses,
                dir,
                token: None,
                trust: Some(trust),
            })
            .await
        };
        let hash = |pem: &str| Trust::Pinned(vec![CaHash::of_each(pem).unwrap()[0].0]);
        assert_eq!(find(Trust::File(file.clone())).await.unwrap(), old);
        replace(dir.path(), &format!("{old}{new}")).unwrap();
        replace(dir.path(), &new).unwrap();
        for trust in [Trust::File(file), hash(&old), hash(&new)] {
            assert_eq!(find(trust).await.unwrap(), new);
        }
        assert!(matches!(
            find(hash(&stranger)).await,
            Err(Error::WrongCa { .. })
        ));
    }
}
