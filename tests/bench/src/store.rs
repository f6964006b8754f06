//! `skep store serve` and etcd in turns, through etcd's protocol.

mod cluster;
mod requests;
mod watchers;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skep_benchmark::{Plot, PlotKind, Results, Turns, Unit, World, settings};

use self::cluster::{Cluster, Program};
use self::requests::{Clients, Verb};
use self::watchers::Watchers;
use crate::load::percentile_ms;
use crate::server::{MIB, Measured, memory};

const METHOD: [&str; 4] = [
    "`skep store serve` and etcd run as processes in the same temporary directory, and sync each write. They use \
     default settings, except that etcd gets a faster gRPC-only port if it supports one. Clients and members \
     use mutual TLS. The same gRPC client alternates between the two, and shares the CPUs \
     with them.",
    "Each client has one request in flight, and eight clients share a connection. A single client uses the leader, and \
     multiple clients are spread over all members. Puts write new 8-byte keys with random 256-byte values. Gets are \
     linearizable, and read one of the first 10,000 keys each. `_cpu` is the CPU time of all members per request.",
    "10,000 watchers of one key share 100 streams. The next put is sent when all have received the last one. \
     `put_beside_watchers_rate` is the rate of one client, for keys that none of them watches.",
    "`rss` is the memory of a member after each round, when both have served the same requests; `rss_anon` leaves \
     out mapped files. `failover_time` lasts from `kill -9` of the leader until another member acknowledges a put.",
];
/// The minimum for a 95% confidence interval.
const ROUNDS: usize = 6;
/// Numbers of clients, each with the puts and the gets of a turn.
const LOADS: [(usize, usize, usize); 3] =
    [(1, 300, 1_000), (64, 6_000, 6_000), (512, 12_000, 10_000)];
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
pub(crate) async fn run(skep: &Path, etcd: &Path, results: &mut Results) -> Result<()> {
    results.method = METHOD.map(str::to_owned).into();
    results.baseline = Some("etcd".to_owned());
    for members in [1, 3] {
        let mut subjects = Vec::new();
        let mut world = World::new(settings([("members", members)]));
        for program in [
            Program::Skep(skep.to_owned()),
            Program::Etcd(etcd.to_owned()),
        ] {
            let cluster = Cluster::start(program, members).await?;
            world.add(
                cluster.name(),
                "rss_idle",
                Unit::Mebibytes,
                memory_mib(&cluster, "VmRSS:")?,
            );
            let mut clients = Clients::new();
            clients.fill(&cluster).await?;
            subjects.push((cluster, clients));
        }
        let mut warm_up = World::default();
        for turn in Turns::new(subjects.len(), ROUNDS, results.seed) {
            let (cluster, clients) = &mut subjects[turn.subject];
            let world = if turn.round.is_some() {
                &mut world
            } else {
                &mut warm_up
            };
            measure(cluster, clients, world)
                .await
                .with_context(|| cluster.describe())?;
            tokio::time::sleep(PAUSE).await;
        }
        for turn in Turns::new(subjects.len(), ROUNDS, results.seed)
            .filter(|turn| members > 1 && turn.round.is_some())
        {
            let (cluster, clients) = &mut subjects[turn.subject];
            let time = fail_over(cluster, clients)
                .await
                .with_context(|| cluster.describe())?;
            world.add(
                cluster.name(),
                "failover_time",
                Unit::Seconds,
                time.as_secs_f64(),
            );
        }
        let plot = Plot::new(
            &format!("put-{members}"),
            "Puts",
            "put_rate",
            PlotKind::Against("clients".to_owned()),
        );
        results.plots.push(plot.at(world.settings.clone()));
        results.add(world);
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
            let mut add = |metric, unit, sample| {
                world.add_at(subject, &format!("{name}_{metric}"), unit, &at, sample);
            };
            add("rate", Unit::PerSecond, load.rate());
            add(
                "cpu",
                Unit::Microseconds,
                load.cpu.as_secs_f64() * 1e6 / count as f64,
            );
            add(
                "p99",
                Unit::Milliseconds,
                percentile_ms(&mut load.each, 0.99),
            );
        }
    }

    let leader = cluster.connect(1).await?;
    let mut watchers = Watchers::start(cluster, WATCHERS).await?;
    let began = Instant::now();
    let cpu = cluster.cpu()?;
    for _ in 0..CHANGES {
        tokio::try_join!(
            clients.put(leader[0].clone(), watchers::KEY),
            watchers.wait_for_all()
        )?;
    }
    let events = (CHANGES * WATCHERS) as f64;
    world.add(
        subject,
        "watch_rate",
        Unit::PerSecond,
        events / began.elapsed().as_secs_f64(),
    );
    world.add(
        subject,
        "watch_cpu",
        Unit::Microseconds,
        (cluster.cpu()? - cpu).as_secs_f64() * 1e6 / events,
    );
    let beside = clients
        .send(cluster, &leader, Verb::Put, PUTS_BESIDE)
        .await?;
    world.add(
        subject,
        "put_beside_watchers_rate",
        Unit::PerSecond,
        beside.rate(),
    );

    world.add(
        subject,
        "rss",
        Unit::Mebibytes,
        memory_mib(cluster, "VmRSS:")?,
    );
    world.add(
        subject,
        "rss_anon",
        Unit::Mebibytes,
        memory_mib(cluster, "RssAnon:")?,
    );
    Ok(())
}

/// The mean of the members.
fn memory_mib(cluster: &Cluster, field: &str) -> Result<f64> {
    let all: f64 = cluster
        .processes()
        .iter()
        .map(|process| memory(process.id(), field))
        .sum::<Result<_>>()?;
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
        if let Ok(Ok(())) =
            tokio::time::timeout_at(next, clients.put(other.clone(), watchers::KEY)).await
        {
            break;
        }
        anyhow::ensure!(
            began.elapsed() < WITHIN,
            "no put succeeds without the former leader"
        );
        tokio::time::sleep_until(next).await;
    }
    let time = began.elapsed();
    cluster.resume(leader).await?;
    Ok(time)
}
