//! The store alone, in this process: the minimum cost of a write for a caller and for a client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use skep_raft::{Options, Store};
use skep_store::{Compare, CompareOp, CompareTarget, Op, Storage, Txn};

use crate::server::{Server, cpu_of};
use crate::{baseline, load};

/// The cost of puts.
pub(crate) struct Puts {
    /// Puts per second.
    pub rate: f64,
    /// CPU time for each put.
    pub cpu: Duration,
}

/// Puts values of a given size from concurrent callers. Each key must be new.
pub(crate) async fn puts(callers: usize, count: u32, value_len: usize) -> Result<Puts> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(Options::new(dir.path(), 1)).await?;
    let next = Arc::new(AtomicUsize::new(0));
    let value = Bytes::from(vec![b'x'; value_len]);
    let (began, cpu) = (Instant::now(), cpu_of("self")?);
    let tasks = (0..callers).map(|_| {
        let (store, next, value) = (store.clone(), Arc::clone(&next), value.clone());
        tokio::spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count as usize {
                    return anyhow::Ok(());
                }
                put(&store, number, value.clone()).await?;
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await??;
    }
    let puts = Puts { rate: f64::from(count) / began.elapsed().as_secs_f64(), cpu: (cpu_of("self")? - cpu) / count };
    store.shutdown().await?;
    Ok(puts)
}

/// The rate of the same puts from clients over TLS, which get the value back. They send `request`,
/// whose content is ignored.
pub(crate) async fn rate_of_clients(
    server: &Server,
    (clients, count): (usize, usize),
    value_len: usize,
    request: impl Fn(usize) -> (Method, String, Bytes) + Send + Sync + 'static,
) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(Options::new(dir.path(), 1)).await?;
    let (next, value, puts) = (Arc::new(AtomicUsize::new(0)), Bytes::from(vec![b'x'; value_len]), store.clone());
    let endpoint = baseline::serve(move |request| {
        let (store, value, number) = (puts.clone(), value.clone(), next.fetch_add(1, Ordering::Relaxed));
        async move {
            let read = request.into_body().collect().await.is_ok();
            let done = read && put(&store, number, value.clone()).await.is_ok();
            let mut answer = baseline::answer(&value);
            *answer.status_mut() = if done { StatusCode::CREATED } else { StatusCode::INTERNAL_SERVER_ERROR };
            answer
        }
    })
    .await?;
    let connections = endpoint.connect_all(clients).await?;
    let rate = load::run(server, &connections, (0, count), request).await?.rate();
    store.shutdown().await?;
    Ok(rate)
}

async fn put(store: &Store, number: usize, value: Bytes) -> Result<()> {
    let key = Bytes::from(format!("/registry/core/configmaps/default/bench-{number}"));
    let mut txn = Txn::default();
    let target = CompareTarget::ModRevision(0);
    txn.compare.push(Compare { key: key.clone(), target, op: CompareOp::Equal });
    txn.success.push(Op::Put { key, value, lease: 0 });
    ensure!(store.txn(txn).await?.succeeded, "the key exists already");
    Ok(())
}
