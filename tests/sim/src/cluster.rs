//! The members: each is a store with a directory, which may run or not.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use skep_raft::{NodeId, Options, Peers, Store, Timing};
use skep_store::WatchLogLimits;
use tokio_util::sync::CancellationToken;

use crate::bug::Bug;
use crate::disk;
use crate::network::{Link, Network};
use crate::random::Random;

pub(crate) struct Cluster {
    pub(crate) network: Arc<Network>,
    pub(crate) bug: Option<Bug>,
    dir: PathBuf,
    members: Mutex<BTreeMap<NodeId, Member>>,
}

struct Member {
    dir: PathBuf,
    timing: Timing,
    /// Number of starts.
    starts: u32,
    running: Option<Life>,
}

/// A running member, from its start to its end.
#[derive(Clone)]
pub(crate) struct Life {
    pub(crate) id: NodeId,
    pub(crate) start: u32,
    pub(crate) store: Store,
    /// Cancelled when the member crashes or stops. Nobody hears of it after this.
    pub(crate) end: CancellationToken,
}

impl Cluster {
    pub(crate) fn new(dir: PathBuf, network: Arc<Network>, bug: Option<Bug>) -> Arc<Cluster> {
        Arc::new(Cluster {
            network,
            bug,
            dir,
            members: Mutex::default(),
        })
    }

    pub(crate) fn random(&self) -> &Random {
        &self.network.random
    }

    pub(crate) fn note(&self, step: impl std::fmt::Display) {
        self.network.trace.note(step, &[]);
    }

    /// The IDs of all members, whether they run or not.
    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.members.lock().keys().copied().collect()
    }

    pub(crate) fn running(&self) -> Vec<Life> {
        self.members
            .lock()
            .values()
            .filter_map(|member| member.running.clone())
            .collect()
    }

    pub(crate) fn stopped(&self) -> Vec<NodeId> {
        self.members
            .lock()
            .iter()
            .filter(|(_, member)| member.running.is_none())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Creates a member with an empty directory, and starts it.
    pub(crate) async fn create(&self, id: NodeId) -> Result<()> {
        let member = Member {
            dir: self.dir.join(format!("{id}.0")),
            timing: timing(self.random()),
            starts: 0,
            running: None,
        };
        self.members.lock().insert(id, member);
        self.start(id).await
    }

    pub(crate) async fn start(&self, id: NodeId) -> Result<()> {
        let end = CancellationToken::new();
        let (options, start) = {
            let mut members = self.members.lock();
            let member = members.get_mut(&id).context("no such member")?;
            member.starts += 1;
            let join = id != 1 && self.bug != Some(Bug::SecondCluster);
            let transport = Arc::new(Link {
                network: self.network.clone(),
                member: id,
                life: end.clone(),
            });
            let options = Options {
                reserve_bytes: 0,
                // Small, so that watches also read from disk.
                watch_log: WatchLogLimits {
                    revisions_max: 8,
                    bytes_max: 1 << 20,
                },
                peers: Some(Peers {
                    advertise: format!("member-{id}"),
                    join,
                    transport,
                }),
                timing: member.timing.clone(),
                ..Options::new(&member.dir, id)
            };
            (options, member.starts)
        };
        self.note(format_args!("member {id} starts"));
        let store = Store::open(options)
            .await
            .with_context(|| format!("member {id} does not start"))?;
        if let Some(member) = self.members.lock().get_mut(&id) {
            member.running = Some(Life {
                id,
                start,
                store,
                end,
            });
        }
        Ok(())
    }

    /// Ends a member as a power failure does. It loses what it has not synced.
    pub(crate) fn crash(&self, id: NodeId) -> Result<()> {
        let (life, lost_dir) = {
            let mut members = self.members.lock();
            let member = members.get_mut(&id).context("no such member")?;
            let Some(life) = member.running.take() else {
                return Ok(());
            };
            let dir = self.dir.join(format!("{id}.{}", member.starts));
            disk::copy(&member.dir, &dir)?;
            (life, std::mem::replace(&mut member.dir, dir))
        };
        self.note(format_args!("member {id} crashes"));
        life.end.cancel();
        // The crashed member has no further effect: it has no network, and its directory is
        // removed.
        tokio::spawn(async move {
            let _ = life.store.shutdown().await;
            let _ = fs::remove_dir_all(lost_dir);
        });
        Ok(())
    }

    /// Stops a member as an upgrade does.
    pub(crate) async fn stop(&self, id: NodeId) {
        let life = self
            .members
            .lock()
            .get_mut(&id)
            .and_then(|member| member.running.take());
        let Some(life) = life else { return };
        self.note(format_args!("member {id} stops"));
        let stopped = life.store.shutdown().await;
        life.end.cancel();
        self.note(format_args!("member {id} has stopped: {stopped:?}"));
    }

    /// Forgets a member that was removed from the cluster.
    pub(crate) fn forget(&self, id: NodeId) -> Result<()> {
        self.crash(id)?;
        self.members.lock().remove(&id);
        Ok(())
    }
}

/// Times of a member whose clock is up to a fifth too fast or too slow.
fn timing(random: &Random) -> Timing {
    let speed_percent = random.between(80..121);
    let scaled = |ms: u64| Duration::from_millis(ms * 100 / speed_percent);
    Timing {
        heartbeat: scaled(250),
        election: scaled(1000)..scaled(2000),
    }
}
