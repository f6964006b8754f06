//! Leases: a client attaches a key to a lease, renews it for a while, and relies on the key as long
//! as it may.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skep_store::{LeaseOp, Op, Range, Replica, Storage, StoreError, Txn};
use tokio::time::{Instant, timeout};

use crate::bug::Bug;
use crate::cluster::{Cluster, Life};
use crate::invariant::{Invariants, Violation};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Uses one lease after another.
pub(crate) async fn run(cluster: Arc<Cluster>, invariants: Arc<Invariants>) {
    for id in 1..i64::MAX {
        tokio::time::sleep(cluster.random().millis(1..500)).await;
        if let Err(detail) = use_lease(&cluster, id).await {
            invariants.report(Violation::of("no lease ends early")(format!(
                "lease {id}: {detail}"
            )));
        }
    }
}

/// Grants a lease, and reads its key until the lease is over or no member answers. The error says
/// how the lease ended early.
async fn use_lease(cluster: &Cluster, id: i64) -> Result<(), String> {
    // A late write of an earlier lease must not touch it.
    let key = Bytes::from(format!("lease/{id}"));
    let random = cluster.random();
    let ttl_s = random.between(2..6);
    let renewal = || random.between(1..u64::MAX);
    let granted = renewal();
    // The time starts after the call, and the answer may be late.
    let mut until = Instant::now() + Duration::from_secs(ttl_s);
    let Some(life) = random.pick(&cluster.running()) else {
        return Ok(());
    };
    let grant = LeaseOp::Grant {
        id,
        ttl_s,
        renewal: granted,
    };
    let put = Op::Put {
        key: key.clone(),
        value: Bytes::new(),
        lease: id,
    };
    let put = Txn {
        success: vec![put],
        ..Txn::default()
    };
    if ask(&life, life.store.change_lease(grant)).await.is_none()
        || ask(&life, life.store.txn(put)).await.is_none()
    {
        return Ok(());
    }
    if cluster.bug == Some(Bug::FastClock) {
        ask(
            &life,
            life.store.change_lease(LeaseOp::Expire {
                id,
                renewal: granted,
            }),
        )
        .await;
    }
    while Instant::now() < until {
        tokio::time::sleep(random.millis(1..1000)).await;
        let Some(life) = random.pick(&cluster.running()) else {
            continue;
        };
        let range = Range {
            start: key.clone(),
            ..Range::default()
        };
        if let Some(found) = ask(&life, life.store.range(range)).await
            && found.count == 0
            && let Some(early) = until
                .checked_duration_since(Instant::now())
                .filter(|early| !early.is_zero())
        {
            return Err(format!("its key is gone {} ms early", early.as_millis()));
        }
        if random.chance(30) {
            let called = Instant::now();
            let renew = LeaseOp::Renew {
                id,
                renewal: renewal(),
            };
            if let Some(Some(_)) = ask(&life, life.store.change_lease(renew)).await {
                until = called + Duration::from_secs(ttl_s);
            }
        }
    }
    Ok(())
}

/// Waits for a member's answer. `None` if it comes too late, or is an error.
async fn ask<T>(life: &Life, answer: impl Future<Output = Result<T, StoreError>>) -> Option<T> {
    tokio::select! {
        biased;
        () = life.end.cancelled() => None,
        answer = timeout(TIMEOUT, answer) => answer.ok()?.ok(),
    }
}
