use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use skep_raft::{
    Handler, NodeId, OpenError, Options, Peers, Store, Timing, Tls, Transport, TransportError,
};
use tempfile::TempDir;

use crate::pki::Pki;
use crate::support::BOUND;

/// Several members in this process, connected over TLS.
pub(crate) struct Fleet {
    pub(crate) dir: TempDir,
    pub(crate) addresses: BTreeMap<NodeId, SocketAddr>,
    stores: BTreeMap<NodeId, Store>,
    lines: BTreeMap<NodeId, Arc<Line>>,
    pki: Pki,
    timing: Timing,
}

impl Fleet {
    /// Starts member 1, and adds others up to `size`.
    pub(crate) async fn new(size: NodeId) -> Fleet {
        let mut fleet = Fleet::empty();
        fleet.grow(size).await;
        fleet
    }

    /// Members with a 4-second election timeout, to tolerate a busy disk.
    pub(crate) async fn calm(size: NodeId) -> Fleet {
        let mut fleet = Fleet::empty();
        fleet.timing.election = Duration::from_secs(4)..Duration::from_secs(6);
        fleet.grow(size).await;
        fleet
    }

    /// A directory and certificates, but no member yet.
    pub(crate) fn empty() -> Fleet {
        let dir = TempDir::new().unwrap();
        let pki = Pki::new();
        pki.write(dir.path());
        let (addresses, stores, lines, timing) = Default::default();
        Fleet {
            dir,
            addresses,
            stores,
            lines,
            pki,
            timing,
        }
    }

    /// Starts the members of an empty fleet.
    pub(crate) async fn grow(&mut self, size: NodeId) {
        self.start(1).await;
        for id in 2..=size {
            self.add(id).await;
        }
    }

    /// Opens a member's store, which may have been open before.
    pub(crate) async fn start(&mut self, id: NodeId) {
        let line = self.lines.entry(id).or_default().clone();
        let (address, options) = options(
            self.dir.path(),
            &self.pki,
            id,
            self.addresses.get(&id).copied(),
            line,
        )
        .await;
        self.addresses.insert(id, address);
        self.stores.insert(
            id,
            open(Options {
                timing: self.timing.clone(),
                ..options
            })
            .await,
        );
    }

    /// Starts a member, and waits until it votes.
    pub(crate) async fn add(&mut self, id: NodeId) {
        self.start(id).await;
        let others = self.stores.values().next().unwrap();
        others
            .add_member(id, &self.addresses[&id].to_string())
            .await
            .unwrap();
        self.stores[&id].ready().await.unwrap();
        self.wait_for("the new member votes", async |fleet| {
            let members = fleet.stores[&id].members().await.unwrap();
            members
                .iter()
                .any(|member| member.id == id && member.is_voter)
        })
        .await;
    }

    pub(crate) fn store(&self, id: NodeId) -> &Store {
        &self.stores[&id]
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.stores.keys().copied().collect()
    }

    /// Drops a member's store without a shutdown.
    pub(crate) fn kill(&mut self, id: NodeId) {
        self.stores.remove(&id).unwrap();
    }

    pub(crate) async fn shutdown(&mut self) {
        while let Some((_, store)) = self.stores.pop_first() {
            store.shutdown().await.unwrap();
        }
    }

    /// A member's connection to its peers.
    pub(crate) fn line(&self, id: NodeId) -> &Line {
        &self.lines[&id]
    }

    /// The leader and its term, when all members agree.
    pub(crate) async fn leader(&self) -> (NodeId, u64) {
        let mut found = None;
        self.wait_for("all members follow one leader", async |fleet| {
            let states: Vec<_> = fleet
                .stores
                .values()
                .map(|store| store.inspect().unwrap())
                .collect();
            let leader = states
                .iter()
                .find(|state| state.is_leader)
                .map(|state| (state.vote.1, state.vote.0));
            found = leader.filter(|(id, term)| {
                states
                    .iter()
                    .all(|state| state.vote == (*term, *id) && state.is_elected)
            });
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    /// Waits until a condition holds.
    pub(crate) async fn wait_for(
        &self,
        what: &str,
        mut condition: impl AsyncFnMut(&Fleet) -> bool,
    ) {
        let waiting = async {
            while !condition(self).await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(BOUND, waiting)
            .await
            .unwrap_or_else(|_| panic!("timed out: {what}"));
    }
}

/// The address and the settings of a member whose directory is in `dir`.
pub(crate) async fn options(
    dir: &Path,
    pki: &Pki,
    id: NodeId,
    address: Option<SocketAddr>,
    line: Arc<Line>,
) -> (SocketAddr, Options) {
    let address = address.unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into());
    let listener = retry(|| TcpListener::bind(address).ok()).await;
    let address = listener.local_addr().unwrap();
    let tls = Tls::new(listener, pki.server(), pki.client()).unwrap();
    let transport = Arc::new(Cuttable { tls, line });
    let peers = Peers {
        advertise: address.to_string(),
        join: id != 1,
        transport,
    };
    (
        address,
        Options {
            peers: Some(peers),
            ..Options::new(dir.join(id.to_string()), id)
        },
    )
}

/// Opens a store, if necessary after the previous process or task has closed it.
pub(crate) async fn open(options: Options) -> Store {
    let opening = async {
        loop {
            match Store::open(options.clone()).await {
                Err(OpenError::Locked { .. }) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                opened => return opened.unwrap(),
            }
        }
    };
    tokio::time::timeout(BOUND, opening)
        .await
        .expect("the store's directory is free in time")
}

async fn retry<T>(attempt: impl Fn() -> Option<T>) -> T {
    let trying = async {
        loop {
            match attempt() {
                Some(done) => return done,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(BOUND, trying)
        .await
        .expect("succeeds in time")
}

/// Can partition a member from its peers, and counts some requests. Drops one snapshot chunk.
#[derive(Debug, Default)]
pub(crate) struct Line {
    is_cut: AtomicBool,
    pre_votes: AtomicU64,
    chunks: AtomicU64,
}

impl Line {
    pub(crate) fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }

    pub(crate) fn pre_votes(&self) -> u64 {
        self.pre_votes.load(Ordering::Relaxed)
    }

    /// Full snapshot chunks that this member has sent.
    pub(crate) fn chunks(&self) -> u64 {
        self.chunks.load(Ordering::Relaxed)
    }

    /// Counts a request, whose first byte is its kind. Returns whether to drop it.
    fn count(&self, request: &[u8]) -> bool {
        match request[0] {
            2 => {
                self.pre_votes.fetch_add(1, Ordering::Relaxed);
                false
            }
            3 if request.len() > 1 << 20 => self.chunks.fetch_add(1, Ordering::Relaxed) == 9,
            _ => false,
        }
    }

    fn check(&self) -> Result<(), TransportError> {
        if self.is_cut.load(Ordering::Relaxed) {
            Err(TransportError::Lost("cut".to_owned()))
        } else {
            Ok(())
        }
    }
}

#[derive(Debug)]
struct Cuttable {
    tls: Tls,
    line: Arc<Line>,
}

impl Transport for Cuttable {
    fn serve(&self, handler: Arc<dyn Handler>) -> BoxFuture<'static, ()> {
        self.tls.serve(Arc::new(CuttableHandler {
            handler,
            line: self.line.clone(),
        }))
    }

    fn call(
        &self,
        target: NodeId,
        address: &str,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let is_lost = self.line.count(&request);
        let line = self.line.clone();
        let answer = self.tls.call(target, address, request);
        async move {
            line.check()?;
            if is_lost {
                Err(TransportError::Lost("this time".to_owned()))
            } else {
                answer.await
            }
        }
        .boxed()
    }
}

struct CuttableHandler {
    handler: Arc<dyn Handler>,
    line: Arc<Line>,
}

impl Handler for CuttableHandler {
    fn handle(&self, request: Bytes) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let line = self.line.clone();
        let answer = self.handler.handle(request);
        async move {
            line.check()?;
            answer.await
        }
        .boxed()
    }
}
