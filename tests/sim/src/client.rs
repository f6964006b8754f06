//! Clients: they write, swap, delete and read a few keys, through any member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skep_store::{
    Compare, CompareOp, CompareTarget, KeyValue, Op, OpResult, Range, Storage, StoreError, Txn,
};

use crate::bug::Bug;
use crate::cluster::{Cluster, Life};
use crate::history::{History, Value};
use crate::linearizable::Effect;
use crate::network::VALUE_MARK;

pub(crate) const KEYS: [&str; 3] = ["a", "b", "c"];
/// After this time, a client asks another member.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Sends one request after another.
pub(crate) async fn run(cluster: Arc<Cluster>, history: Arc<History>, client: u64) {
    let mut last_seen = None;
    for number in 0..u64::MAX {
        tokio::time::sleep(cluster.random().millis(1..400)).await;
        let (Some(key), Some(life)) = (
            cluster.random().pick(&KEYS),
            cluster.random().pick(&cluster.running()),
        ) else {
            continue;
        };
        let new = Some(format!("{VALUE_MARK}{client}-{number}"));
        let request = match cluster.random().between(0..10) {
            0..3 => Request::Write(new),
            3 => Request::Write(None),
            4..7 => Request::Swap {
                expected: last_seen.clone(),
                new,
            },
            _ => Request::Read,
        };
        if let Some(value) = request.send(&cluster, &history, &life, key).await {
            last_seen = value;
        }
    }
}

/// Reads all keys through a member. Returns whether it answered.
pub(crate) async fn read_all(cluster: &Cluster, history: &History, life: &Life) -> bool {
    for key in KEYS {
        if Request::Read
            .send(cluster, history, life, key)
            .await
            .is_none()
        {
            return false;
        }
    }
    true
}

/// Writes a value through a member. Returns whether it answered.
pub(crate) async fn write(
    cluster: &Cluster,
    history: &History,
    life: &Life,
    value: String,
) -> bool {
    Request::Write(Some(value))
        .send(cluster, history, life, KEYS[0])
        .await
        .is_some()
}

#[derive(Clone, Debug)]
enum Request {
    /// Puts a value, or deletes the key.
    Write(Value),
    Swap {
        expected: Value,
        new: Value,
    },
    Read,
}

impl Request {
    /// Sends the request and records what happened. Returns the value after it, if there is an
    /// answer.
    async fn send(
        self,
        cluster: &Cluster,
        history: &History,
        life: &Life,
        key: &'static str,
    ) -> Option<Value> {
        let call = history.called(
            key,
            match self.clone() {
                Request::Write(new) => Some(Effect::Write(new)),
                Request::Swap { expected, new } => Some(Effect::Swap { expected, new }),
                Request::Read => None,
            },
        );
        let answer = tokio::select! {
            biased;
            () = life.end.cancelled() => None,
            answer = tokio::time::timeout(TIMEOUT, self.execute(cluster, life, key)) => answer.ok(),
        };
        cluster.note(format_args!(
            "client at member {}: {key}: {self:?}: {answer:?}",
            life.id
        ));
        let (before, after) = answer?.ok()?;
        history.answered(
            &call,
            Effect::Known {
                before,
                after: after.clone(),
            },
        );
        Some(after)
    }

    /// The values before and after the request.
    async fn execute(
        &self,
        cluster: &Cluster,
        life: &Life,
        key: &'static str,
    ) -> Result<(Value, Value), StoreError> {
        let key = Bytes::from_static(key.as_bytes());
        let range = Range {
            start: key.clone(),
            ..Range::default()
        };
        let txn = match self {
            Request::Read if cluster.bug == Some(Bug::StaleRead) => {
                let value = first(&life.store.stored_range(&range)?.kvs);
                return Ok((value.clone(), value));
            }
            Request::Read => {
                let value = first(&life.store.range(range).await?.kvs);
                return Ok((value.clone(), value));
            }
            Request::Write(new) => Txn {
                success: vec![write_op(key, new)],
                ..Txn::default()
            },
            Request::Swap { expected, new } => {
                let target = match expected {
                    Some(value) => CompareTarget::Value(value.clone().into()),
                    None => CompareTarget::Version(0),
                };
                let compare = vec![Compare {
                    key: key.clone(),
                    target,
                    op: CompareOp::Equal,
                }];
                Txn {
                    compare,
                    success: vec![write_op(key, new)],
                    failure: vec![Op::Range(range)],
                }
            }
        };
        let result = life.store.txn(txn).await?;
        let before = match result.results.first() {
            Some(OpResult::Put { prev }) => prev.as_ref().map(text),
            Some(OpResult::Delete { prev }) => first(prev),
            Some(OpResult::Range(found)) => first(&found.kvs),
            Some(OpResult::Txn(_)) | None => None,
        };
        let after = match self {
            Request::Write(new) | Request::Swap { new, .. } if result.succeeded => new.clone(),
            _ => before.clone(),
        };
        Ok((before, after))
    }
}

fn write_op(key: Bytes, value: &Value) -> Op {
    match value {
        Some(value) => Op::Put {
            key,
            value: value.clone().into(),
            lease: 0,
        },
        None => Op::Delete {
            start: key,
            end: None,
        },
    }
}

fn first(kvs: &[KeyValue]) -> Value {
    kvs.first().map(text)
}

fn text(kv: &KeyValue) -> String {
    String::from_utf8_lossy(&kv.value).into_owned()
}
