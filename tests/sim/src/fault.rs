//! Fault injection.

use std::time::Duration;

use anyhow::Result;
use skep_raft::NodeId;
use skep_store::Storage;

use crate::cluster::Cluster;
use crate::network::Impairments;

/// Timeout for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Two members lose their connection, in one direction.
    Cut,
    /// One member loses the connections to all others, in one or both directions.
    Isolate,
    RestoreLinks,
    Impairments,
    Crash,
    /// All members lose power at once.
    PowerFailure,
    Stop,
    Start,
    /// A member is replaced by one with a new ID and an empty disk.
    Replace,
    Compact,
    Snapshot,
    TransferLeadership,
}

/// Each fault, as often as it should occur in relation to others.
const FAULTS: &[Fault] = &[
    Fault::Cut,
    Fault::Cut,
    Fault::Cut,
    Fault::Isolate,
    Fault::Isolate,
    Fault::RestoreLinks,
    Fault::RestoreLinks,
    Fault::Impairments,
    Fault::Impairments,
    Fault::Crash,
    Fault::Crash,
    Fault::Crash,
    Fault::PowerFailure,
    Fault::Stop,
    Fault::Start,
    Fault::Start,
    Fault::Start,
    Fault::Start,
    Fault::Replace,
    Fault::Compact,
    Fault::Snapshot,
    Fault::Snapshot,
    Fault::Snapshot,
    Fault::TransferLeadership,
];

/// Injects a random fault.
pub(crate) async fn inject_random(cluster: &Cluster) -> Result<()> {
    let Some(fault) = cluster.random().pick(FAULTS) else {
        return Ok(());
    };
    cluster.note(format_args!("fault: {fault:?}"));
    let random = cluster.random();
    let ids = cluster.ids();
    let Some(id) = random.pick(&ids) else {
        return Ok(());
    };
    match fault {
        Fault::Cut => {
            if let Some(other) = random.pick(&ids) {
                cluster.network.cut(id, other);
            }
        }
        Fault::Isolate => isolate(cluster, id, &ids),
        Fault::RestoreLinks => cluster.network.restore_links(),
        Fault::Impairments => {
            let delay_max_ms = [3, 20, 100, 1000][usize::try_from(random.between(0..4))?];
            cluster.network.set_impairments(Impairments {
                loss_percent: random.between(0..30),
                repeat_percent: random.between(0..30),
                delay_ms: 1..delay_max_ms,
            });
        }
        Fault::Crash => cluster.crash(id)?,
        Fault::PowerFailure => ids.iter().try_for_each(|id| cluster.crash(*id))?,
        Fault::Stop => cluster.stop(id).await,
        Fault::Start => {
            if let Some(id) = random.pick(&cluster.stopped()) {
                cluster.start(id).await?;
            }
        }
        Fault::Replace => replace(cluster, id).await?,
        Fault::Compact => compact(cluster).await,
        Fault::Snapshot => {
            cluster
                .running()
                .iter()
                .for_each(|life| drop(life.store.request_snapshot()));
        }
        Fault::TransferLeadership => {
            let Some(life) = random.pick(&cluster.running()) else {
                return Ok(());
            };
            let transferred =
                tokio::time::timeout(CHANGE_TIMEOUT, life.store.transfer_leadership(None)).await;
            cluster.note(format_args!("leadership is transferred: {transferred:?}"));
        }
    }
    Ok(())
}

fn isolate(cluster: &Cluster, id: NodeId, ids: &[NodeId]) {
    let directions = cluster.random().between(1..4);
    for other in ids {
        if directions & 1 != 0 {
            cluster.network.cut(id, *other);
        }
        if directions & 2 != 0 {
            cluster.network.cut(*other, id);
        }
    }
}

/// Removes a member from the cluster and adds a new one.
async fn replace(cluster: &Cluster, id: NodeId) -> Result<()> {
    let Some(through) = cluster.random().pick(&cluster.running()) else {
        return Ok(());
    };
    let removed = tokio::time::timeout(CHANGE_TIMEOUT, through.store.remove_member(id)).await;
    cluster.note(format_args!(
        "member {} removes member {id}: {removed:?}",
        through.id
    ));
    if !matches!(removed, Ok(Ok(()))) {
        // The member may or may not have been removed. Its disk stays.
        return Ok(());
    }
    cluster.forget(id)?;
    let new = cluster.ids().last().copied().unwrap_or_default().max(id) + 1;
    cluster.create(new).await?;
    add(cluster, new).await;
    Ok(())
}

/// Adds a member to the cluster, through any other one. Returns whether this succeeded.
pub(crate) async fn add(cluster: &Cluster, id: NodeId) -> bool {
    let others: Vec<_> = cluster
        .running()
        .into_iter()
        .filter(|life| life.id != id)
        .collect();
    let Some(through) = cluster.random().pick(&others) else {
        return false;
    };
    let address = format!("member-{id}");
    let added = tokio::time::timeout(CHANGE_TIMEOUT, through.store.add_member(id, &address)).await;
    cluster.note(format_args!(
        "member {} adds member {id}: {added:?}",
        through.id
    ));
    matches!(added, Ok(Ok(())))
}

async fn compact(cluster: &Cluster) {
    let Some(life) = cluster.random().pick(&cluster.running()) else {
        return;
    };
    let Ok(state) = life.store.inspect() else {
        return;
    };
    let revision = state
        .header
        .revision
        .saturating_sub(cluster.random().between(0..20));
    let compacted = tokio::time::timeout(CHANGE_TIMEOUT, life.store.compact(revision)).await;
    cluster.note(format_args!(
        "compaction up to revision {revision}: {compacted:?}"
    ));
}
