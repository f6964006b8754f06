//! ResourceQuota: the same transaction stores an object and charges the quotas for it, so that two
//! writes cannot both use the last unit.
//!
//! Concurrent writes build on each other: each expects the quotas as the write before it will leave
//! them. Many writes thus share one sync of the store. When a write fails, the transactions of
//! those after it fail too, and these writes are retried one at a time.

mod ledger;

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;
use parking_lot::Mutex;
use skep_admission::quota::{self, GroupResource, Write};
use skep_registry::{Object, typed_mut, typed_ref};
use skep_store::{CompareTarget, Revision};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

use self::ledger::{Ledger, PendingCharge};
use super::{Admission, Attributes, Operation};
use crate::cache::Shard;
use crate::object;
use crate::response::status::ApiError;
use crate::storage::{ConditionalPut, Storage, Target};

/// The quota charges of a write. Dropping it without a commit rolls them back.
#[derive(Default)]
pub(crate) struct Charges {
    /// The quotas with the charges.
    puts: Vec<ConditionalPut>,
    pending: Vec<PendingCharge>,
}

impl Charges {
    /// The puts that the write's transaction must include besides the object.
    pub(crate) fn puts(&self) -> &[ConditionalPut] {
        &self.puts
    }

    /// Keeps the charges, whose object was stored at a shard's revision. The next write must see
    /// them in the ledger or in the cache.
    pub(crate) async fn commit(self, storage: &Storage, shard: Shard, revision: Revision) {
        if !self.puts.is_empty() && storage.cache.wait_for(shard, revision).await.is_ok() {
            self.pending.into_iter().for_each(PendingCharge::commit);
        }
    }
}

/// One lock for each namespace in which writes are being charged. They do not exclude writes by
/// other servers.
#[derive(Default)]
pub(crate) struct QuotaLocks(Mutex<HashMap<String, Weak<RwLock<Ledger>>>>);

impl QuotaLocks {
    fn of(&self, namespace: &str) -> Arc<RwLock<Ledger>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(namespace).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::new(RwLock::new(Ledger::default()));
        locks.insert(namespace.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

/// Held from reading a namespace's quotas until the charges are stored.
pub(crate) struct QuotaLock<'a> {
    admission: &'a Admission,
    guard: LedgerGuard,
}

enum LedgerGuard {
    /// No quota applies to the write.
    Unneeded,
    /// Other writes may be charged at the same time.
    Shared(OwnedRwLockReadGuard<Ledger>, Arc<RwLock<Ledger>>),
    /// No other write of this server is charged.
    Exclusive(OwnedRwLockWriteGuard<Ledger>),
}

impl QuotaLock<'_> {
    /// Waits until this server charges no other write in the namespace, and until the cache has the
    /// results of earlier ones.
    pub(crate) async fn lock_exclusively(&mut self) -> Result<(), ApiError> {
        if let LedgerGuard::Shared(_, lock) = &self.guard {
            let lock = Arc::clone(lock);
            // Releases the shared lock first: two writes that both wait for exclusive access would
            // otherwise block each other.
            self.guard = LedgerGuard::Unneeded;
            self.guard = LedgerGuard::Exclusive(lock.write_owned().await);
        }
        self.admission.storage.catch_up().await
    }

    /// Charges a write, after all plugins.
    pub(crate) async fn charge(
        &mut self,
        attributes: &Attributes<'_>,
        object: &dyn Object,
    ) -> Result<Charges, ApiError> {
        match self.try_charge(attributes, object) {
            // Another write may still fail and release its charges.
            Err(_) if self.ledger().is_some_and(|ledger| !ledger.is_empty()) => {
                self.lock_exclusively().await?;
                self.try_charge(attributes, object)
            }
            charged => charged,
        }
    }

    fn ledger(&self) -> Option<&Ledger> {
        match &self.guard {
            LedgerGuard::Unneeded => None,
            LedgerGuard::Shared(ledger, _) => Some(ledger),
            LedgerGuard::Exclusive(ledger) => Some(ledger),
        }
    }

    fn try_charge(
        &self,
        attributes: &Attributes<'_>,
        object: &dyn Object,
    ) -> Result<Charges, ApiError> {
        let Admission {
            storage,
            resource_quotas,
            ..
        } = self.admission;
        let Some(((namespace, resource), served)) =
            charged_resource(attributes).zip(resource_quotas.as_ref())
        else {
            return Ok(Charges::default());
        };
        let write = Write {
            resource,
            new: object,
            old: attributes.old,
            now: Timestamp::now(),
        };
        let mut charges = Charges::default();
        // The ledger does not record writes that will store nothing: dry runs, and creations of
        // existing objects.
        let exists = || {
            storage
                .cache
                .get(&attributes.target.served, &attributes.target.key())
                .is_some()
        };
        let uncharged =
            attributes.request.dry_run || (attributes.operation == Operation::Create && exists());
        // The ledger stays locked between reading the quotas and recording the charges.
        let mut ledger = self.ledger().filter(|_| !uncharged).map(Ledger::lock);
        for cached in storage.cache.list(served, &format!("{namespace}/")).items {
            let key = Target::of(served, &cached.key).store_key();
            let pending = ledger.as_ref().and_then(|ledger| ledger.find(&key));
            let (expected, mut quota) = match pending {
                Some((value, quota)) => (CompareTarget::Value(value), quota),
                None => match cached.decode(served) {
                    Some(quota) => (CompareTarget::ModRevision(cached.revision), quota),
                    None => continue,
                },
            };
            let Some(typed) = typed_ref::<ResourceQuota>(&*quota) else {
                continue;
            };
            let charged = quota::charge(typed, &write)
                .map_err(|why| attributes.forbidden(&why.to_string()))?;
            let Some(used) = charged else { continue };
            if let Some(quota) = typed_mut::<ResourceQuota>(&mut *quota) {
                quota.status.get_or_insert_default().used = Some(used.to_api());
            }
            let value = object::encode(&*quota);
            charges.puts.push(ConditionalPut {
                key: key.clone(),
                expected,
                value: value.clone(),
            });
            charges.pending.extend(
                ledger
                    .as_mut()
                    .map(|ledger| ledger.record(key, value, quota)),
            );
        }
        Ok(charges)
    }
}

impl Admission {
    /// Locks the quotas that a write may be charged to.
    pub(crate) async fn lock_quotas(&self, attributes: &Attributes<'_>) -> QuotaLock<'_> {
        QuotaLock {
            admission: self,
            guard: self.lock_ledger(attributes).await,
        }
    }

    async fn lock_ledger(&self, attributes: &Attributes<'_>) -> LedgerGuard {
        let Some(((namespace, _), served)) =
            charged_resource(attributes).zip(self.resource_quotas.as_ref())
        else {
            return LedgerGuard::Unneeded;
        };
        if self
            .storage
            .cache
            .list(served, &format!("{namespace}/"))
            .items
            .is_empty()
        {
            return LedgerGuard::Unneeded;
        }
        let lock = self.quota_locks.of(namespace);
        LedgerGuard::Shared(Arc::clone(&lock).read_owned().await, lock)
    }
}

/// The namespace and the resource that quotas count for a write.
fn charged_resource<'a>(attributes: &Attributes<'a>) -> Option<(&'a str, GroupResource<'a>)> {
    let served = &attributes.target.served;
    let resource = GroupResource {
        group: &served.group,
        plural: &served.plural,
    };
    let creates = attributes.operation == Operation::Create;
    let namespace = attributes.target.namespace.as_deref()?;
    resource
        .is_charged(attributes.request.subresource, creates)
        .then_some((namespace, resource))
}
