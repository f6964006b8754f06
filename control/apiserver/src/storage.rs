//! Stored objects: the store, the watch cache that follows it, and the transaction that changes an
//! object.

mod conversion;
pub(crate) mod pools;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use k8s_openapi::api::networking::v1::{IPAddress, IPAddressSpec, ParentReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::de::DeserializeOwned;
use skep_encryption::Store;
use skep_registry::{Claim, Object, TypedObject};
use skep_store::{
    Compare, CompareOp, CompareTarget, Op, OpResult, Range, Revision, StoreError, Txn, TxnResult,
    Urgency,
};
use tracing::{Instrument as _, trace_span};

pub(crate) use self::conversion::Converter;
use self::pools::{AllocationPools, Ranges};
use crate::cache::{Cache, MAIN, Shard, address, claim_key};
use crate::metrics;
use crate::object::{self, Cached, EncodedObject, Served};
use crate::response::status::ApiError;

/// The store and its watch cache.
pub(crate) struct Storage {
    /// The main store.
    pub store: Store,
    /// The stores of the other shards, in their order.
    pub overrides: Vec<Store>,
    pub cache: Arc<Cache>,
    pub ranges: Ranges,
    pub converter: Converter,
    /// See [`crate::Options::store_quota_bytes`].
    pub quota_bytes: Option<u64>,
}

/// The resource, namespace and name of an object.
#[derive(Clone)]
pub(crate) struct Target {
    pub served: Served,
    pub namespace: Option<String>,
    pub name: String,
}

impl Target {
    /// From a key relative to the resource's prefix.
    pub(crate) fn of(served: &Served, key: &str) -> Self {
        let (namespace, name) = match key.split_once('/') {
            Some((namespace, name)) => (Some(namespace.to_owned()), name),
            None => (None, key),
        };
        Self {
            served: served.clone(),
            namespace,
            name: name.to_owned(),
        }
    }

    /// The key relative to the resource's prefix.
    pub(crate) fn key(&self) -> String {
        object::relative_key(self.namespace.as_deref(), &self.name).into_owned()
    }

    pub(crate) fn store_key(&self) -> Bytes {
        [object::prefix(&self.served), self.key()].concat().into()
    }

    /// Encodes an object for this target. `new` says whether the write creates it.
    pub(crate) fn encode(&self, new: bool, object: &dyn Object) -> Arc<EncodedObject> {
        Arc::new(EncodedObject::new(&self.served, self.key(), new, object))
    }

    pub(crate) fn not_found(&self) -> ApiError {
        ApiError::object_not_found(&self.served, &self.name)
    }

    pub(crate) fn modified(&self) -> ApiError {
        ApiError::modified(&self.served, &self.name)
    }
}

/// Stores an object, or deletes it.
pub(crate) struct Commit<'a> {
    pub target: &'a Target,
    /// The revision that the object must have; 0 means that it does not exist.
    pub expected: Revision,
    /// The object, and the bytes for the store, which may be in another version. `None` deletes the
    /// object.
    pub object: Option<(&'a Arc<EncodedObject>, Bytes)>,
    pub claims: ClaimChange,
    /// Other puts in the same transaction.
    pub also: &'a [ConditionalPut],
    /// The key of the object's namespace, and the revision that it must still have.
    pub namespace: Option<(Bytes, Revision)>,
    pub urgency: Urgency,
}

/// A put that accompanies an object's write. Both fail unless the condition holds.
pub(crate) struct ConditionalPut {
    pub key: Bytes,
    pub expected: CompareTarget,
    pub value: Bytes,
}

impl ConditionalPut {
    fn parts(&self) -> (Compare, Op) {
        let compare = Compare {
            key: self.key.clone(),
            target: self.expected.clone(),
            op: CompareOp::Equal,
        };
        (
            compare,
            Op::Put {
                key: self.key.clone(),
                value: self.value.clone(),
                lease: 0,
            },
        )
    }
}

/// The result of a [`Commit`].
pub(crate) enum Outcome {
    Committed(Revision),
    /// The object does not have the expected revision.
    Conflict,
    /// Another object holds these claims.
    ClaimConflict(Vec<Claim>),
    /// The namespace has changed, or the condition of a [`ConditionalPut`] does not hold.
    ConditionFailed,
}

/// Claims that a write adds and releases.
#[derive(Default)]
pub(crate) struct ClaimChange {
    add: Vec<Claim>,
    remove: Vec<Claim>,
}

impl ClaimChange {
    pub(crate) fn between(old: &[Claim], new: &[Claim]) -> Self {
        let without = |of: &[Claim], others: &[Claim]| {
            let mut rest: Vec<Claim> = of
                .iter()
                .filter(|claim| !others.contains(claim))
                .cloned()
                .collect();
            rest.sort();
            rest.dedup();
            rest
        };
        Self {
            add: without(new, old),
            remove: without(old, new),
        }
    }
}

impl Storage {
    /// The store that holds a resource.
    pub(crate) fn store_of(&self, served: &Served) -> &Store {
        self.shard(self.cache.shard(served))
    }

    /// Waits until the cache includes all writes up to now on which a decision may depend.
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        for shard in self.cache.layout.shared() {
            self.catch_up_shard(shard).await?;
        }
        Ok(())
    }

    /// As [`Storage::catch_up`], and for the objects of a resource.
    pub(crate) async fn catch_up_with(&self, served: &Served) -> Result<(), ApiError> {
        self.catch_up().await?;
        let own = self.cache.shard(served);
        if self.cache.layout.shared().any(|shard| shard == own) {
            Ok(())
        } else {
            self.catch_up_shard(own).await
        }
    }

    pub(crate) async fn catch_up_shard(&self, shard: Shard) -> Result<(), ApiError> {
        let revision = self
            .shard(shard)
            .read_index()
            .await
            .map_err(|e| store_error(&e))?;
        self.cache
            .wait_for(shard, revision)
            .await
            .map_err(|_| ApiError::timeout("the watch cache is behind the store"))
    }

    fn shard(&self, shard: Shard) -> &Store {
        shard
            .checked_sub(1)
            .map_or(&self.store, |index| &self.overrides[index])
    }

    /// The current object.
    pub(crate) async fn current(&self, target: &Target) -> Result<Arc<Cached>, ApiError> {
        self.catch_up_with(&target.served).await?;
        self.cached(target).await
    }

    /// The object in the cache.
    pub(crate) async fn cached(&self, target: &Target) -> Result<Arc<Cached>, ApiError> {
        let object = self
            .cache
            .get(&target.served, &target.key())
            .ok_or_else(|| self.missing(target))?;
        self.converter.convert_one(&target.served, object).await
    }

    /// The object as readers get it after a write at a revision.
    pub(crate) async fn written(
        &self,
        target: &Target,
        object: &EncodedObject,
        revision: Revision,
    ) -> Arc<Cached> {
        // The round trip through the store can change an object that a webhook converts.
        if target.served.strategy.has_converter()
            && self.cache.wait_for(MAIN, revision).await.is_ok()
            && let Ok(read) = self.cached(target).await
            && read.revision == revision
        {
            return read;
        }
        object.at(revision)
    }

    /// The error for a missing object. While the resource's definition is changing, the error asks
    /// the client to retry.
    pub(crate) fn missing(&self, target: &Target) -> ApiError {
        match self.cache.check_readable(&target.served, &target.key()) {
            Err(error) => error,
            Ok(()) if self.cache.serves(&target.served) => target.not_found(),
            Ok(()) => definition_changed(&target.served),
        }
    }

    /// All objects below a prefix, decoded. For kinds with few objects that many requests read.
    pub(crate) fn objects<T>(&self, served: Option<&Served>, prefix: &str) -> Vec<T>
    where
        T: Clone + DeserializeOwned + Send + Sync + 'static,
    {
        let cached = served
            .map(|served| self.cache.list(served, prefix).items)
            .unwrap_or_default();
        cached
            .iter()
            .filter_map(|object| object.typed::<T>().cloned())
            .collect()
    }

    /// The pools as a write of the object `owner` sees them.
    pub(crate) fn pools<'a>(
        &'a self,
        owner: &'a [u8],
        refused: &'a [Claim],
    ) -> AllocationPools<'a> {
        AllocationPools {
            cache: &self.cache,
            ranges: &self.ranges,
            owner,
            refused,
        }
    }

    /// Changes an object, its claims, and what else the commit lists, in one transaction.
    pub(crate) async fn commit(&self, commit: Commit<'_>) -> Result<Outcome, ApiError> {
        let Commit {
            target,
            expected,
            object,
            claims,
            mut also,
            mut namespace,
            urgency,
        } = commit;
        if self.cache.shard(&target.served) != MAIN {
            // As upstream, the cache decides about the namespace, and quotas are charged first.
            namespace = None;
            if !self.put_all(std::mem::take(&mut also)).await? {
                return Ok(Outcome::ConditionFailed);
            }
        }
        let key = target.store_key();
        let compare = |key: Bytes, target| Compare {
            key,
            target,
            op: CompareOp::Equal,
        };
        let look = |start: Bytes| {
            Op::Range(Range {
                start,
                keys_only: true,
                ..Range::default()
            })
        };
        let mut txn = Txn::default();
        txn.compare
            .push(compare(key.clone(), CompareTarget::ModRevision(expected)));
        txn.failure.push(look(key.clone()));
        let mut pending = None;
        let operation = if object.is_some() { "update" } else { "delete" };
        txn.success.push(match object {
            Some((object, value)) => {
                // The reflector can reuse the object only if the resource is served in one version.
                if target.served.strategy.stored_api_version().is_none() {
                    pending = Some(self.cache.pending.insert(
                        key.clone(),
                        target.served.index(),
                        object,
                    ));
                }
                Op::Put {
                    key: key.clone(),
                    value,
                    lease: 0,
                }
            }
            None => Op::Delete {
                start: key.clone(),
                end: None,
            },
        });
        for claim in &claims.add {
            let address = address::of_claim(claim).map(|address| encode_address(address, target));
            let claim = claim_key(claim);
            let value = address.unwrap_or_else(|| key.clone());
            txn.compare
                .push(compare(claim.clone(), CompareTarget::ModRevision(0)));
            txn.failure.push(look(claim.clone()));
            txn.success.push(Op::Put {
                key: claim,
                value,
                lease: 0,
            });
        }
        for (condition, put) in also.iter().map(ConditionalPut::parts) {
            txn.compare.push(condition);
            txn.success.push(put);
        }
        let has_conditions = !also.is_empty() || namespace.is_some();
        txn.compare.extend(
            namespace.map(|(key, revision)| compare(key, CompareTarget::ModRevision(revision))),
        );
        for claim in &claims.remove {
            txn.success.push(Op::Delete {
                start: claim_key(claim),
                end: None,
            });
        }
        let began = Instant::now();
        let operation = if expected == 0 { "create" } else { operation };
        let span = trace_span!(
            "store",
            otel.kind = "client",
            otel.name = "store Txn",
            operation
        );
        let done = run_urgently(self.store_of(&target.served), txn, urgency)
            .instrument(span)
            .await
            .map_err(|e| store_error(&e))?;
        metrics::observe_store_write(operation, &target.served, began.elapsed());
        if done.succeeded {
            if let Some(write) = pending {
                write.commit();
            }
            return Ok(Outcome::Committed(done.revision));
        }
        let found = |result: &OpResult| match result {
            OpResult::Range(range) => range.kvs.first().map_or(0, |kv| kv.mod_revision),
            _ => 0,
        };
        if done.results.first().map_or(0, found) != expected {
            return Ok(Outcome::Conflict);
        }
        let results = done.results.iter().skip(1);
        let taken = claims
            .add
            .iter()
            .zip(results)
            .filter(|(_, result)| found(result) != 0);
        let taken: Vec<Claim> = taken.map(|(claim, _)| claim.clone()).collect();
        if taken.is_empty() && has_conditions {
            return Ok(Outcome::ConditionFailed);
        }
        Ok(Outcome::ClaimConflict(taken))
    }

    /// Stores puts in the main store, and waits until the cache has them. Returns whether their
    /// conditions held.
    async fn put_all(&self, puts: &[ConditionalPut]) -> Result<bool, ApiError> {
        if puts.is_empty() {
            return Ok(true);
        }
        let (compare, success) = puts.iter().map(ConditionalPut::parts).unzip();
        let done = self
            .store
            .txn(Txn {
                compare,
                success,
                ..Txn::default()
            })
            .await
            .map_err(|e| store_error(&e))?;
        self.catch_up_shard(MAIN).await.map(|()| done.succeeded)
    }
}

/// Runs a transaction. Only one that was refused for lack of space is marked with its urgency, so
/// that the others stay small.
async fn run_urgently(store: &Store, txn: Txn, urgency: Urgency) -> Result<TxnResult, StoreError> {
    if urgency == Urgency::Ordinary {
        return store.txn(txn).await;
    }
    match store.txn(txn.clone()).await {
        Err(StoreError::DiskFull { .. } | StoreError::QuotaExceeded { .. }) => {
            store.txn(txn.with_urgency(urgency)).await
        }
        done => done,
    }
}

/// The encoded IPAddress of a Service's address.
fn encode_address(address: &str, service: &Target) -> Bytes {
    let family = if address.contains(':') {
        "IPv6"
    } else {
        "IPv4"
    };
    let labels = [("ip-family", family), ("managed-by", "ipallocator.k8s.io")];
    let labels =
        labels.map(|(name, value)| (format!("ipaddress.kubernetes.io/{name}"), value.to_owned()));
    let object = IPAddress {
        metadata: ObjectMeta {
            name: Some(address.to_owned()),
            uid: Some(uuid::Uuid::new_v4().to_string()),
            creation_timestamp: Some(Time(jiff::Timestamp::now())),
            labels: Some(labels.into()),
            ..ObjectMeta::default()
        },
        spec: IPAddressSpec {
            parent_ref: ParentReference {
                group: None,
                resource: service.served.plural.to_string(),
                namespace: service.namespace.clone(),
                name: service.name.clone(),
            },
        },
    };
    object::encode(&TypedObject(object))
}

/// The error for a request that started before its resource's definition changed.
pub(crate) fn definition_changed(served: &Served) -> ApiError {
    ApiError::unavailable(format!(
        "the definition of {} has changed, please try again",
        served.plural
    ))
}

pub(crate) fn store_error(error: &StoreError) -> ApiError {
    tracing::warn!(%error, "store request failed");
    ApiError::unavailable(format!("the store is unavailable: {error}"))
}
