//! The state of a rotation in the store. It is outside `/registry`, so no role grants access to it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use skep_store::{Compare, CompareOp, CompareTarget, Op, Range, Revision, Storage, Txn};

use super::exchange::Transfer;
use crate::pki::Version;

const KEY: &str = "/skep/rotation";
/// Followed by the ID of a server. The value is the version that the server has applied.
const SERVER_PREFIX: &str = "/skep/rotation/servers/";

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(super) version: Version,
    /// The server that creates the new keys.
    pub(super) initiator: String,
    /// Requests for the new keys in the first phase, by server.
    pub(super) transfers: BTreeMap<String, Transfer>,
    /// Whether a client has seen the last phase complete.
    pub(super) is_finished: bool,
    /// The fingerprints of nodes that have no certificate of the new CA yet, by name.
    pub(super) late_nodes: BTreeMap<String, Vec<String>>,
}

impl Record {
    pub(super) fn new(version: Version, initiator: &str) -> Self {
        let (transfers, late_nodes) = Default::default();
        Self {
            version,
            initiator: initiator.to_owned(),
            transfers,
            is_finished: false,
            late_nodes,
        }
    }
}

/// The record, and the revision at which it was written: 0 if there is none.
pub(super) async fn read(store: &dyn Storage) -> Result<(Option<Record>, Revision)> {
    let Some(found) = get(store, KEY.to_owned()).await? else {
        return Ok((None, 0));
    };
    Ok((
        Some(serde_json::from_slice(&found.value).context("parse the state of the rotation")?),
        found.mod_revision,
    ))
}

/// Writes the record and applies `more`, unless it has changed since `revision`.
pub(super) async fn replace(
    store: &dyn Storage,
    revision: Revision,
    record: &Record,
    more: Vec<Op>,
) -> Result<bool> {
    let put = Op::Put {
        key: KEY.into(),
        value: serde_json::to_vec(record)?.into(),
        lease: 0,
    };
    let compare = vec![Compare {
        key: KEY.into(),
        target: CompareTarget::ModRevision(revision),
        op: CompareOp::Equal,
    }];
    let txn = Txn {
        compare,
        success: [put].into_iter().chain(more).collect(),
        failure: Vec::new(),
    };
    Ok(store
        .txn(txn)
        .await
        .context("write the state of the rotation")?
        .succeeded)
}

pub(super) async fn acknowledge(store: &dyn Storage, server: &str, version: Version) -> Result<()> {
    if has_acknowledged(store, server, version).await? {
        return Ok(());
    }
    let put = Op::Put {
        key: format!("{SERVER_PREFIX}{server}").into(),
        value: version.to_string().into(),
        lease: 0,
    };
    store
        .txn(Txn {
            success: vec![put],
            ..Txn::default()
        })
        .await
        .context("acknowledge the rotation")
        .map(drop)
}

pub(super) async fn has_acknowledged(
    store: &dyn Storage,
    server: &str,
    version: Version,
) -> Result<bool> {
    Ok(get(store, format!("{SERVER_PREFIX}{server}"))
        .await?
        .is_some_and(|found| found.value == version.to_string()))
}

async fn get(store: &dyn Storage, key: String) -> Result<Option<skep_store::KeyValue>> {
    let found = store
        .range(Range {
            start: key.into(),
            ..Range::default()
        })
        .await;
    Ok(found.context("read the state of the rotation")?.kvs.pop())
}
