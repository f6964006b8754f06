//! Compares our server with upstream's kube-apiserver and etcd, in alternating runs.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::Method;
use rustls::crypto::ring::default_provider;
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use skep_benchmark::Unit;
use skep_testkit::{Process, free_ports};
use tempfile::TempDir;

use crate::api::{IDLE_WAIT, MAPS, config_maps, lists, wait_until_idle};
use crate::connection::{Connection, Endpoint};
use crate::report::row;
use crate::server::{Measured, Server};
use crate::{Args, MIB, load};

const ROUNDS: usize = 5;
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
        let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        fs::write(file("cert"), cert.pem())?;
        fs::write(file("key"), signing_key.serialize_pem())?;
        fs::write(file("tokens"), format!("{TOKEN},admin,1,\"system:masters\"\n"))?;
        let [client, member, secure] = free_ports()?;
        let [client, member] = [client, member].map(|port| format!("http://127.0.0.1:{port}"));
        let start = |program: &Path, args: &[String]| {
            let log = fs::File::create(file("log"))?;
            let mut command = Command::new(program);
            command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
            Process::spawn(&mut command, GRACE).with_context(|| format!("start {}", program.display()))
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
        let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let endpoint = Endpoint::new(format!("127.0.0.1:{secure}"), tls);
        let peer = Self {
            processes: [apiserver, etcd],
            endpoint: Endpoint { token: Some(TOKEN.to_owned()), ..endpoint },
            dir,
        };
        let ready = async {
            while !peer.is_ready().await {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        let log = peer.dir.path().join("log");
        let why = || format!("kube-apiserver is not ready in time: {}", fs::read_to_string(log).unwrap_or_default());
        tokio::time::timeout(WITHIN, ready).await.with_context(why)?;
        // No controller creates it.
        let account = json!({"metadata": {"name": "default"}});
        let path = "/api/v1/namespaces/default/serviceaccounts";
        peer.endpoint.connect().await?.json(Method::POST, path, &account).await?;
        Ok(peer)
    }

    async fn is_ready(&self) -> bool {
        let Ok(mut connection) = self.endpoint.connect().await else { return false };
        connection.read("/readyz").await.is_ok() && connection.read("/api/v1/namespaces/default").await.is_ok()
    }
}

/// The metrics of one server, with one value per round.
#[derive(Default)]
struct Samples {
    creates_by_one: Vec<f64>,
    creates: Vec<f64>,
    gets: Vec<f64>,
    list_ms: Vec<f64>,
}

/// Measures both servers in turns, on the same disk.
pub(crate) async fn run(args: &Args, apiserver: &Path, etcd: &Path) -> Result<()> {
    let (ours, peer) = (Server::start(&args.skep).await?, Peer::start(apiserver, etcd).await?);
    let servers: [(&str, &dyn Measured, Endpoint); 2] =
        [("skep", &ours, ours.endpoint()?), ("kube-apiserver", &peer, peer.endpoint.clone())];
    let mut connections = Vec::new();
    for (subject, server, endpoint) in &servers {
        let mut all = endpoint.connect_all(args.connections).await?;
        wait_until_idle(&mut all[0]).await?;
        row(subject, "rss_idle", Unit::Mebibytes, &[server.rss()? / MIB]);
        fill(*server, &all, args.objects).await?;
        connections.push(all);
    }
    tokio::time::sleep(IDLE_WAIT).await;
    let mut samples = [Samples::default(), Samples::default()];
    for round in 0..ROUNDS {
        // Alternates which server goes first.
        for turn in [round % 2, 1 - round % 2] {
            let from = args.objects + round * (BY_ONE + BY_MANY);
            measure(servers[turn].1, &mut connections[turn], from, args.objects, &mut samples[turn]).await?;
        }
    }
    let [ours, theirs] = &samples;
    for (metric, unit, of) in [
        ("create_by_1_rate", Unit::PerSecond, (|f| &f.creates_by_one) as fn(&Samples) -> &Vec<f64>),
        ("create_rate", Unit::PerSecond, |f| &f.creates),
        ("get_rate", Unit::PerSecond, |f| &f.gets),
        ("list_time", Unit::Milliseconds, |f| &f.list_ms),
    ] {
        row("skep", metric, unit, of(ours));
        row("kube-apiserver", metric, unit, of(theirs));
    }
    Ok(())
}

async fn fill(server: &dyn Measured, connections: &[Connection], objects: usize) -> Result<()> {
    load::run(server, connections, (0, objects), |n| config_maps().write(Method::POST, n, "")).await.map(drop)
}

/// One round of a server. `from` is the number of its first new object.
async fn measure(
    server: &dyn Measured,
    connections: &mut [Connection],
    from: usize,
    objects: usize,
    samples: &mut Samples,
) -> Result<()> {
    let create = |n| config_maps().write(Method::POST, n, "");
    let middle = from + BY_ONE;
    samples.creates_by_one.push(load::run(server, &connections[..1], (from, middle), create).await?.rate());
    samples.creates.push(load::run(server, connections, (middle, middle + BY_MANY), create).await?.rate());
    let get = move |n: usize| (Method::GET, config_maps().one(n % objects), Bytes::new());
    samples.gets.push(load::run(server, connections, (0, BY_MANY), get).await?.rate());
    let (_, times) = lists(&mut connections[0], &format!("{MAPS}?limit={objects}")).await?;
    samples.list_ms.extend(times.first());
    let delete = |n| (Method::DELETE, config_maps().one(n), Bytes::new());
    load::run(server, connections, (from, middle + BY_MANY), delete).await.map(drop)
}
