//! Compares our server with upstream's kube-apiserver and etcd, in alternating runs.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use http::Method;
use rustls::{ClientConfig, RootCertStore};
use skep_benchmark::{Plot, PlotKind, Results, Turns, Unit, World};
use skep_testkit::{Process, free_ports};
use tempfile::TempDir;

use crate::connection::{Connection, Endpoint};
use crate::load;
use crate::objects::{MAPS, config_maps};
use crate::server::{IDLE_WAIT, MIB, Measured, Server};

const METHOD: &str = "Both servers have 10,000 ConfigMaps on the same disk. The client uses 64 connections with one \
    request in flight on each, and a single one for `create_by_1_rate`. Skep's server also runs its controllers and \
    its scheduler. The memory of kube-apiserver includes its etcd.";
const PEER: &str = "kube-apiserver";
const CONNECTIONS: usize = 64;
const OBJECTS: usize = 10_000;
const ROUNDS: usize = 6;
/// Requests of a round: over one connection, and over many.
const BY_ONE: usize = 300;
const BY_MANY: usize = 3_000;
const TOKEN: &str = "bench";
const GRACE: Duration = Duration::from_secs(20);
const WITHIN: Duration = Duration::from_secs(60);

/// A kube-apiserver with an etcd of its own.
struct Peer {
    processes: [Process; 2],
    endpoint: Endpoint,
    dir: TempDir,
}

impl Measured for Peer {
    fn processes(&self) -> &[Process] {
        &self.processes
    }
}

impl Peer {
    async fn start(apiserver: &Path, etcd: &Path) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let file = |name: &str| dir.path().join(name).display().to_string();
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        fs::write(file("cert"), cert.pem())?;
        fs::write(file("key"), signing_key.serialize_pem())?;
        fs::write(
            file("tokens"),
            format!("{TOKEN},admin,1,\"system:masters\"\n"),
        )?;
        let [client, member, secure] = free_ports()?;
        let [client, member] = [client, member].map(|port| format!("http://127.0.0.1:{port}"));
        let start = |program: &Path, args: &[String]| {
            let log = fs::File::create(file("log"))?;
            let mut command = Command::new(program);
            command
                .args(args)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log);
            Process::spawn(&mut command, GRACE)
                .with_context(|| format!("start {}", program.display()))
        };
        let etcd = start(
            etcd,
            &[
                format!("--data-dir={}", file("etcd")),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={member}"),
                format!("--initial-advertise-peer-urls={member}"),
                format!("--initial-cluster=default={member}"),
                "--quota-backend-bytes=8589934592".to_owned(),
            ],
        )?;
        let apiserver = start(
            apiserver,
            &[
                format!("--etcd-servers={client}"),
                "--bind-address=127.0.0.1".to_owned(),
                format!("--secure-port={secure}"),
                format!("--tls-cert-file={}", file("cert")),
                format!("--tls-private-key-file={}", file("key")),
                format!("--token-auth-file={}", file("tokens")),
                "--authorization-mode=RBAC".to_owned(),
                "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
                "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
                format!("--service-account-key-file={}", file("cert")),
                format!("--service-account-signing-key-file={}", file("key")),
            ],
        )?;
        let mut roots = RootCertStore::empty();
        roots.add(cert.der().clone())?;
        let tls = ClientConfig::builder_with_provider(Arc::new(skep_tls::provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let endpoint = Endpoint::new(format!("127.0.0.1:{secure}"), tls);
        let peer = Self {
            processes: [apiserver, etcd],
            endpoint: Endpoint {
                token: Some(TOKEN.to_owned()),
                ..endpoint
            },
            dir,
        };
        let ready = async {
            while !peer.is_ready().await {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        let log = peer.dir.path().join("log");
        let why = || {
            format!(
                "kube-apiserver is not ready in time: {}",
                fs::read_to_string(log).unwrap_or_default()
            )
        };
        tokio::time::timeout(WITHIN, ready)
            .await
            .with_context(why)?;
        Ok(peer)
    }

    async fn is_ready(&self) -> bool {
        let Ok(mut connection) = self.endpoint.connect().await else {
            return false;
        };
        connection.read("/readyz").await.is_ok()
            && connection.read("/api/v1/namespaces/default").await.is_ok()
    }
}

/// Measures both servers in turns.
pub(crate) async fn run(
    skep: &Path,
    apiserver: &Path,
    etcd: &Path,
    results: &mut Results,
) -> Result<()> {
    let ours = Server::start(skep).await?;
    let peer = Peer::start(apiserver, etcd).await?;
    let servers: [(&str, &dyn Measured, Endpoint); 2] = [
        ("skep", &ours, ours.endpoint()?),
        (PEER, &peer, peer.endpoint.clone()),
    ];
    let mut connections = Vec::new();
    let mut world = World::default();
    for (subject, server, endpoint) in &servers {
        let all = endpoint.connect_all(CONNECTIONS).await?;
        tokio::time::sleep(IDLE_WAIT).await;
        world.add(subject, "rss_idle", Unit::Mebibytes, server.rss()? / MIB);
        load::run(*server, &all, (0, OBJECTS), create).await?;
        connections.push(all);
    }
    tokio::time::sleep(IDLE_WAIT).await;
    // Creating the objects has warmed both up.
    for turn in Turns::new(servers.len(), ROUNDS, results.seed) {
        let Some(round) = turn.round else { continue };
        let (subject, server, _) = &servers[turn.subject];
        let from = OBJECTS + round * (BY_ONE + BY_MANY);
        for (metric, unit, sample) in measure(*server, &mut connections[turn.subject], from).await?
        {
            world.add(subject, metric, unit, sample);
        }
    }
    results.add(world);
    results.host.add_tool(&etcd.to_string_lossy(), "--version");
    results.method = vec![METHOD.to_owned()];
    results.baseline = Some(PEER.to_owned());
    results.plots = vec![
        Plot::new(
            "create",
            "Creates over 64 connections",
            "create_rate",
            PlotKind::Bars,
        ),
        Plot::new(
            "list",
            "List of 10,000 ConfigMaps",
            "list_time",
            PlotKind::Bars,
        ),
    ];
    Ok(())
}

fn create(number: usize) -> (Method, String, Bytes) {
    config_maps().create(number)
}

/// One turn of a server. `from` is the number of its first new object.
async fn measure(
    server: &dyn Measured,
    connections: &mut [Connection],
    from: usize,
) -> Result<[(&'static str, Unit, f64); 4]> {
    let middle = from + BY_ONE;
    let by_one = load::run(server, &connections[..1], (from, middle), create).await?;
    let by_many = load::run(server, connections, (middle, middle + BY_MANY), create).await?;
    let get = |n| (Method::GET, config_maps().one(n), Bytes::new());
    let gets = load::run(server, connections, (0, BY_MANY), get).await?;
    let list = format!("{MAPS}?limit={OBJECTS}");
    // The first list finds cold caches and small flow-control windows.
    connections[0].read(&list).await?;
    let began = Instant::now();
    connections[0].read(&list).await?;
    let list_time = began.elapsed();
    let delete = |n| (Method::DELETE, config_maps().one(n), Bytes::new());
    load::run(server, connections, (from, middle + BY_MANY), delete).await?;
    Ok([
        ("create_by_1_rate", Unit::PerSecond, by_one.rate()),
        ("create_rate", Unit::PerSecond, by_many.rate()),
        ("get_rate", Unit::PerSecond, gets.rate()),
        (
            "list_time",
            Unit::Milliseconds,
            list_time.as_secs_f64() * 1e3,
        ),
    ])
}
