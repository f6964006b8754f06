//! The state of a rotation in the store. It is outside `/registry`, so no role grants access to it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow};
use k8s_openapi::ByteString;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};
use skep_store::{Compare, CompareOp, CompareTarget, Op, Range, Revision, Storage, Txn};

use crate::pki::{Authority, Files, Version};

const KEY: &str = "/skep/rotation";
/// Followed by the ID of a server. The value is the version that the server has applied.
const SERVER_PREFIX: &str = "/skep/rotation/servers/";

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(super) version: Version,
    /// The new keys, until all servers have them.
    pub(super) sealed_keys: Option<ByteString>,
    /// The fingerprints of nodes that have no certificate of the new CA yet, by name.
    pub(super) late_nodes: BTreeMap<String, Vec<String>>,
}

/// The record, and the revision at which it was written: 0 if there is none.
pub(super) async fn read(store: &dyn Storage) -> Result<(Option<Record>, Revision)> {
    let Some(found) = get(store, KEY.to_owned()).await? else { return Ok((None, 0)) };
    Ok((Some(serde_json::from_slice(&found.value).context("parse the state of the rotation")?), found.mod_revision))
}

/// Writes the record and applies `more`, unless it has changed since `revision`.
pub(super) async fn replace(store: &dyn Storage, revision: Revision, record: &Record, more: Vec<Op>) -> Result<bool> {
    let put = Op::Put { key: KEY.into(), value: serde_json::to_vec(record)?.into(), lease: 0 };
    let compare = vec![Compare { key: KEY.into(), target: CompareTarget::ModRevision(revision), op: CompareOp::Equal }];
    let txn = Txn { compare, success: [put].into_iter().chain(more).collect(), failure: Vec::new() };
    Ok(store.txn(txn).await.context("write the state of the rotation")?.succeeded)
}

pub(super) async fn acknowledge(store: &dyn Storage, server: &str, version: Version) -> Result<()> {
    if has_acknowledged(store, server, version).await? {
        return Ok(());
    }
    let put = Op::Put { key: format!("{SERVER_PREFIX}{server}").into(), value: version.to_string().into(), lease: 0 };
    store.txn(Txn { success: vec![put], ..Txn::default() }).await.context("acknowledge the rotation").map(drop)
}

pub(super) async fn has_acknowledged(store: &dyn Storage, server: &str, version: Version) -> Result<bool> {
    Ok(get(store, format!("{SERVER_PREFIX}{server}")).await?.is_some_and(|found| found.value == version.to_string()))
}

async fn get(store: &dyn Storage, key: String) -> Result<Option<skep_store::KeyValue>> {
    let found = store.range(Range { start: key.into(), ..Range::default() }).await;
    Ok(found.context("read the state of the rotation")?.kvs.pop())
}

/// Encrypts keys for the servers that have the key of `current`. The nonce comes first.
pub(super) fn seal(files: &Files, current: &Authority) -> Result<ByteString> {
    let (nonce, mut text) = (rand::random::<[u8; NONCE_LEN]>(), serde_json::to_vec(files)?);
    let sealed = key(current)?.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text);
    sealed.map_err(|_| anyhow!("encrypt the new keys"))?;
    Ok(ByteString([&nonce[..], &text].concat()))
}

/// `None` if the keys were sealed for another CA.
pub(super) fn unseal(sealed: &ByteString, current: &Authority) -> Option<Files> {
    let (nonce, text) = sealed.0.split_first_chunk::<NONCE_LEN>()?;
    let mut text = text.to_vec();
    let text = key(current).ok()?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut text).ok()?;
    serde_json::from_slice(text).ok()
}

fn key(current: &Authority) -> Result<LessSafeKey> {
    let secret = Salt::new(HKDF_SHA256, KEY.as_bytes()).extract(&current.key_der());
    let key = secret.expand(&[], &CHACHA20_POLY1305).map_err(|_| anyhow!("derive a key"))?;
    Ok(LessSafeKey::new(UnboundKey::from(key)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::pki::{Ca, Pki};

    #[test]
    fn only_the_current_ca_opens_the_new_keys() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [own, other] =
            dirs.each_ref().map(|dir| Pki::open(dir.path().into()).unwrap().authority(Ca::Cluster).unwrap());
        let files = Files::from([("ca.key".to_owned(), "secret".to_owned())]);
        let sealed = seal(&files, &own).unwrap();
        assert!(!String::from_utf8_lossy(&sealed.0).contains("secret"));
        assert_eq!((unseal(&sealed, &own), unseal(&sealed, &other)), (Some(files), None));
    }
}
