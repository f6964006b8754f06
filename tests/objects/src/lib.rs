//! The object fuzzer: a tenant sends generated objects to a real server and node.
//!
//! [`run`] is the entry. Objects start from `seeds.yaml` and `examples.yaml`, and are changed
//! according to the server's OpenAPI schemas and `grammar.yaml`, with boundary values and long
//! lists. Accepted objects become the start of later ones, so most are valid. A run has rounds;
//! each ends with the deletion of its namespaces.
//!
//! A run fails if the daemon exits, panics, returns a server error or exceeds its memory; if the
//! pods, logs or Service of another namespace stop working; or if something cannot be deleted. The
//! seed fixes the generators, but not how their requests interleave.
//!
//! [`compare`] sends objects of the same generator to Skep and to kube-apiserver. [`cost`]
//! searches for the objects that cost the most CPU time.

#![forbid(unsafe_code)]

mod api;
pub mod compare;
pub mod cost;
mod daemon;
mod flood;
mod generate;
mod grammar;
mod namespace;
mod neighbor;
mod schema;
mod tenant;
mod words;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use serde::Serialize;
use skep_e2e::TestCluster;
use skep_testkit::cluster::{Cluster, kubeconfig, log_path};
use tokio_util::sync::CancellationToken;

use crate::api::{Api, eventually};
pub use crate::daemon::{MEMORY_BASE_MIB, MEMORY_PER_STORED_BYTE, Memory};
use crate::namespace::{Namespace, TENANT};
pub use crate::neighbor::Latency;
use crate::neighbor::Neighbor;
use crate::schema::Schemas;
use crate::tenant::Tenant;

/// Objects between two deletions of the tenant's namespaces.
const ROUND_OBJECTS: u64 = 10_000;
/// How long gets are timed on the idle server.
const IDLE: Duration = Duration::from_secs(5);

/// Settings of a run.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Number of objects to store: accepted creates, updates and patches.
    #[arg(long, default_value_t = 1_000_000)]
    pub objects: u64,
    /// The seed of the generators.
    #[arg(long, default_value_t = 1)]
    pub seed: u32,
    /// The percentage of requests with high replica counts, or with lists or strings of up to 1
    /// MiB. Unless it is 0, the kubelet API is also flooded with idle connections.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub large: u8,
    /// Generate only these kinds, such as `Pod,Service`. At least one must be namespaced.
    #[arg(long, value_delimiter = ',')]
    pub kinds: Vec<String>,
    /// Concurrent requests of the tenant, besides those for pods that run. With 0, the node gets
    /// more pods, and the server little else.
    #[arg(long, default_value_t = 8)]
    pub workers: u8,
    /// The name of the cluster. Runs with different names can share a machine.
    #[arg(long, default_value = "fuzz")]
    pub name: String,
}

/// The stats of a run that passed.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Stored objects by API version and kind.
    pub stored: BTreeMap<String, u64>,
    /// Requests that were refused.
    pub refused: u64,
    /// The size of all request bodies.
    pub sent_mib: u64,
    /// The duration of the rounds.
    pub seconds: u64,
    /// The tenant's slowest request, and its duration in seconds.
    pub slowest_request: (String, f64),
    /// The highest memory use.
    pub memory: Memory,
    /// How many pods and Services another namespace started meanwhile.
    pub neighbor_starts: usize,
    /// The longest time from such a Deployment to an answer of its Service.
    pub neighbor_start_seconds_max: f64,
    /// Gets of another user before the run.
    pub idle: Latency,
    /// Gets of another user during the run.
    pub loaded: Latency,
}

/// Starts a cluster with the binaries that the environment names, as for [`TestCluster`], and
/// fuzzes it. Progress goes to standard error.
///
/// # Errors
/// The first finding. Its message names a directory with the daemon's log and the last requests.
pub fn run(options: &Options) -> Result<Report> {
    let mut test = TestCluster::start(&options.name)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let report = runtime.block_on(fuzz(&test.cluster, options));
    if report.is_err() {
        // The daemon may be growing, or too busy to stop. An error means that it has exited.
        let _exited = test.cluster.kill();
    }
    runtime.shutdown_background();
    report
}

async fn fuzz(cluster: &Cluster, options: &Options) -> Result<Report> {
    let admin = Api::open(&kubeconfig(&options.name)).await?;
    let schemas = Schemas::discover(&admin).await?;
    let neighbor = Neighbor::start(&admin, cluster).await?;
    let kinds = schemas.select(&options.kinds)?;
    let api = admin.new_user(TENANT).await?;
    let large = f64::from(options.large) / 100.0;
    let tenant = Tenant {
        api,
        admin: &admin,
        schemas: &schemas,
        kinds,
        large,
        history: Default::default(),
    };
    let idle_end = CancellationToken::new();
    let stop = CancellationToken::new();
    let (idle, ()) = tokio::join!(neighbor.time_gets(&idle_end), async {
        tokio::time::sleep(IDLE).await;
        idle_end.cancel();
    });
    let began = Instant::now();
    let watched = tokio::try_join!(
        biased;
        daemon::watch(cluster, &options.name, &admin, &stop),
        neighbor.check(cluster, options.large > 0, &stop),
        neighbor.time_gets(&stop),
        async {
            let _stop = stop.clone().drop_guard();
            rounds(&tenant, cluster, options).await
        },
    );
    let (memory, starts, loaded, ()) =
        watched.with_context(|| match keep_evidence(&tenant, &options.name) {
            Ok(directory) => format!(
                "the daemon's log and the last requests are in {}",
                directory.display()
            ),
            Err(error) => format!("failed to save the log and the last requests: {error:#}"),
        })?;
    let history = std::mem::take(&mut *tenant.history());
    // A PodCertificateRequest needs a valid signature, which the generator cannot make.
    let possible = tenant
        .kinds
        .iter()
        .filter(|kind| kind.is_namespaced && kind.name != "PodCertificateRequest");
    for kind in possible.filter(|_| options.large < 50) {
        let name = format!("{} {}", kind.api_version, kind.name);
        ensure!(
            history.stored.contains_key(&name),
            "no {name} was accepted: add one to seeds.yaml, or run longer"
        );
    }
    Ok(Report {
        stored: history.stored,
        refused: history.refused,
        sent_mib: history.sent_bytes >> 20,
        seconds: began.elapsed().as_secs(),
        slowest_request: (history.slowest.1, history.slowest.0.as_secs_f64()),
        memory,
        neighbor_starts: starts.len(),
        neighbor_start_seconds_max: starts.into_iter().max().unwrap_or_default().as_secs_f64(),
        idle: idle?,
        loaded,
    })
}

async fn rounds(tenant: &Tenant<'_>, cluster: &Cluster, options: &Options) -> Result<()> {
    let began = Instant::now();
    let workers = u64::from(options.workers);
    for round in 0..options.objects.div_ceil(ROUND_OBJECTS) {
        let objects = options.objects.min((round + 1) * ROUND_OBJECTS);
        let pending = Namespace::create(
            tenant.admin,
            format!("pending-{round}"),
            false,
            options.large > 0,
        )
        .await?;
        let running = Namespace::create(
            tenant.admin,
            format!("running-{round}"),
            true,
            options.large > 0,
        )
        .await?;
        let seed = |worker| (u64::from(options.seed) << 32) + round * (workers + 1) + worker;
        let namespace = |worker| {
            if worker == workers {
                &running
            } else {
                &pending
            }
        };
        try_join_all(
            (0..=workers).map(|worker| tenant.work(namespace(worker), seed(worker), objects)),
        )
        .await?;
        tokio::try_join!(
            pending.delete(tenant.admin, tenant.schemas),
            running.delete(tenant.admin, tenant.schemas)
        )?;
        let seconds = began.elapsed().as_secs();
        let resident_mib = cluster.rss_mib()?;
        eprintln!(
            "{objects} of {} objects after {seconds} s; the daemon uses {resident_mib} MiB",
            options.objects
        );
    }
    let mut leaks = Vec::new();
    let is_clean = async || {
        leaks = cluster.leaks()?;
        leaks.extend(
            cluster
                .skep_net(&["verify"])
                .err()
                .map(|error| format!("{error:#}")),
        );
        Ok(leaks.is_empty())
    };
    eventually("the node to clean up", is_clean)
        .await
        .with_context(|| leaks.join(", "))
}

fn keep_evidence(tenant: &Tenant<'_>, name: &str) -> Result<PathBuf> {
    let directory = tempfile::Builder::new()
        .prefix("skep-fuzz-")
        .tempdir()?
        .keep();
    tenant
        .history()
        .write_recent(&directory.join("requests.txt"))?;
    std::fs::copy(log_path(name), directory.join("daemon.log"))?;
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A short run, without large objects: they take minutes in the development build.
    #[test]
    fn generated_objects_disturb_nobody() -> Result<()> {
        let seed = std::env::var("SKEP_FUZZ_SEED")
            .map_or_else(|_| Ok(rand::random()), |seed| seed.parse())?;
        println!("the object fuzzer runs with SKEP_FUZZ_SEED={seed}");
        run(&Options {
            objects: 2_000,
            seed,
            large: 0,
            kinds: Vec::new(),
            workers: 8,
            name: "e2e-fuzz".to_owned(),
        })
        .map(drop)
    }
}
