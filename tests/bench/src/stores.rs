//! `skep store serve` and etcd in turns, through etcd's protocol. `xtask/src/bench/store.rs`
//! describes the method.

mod cluster;
mod requests;
mod watchers;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skep_benchmark::{Turns, Unit, World, settings};

use self::cluster::{Cluster, Program};
use self::requests::{Clients, Verb};
use self::watchers::Watchers;
use crate::MIB;
use crate::report::percentile_ms;
use crate::server::{Measured, memory};

/// The minimum for a 95% confidence interval.
const ROUNDS: usize = 6;
/// Numbers of clients, each with the puts and the gets of a turn.
const LOADS: [(usize, usize, usize); 3] = [(1, 300, 1_000), (64, 6_000, 6_000), (512, 12_000, 10_000)];
const WATCHERS: usize = 10_000;
/// Changes that all watchers get in a turn, and puts of other keys.
const CHANGES: usize = 10;
const PUTS_BESIDE: usize = 100;
/// Time for a subject to finish background work before the other one runs.
const PAUSE: Duration = Duration::from_millis(200);
/// Timeout after which a put is retried during an election.
const ATTEMPT: Duration = Duration::from_millis(100);
const WITHIN: Duration = Duration::from_secs(60);

/// Measures both with one member, and with three.
pub(crate) async fn run(skep: &Path, etcd: &Path, seed: u64) -> Result<()> {
    for members in [1, 3] {
        let mut subjects = Vec::new();
        let mut world = World::new(settings([("members", members)]));
        for program in [Program::Skep(skep.to_owned()), Program::Etcd(etcd.to_owned())] {
            let cluster = Cluster::start(program, members).await?;
            world.add(cluster.name(), "rss_idle", Unit::Mebibytes, memory_mib(&cluster, "VmRSS:")?);
            let mut clients = Clients::new();
            clients.fill(&cluster).await?;
            subjects.push((cluster, clients));
        }
        let mut warm_up = World::default();
        for turn in Turns::new(subjects.len(), ROUNDS, seed) {
            let (cluster, clients) = &mut subjects[turn.subject];
            let world = if turn.round.is_some() { &mut world } else { &mut warm_up };
            measure(cluster, clients, world).await.with_context(|| cluster.describe())?;
            tokio::time::sleep(PAUSE).await;
        }
        for turn in Turns::new(subjects.len(), ROUNDS, seed).filter(|turn| members > 1 && turn.round.is_some()) {
            let (cluster, clients) = &mut subjects[turn.subject];
            let time = fail_over(cluster, clients).await.with_context(|| cluster.describe())?;
            world.add(cluster.name(), "failover_time", Unit::Seconds, time.as_secs_f64());
        }
        world.rows.iter().for_each(|row| row.print());
    }
    Ok(())
}

/// One turn.
async fn measure(cluster: &Cluster, clients: &mut Clients, world: &mut World) -> Result<()> {
    let subject = cluster.name();
    for (number, puts, gets) in LOADS {
        let connections = cluster.connect(number).await?;
        for (verb, name, count) in [(Verb::Put, "put", puts), (Verb::Get, "get", gets)] {
            let mut load = clients.send(cluster, &connections, verb, count).await?;
            let at = settings([("clients", number)]);
            let mut add = |metric, unit, sample| world.add_at(subject, &format!("{name}_{metric}"), unit, &at, sample);
            add("rate", Unit::PerSecond, load.rate());
            add("cpu", Unit::Microseconds, load.cpu.as_secs_f64() * 1e6 / count as f64);
            add("p99", Unit::Milliseconds, percentile_ms(&mut load.each, 0.99));
        }
    }

    let leader = cluster.connect(1).await?;
    let mut watchers = Watchers::start(cluster, WATCHERS).await?;
    let (began, cpu) = (Instant::now(), cluster.cpu()?);
    for _ in 0..CHANGES {
        tokio::try_join!(clients.put(leader[0].clone(), watchers::KEY), watchers.wait_for_all())?;
    }
    let events = (CHANGES * WATCHERS) as f64;
    world.add(subject, "watch_rate", Unit::PerSecond, events / began.elapsed().as_secs_f64());
    world.add(subject, "watch_cpu", Unit::Microseconds, (cluster.cpu()? - cpu).as_secs_f64() * 1e6 / events);
    let beside = clients.send(cluster, &leader, Verb::Put, PUTS_BESIDE).await?;
    world.add(subject, "put_beside_watchers_rate", Unit::PerSecond, beside.rate());

    world.add(subject, "rss", Unit::Mebibytes, memory_mib(cluster, "VmRSS:")?);
    world.add(subject, "rss_anon", Unit::Mebibytes, memory_mib(cluster, "RssAnon:")?);
    Ok(())
}

/// The mean of the members.
fn memory_mib(cluster: &Cluster, field: &str) -> Result<f64> {
    let all: f64 = cluster.processes().iter().map(|process| memory(process.id(), field)).sum::<Result<_>>()?;
    Ok(all / cluster.processes().len() as f64 / MIB)
}

/// Kills the leader, and waits until a put succeeds. Then starts that member again.
async fn fail_over(cluster: &mut Cluster, clients: &Clients) -> Result<Duration> {
    let leader = cluster.leader().await?;
    let other = cluster.channel((leader + 1) % cluster.processes().len())?;
    clients.put(other.clone(), watchers::KEY).await?;
    cluster.kill(leader)?;
    let began = Instant::now();
    loop {
        let next = tokio::time::Instant::now() + ATTEMPT;
        if let Ok(Ok(())) = tokio::time::timeout_at(next, clients.put(other.clone(), watchers::KEY)).await {
            break;
        }
        anyhow::ensure!(began.elapsed() < WITHIN, "no put succeeds without the former leader");
        tokio::time::sleep_until(next).await;
    }
    let time = began.elapsed();
    cluster.resume(leader).await?;
    Ok(time)
}
