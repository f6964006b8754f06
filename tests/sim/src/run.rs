//! One simulation, from the first member to the last comparison.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use skep_raft::NodeId;
use skep_store::{Range, RangeResult};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::bug::Bug;
use crate::cluster::{Cluster, Life};
use crate::history::History;
use crate::invariant::{Invariants, Violation};
use crate::network::{Impairments, Network, VALUE_MARK};
use crate::random::Random;
use crate::trace::Trace;
use crate::{client, fault, lease, watcher};

const CLIENTS: u64 = 4;
const WATCHES: usize = 3;
/// Timeout for the cluster to recover after all faults have ended.
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a seed and prints the result. The exit code says whether every invariant held.
pub(crate) fn one(seed: u64, members: u64, bug: Option<Bug>) -> Result<ExitCode> {
    if std::env::var_os("RUST_LOG").is_some() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .without_time()
            .init();
    }
    let dir = Dir::new()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    let (trace, history, result) = runtime.block_on(async {
        let random = Arc::new(Random::new(seed));
        let trace = Arc::new(Trace::new());
        let history = Arc::new(History::default());
        let network = Network::new(random, trace.clone(), bug);
        let cluster = Cluster::new(dir.0.clone(), network, bug);
        let invariants = Arc::new(Invariants::default());
        let result = tokio::select! {
            biased;
            violation = invariants.clone().watch_over(cluster.clone()) => Err(violation.into()),
            result = simulate(&cluster, &history, &invariants, members) => result,
        };
        (trace, history, result)
    });
    let (steps, hash) = trace.sum();
    let requests = history.len();
    let Err(error) = result else {
        println!(
            "seed {seed}: {members} members, {requests} requests, {steps} steps, trace {hash:016x}"
        );
        return Ok(ExitCode::SUCCESS);
    };
    trace
        .last_steps()
        .iter()
        .for_each(|step| println!("{step}"));
    println!(
        "seed {seed} with {members} members failed after {steps} steps, trace {hash:016x}\n{error:#}"
    );
    Ok(ExitCode::FAILURE)
}

async fn simulate(
    cluster: &Arc<Cluster>,
    history: &Arc<History>,
    invariants: &Arc<Invariants>,
    members: u64,
) -> Result<()> {
    found(cluster, members).await?;
    let mut users = JoinSet::new();
    for number in 0..CLIENTS {
        users.spawn(client::run(cluster.clone(), history.clone(), number));
    }
    for number in 0..WATCHES {
        users.spawn(watcher::run(cluster.clone(), invariants.clone(), number));
    }
    users.spawn(lease::run(cluster.clone(), invariants.clone()));
    for _ in 0..cluster.random().between(5..20) {
        tokio::time::sleep(cluster.random().millis(20..4000)).await;
        fault::inject_random(cluster).await?;
    }
    heal(cluster).await?;
    wait_until_healthy(cluster, history).await?;
    users.shutdown().await;
    wait_until_equal(cluster).await?;
    history
        .check()
        .map_err(Violation::of("histories are linearizable"))?;
    Ok(())
}

/// Starts the first member, and adds the others.
async fn found(cluster: &Cluster, members: u64) -> Result<()> {
    cluster.create(1).await?;
    for id in 2..=members {
        cluster.create(id).await?;
        while !fault::add(cluster, id).await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    // A new member votes when it has caught up.
    while cluster.bug != Some(Bug::SecondCluster) && voters(cluster).len() as u64 != members {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn heal(cluster: &Cluster) -> Result<()> {
    cluster.note("all faults are over");
    cluster.network.set_impairments(Impairments::NONE);
    cluster.network.restore_links();
    for id in cluster.stopped() {
        cluster.start(id).await?;
    }
    if cluster.bug == Some(Bug::LastingCut) {
        let ids = cluster.ids();
        ids.iter()
            .for_each(|from| ids.iter().for_each(|to| cluster.network.cut(*from, *to)));
    }
    Ok(())
}

/// Waits until each member answers a write and reads.
async fn wait_until_healthy(cluster: &Cluster, history: &History) -> Result<(), Violation> {
    let deadline = Instant::now() + HEAL_TIMEOUT;
    let mut answered = Vec::new();
    for number in 0u64.. {
        let members = voters(cluster);
        let waiting: Vec<&Life> = members
            .iter()
            .filter(|life| !answered.contains(&life.id))
            .collect();
        let Some(life) = waiting.first() else { break };
        if Instant::now() > deadline {
            let detail = format!("member {} does not answer", life.id);
            return Err(Violation::of("the cluster works again after all faults")(
                detail,
            ));
        }
        let value = format!("{VALUE_MARK}last-{number}");
        if client::write(cluster, history, life, value).await
            && client::read_all(cluster, history, life).await
        {
            answered.push(life.id);
        } else {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// The running members that belong to the cluster, as the one that has applied most says. A new
/// member may not have been added yet, and a removed one may not know it.
fn voters(cluster: &Cluster) -> Vec<Life> {
    let running = cluster.running();
    let states = running.iter().filter_map(|life| life.store.inspect().ok());
    let Some(newest) = states.max_by_key(|state| state.applied) else {
        return Vec::new();
    };
    let is_voter = |id: &NodeId| newest.voters.iter().any(|voters| voters.contains(id));
    running
        .into_iter()
        .filter(|life| is_voter(&life.id))
        .collect()
}

/// Waits until all members have the same state, which was compared with the log on the way.
async fn wait_until_equal(cluster: &Cluster) -> Result<()> {
    let deadline = Instant::now() + HEAL_TIMEOUT;
    loop {
        let states = voters(cluster)
            .iter()
            .map(stored)
            .collect::<Result<Vec<_>>>()?;
        let first = states.first().context("no member runs")?;
        match states.iter().find(|state| *state != first) {
            None => return Ok(()),
            Some(other) if Instant::now() > deadline => {
                let detail = format!("{first:?} on one member, and {other:?} on another");
                return Err(Violation::of("members become equal")(detail).into());
            }
            Some(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

fn stored(life: &Life) -> Result<RangeResult> {
    Ok(life.store.stored_range(&Range {
        end: Some(b"\0".as_slice().into()),
        ..Range::default()
    })?)
}

/// The members' directories, in memory if possible.
struct Dir(PathBuf);

impl Dir {
    fn new() -> Result<Dir> {
        let memory = Path::new("/dev/shm");
        let parent = if memory.is_dir() {
            memory.to_owned()
        } else {
            std::env::temp_dir()
        };
        let dir = parent.join(format!("skep-sim-{}", std::process::id()));
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(Dir(dir))
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
