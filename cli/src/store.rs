//! `skep store`: manages a cluster's store, or runs a standalone store.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use serde::Serialize;
use skep_backup::{Place, Schedule};
use skep_etcd::etcdserverpb::cluster_client::ClusterClient;
use skep_etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use skep_etcd::etcdserverpb::{DefragmentRequest, MemberListRequest, StatusRequest};
use skep_etcd::{Credentials, snapshot};
use skep_net::{Format, Printer, Text, table};
use skep_server::{StoreServerOptions, store_socket};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::settings::{self, default_state_dir, duration};

const EXAMPLES: &str = "\
Examples:
  skep store status                               on a server, as its administrator
  skep store snapshot save store.snapshot
  skep store snapshot restore store.snapshot --state-dir /var/lib/skep/new
  skep store members --endpoints https://192.0.2.1:2379 --cacert ca.crt --cert client.crt --key client.key

All commands except restore also work with etcd, and etcdctl works with the store.";

const SERVE_EXAMPLES: &str = "\
Examples:
  skep store serve --listen 192.0.2.1:2379 --peer-listen 192.0.2.1:2380
  skep store serve --listen 192.0.2.2:2379 --peer-listen 192.0.2.2:2380 --join https://192.0.2.1:2379
  kube-apiserver --etcd-servers https://192.0.2.1:2379 --etcd-cafile PKI/etcd-ca.crt \\
    --etcd-certfile PKI/etcd-client.crt --etcd-keyfile PKI/etcd-client.key …

PKI is STATE_DIR/pki. Copy it from the first member to those that join. Anyone with the client certificate
can read and write everything.";

const RESTORE_EXAMPLES: &str = "\
Example: skep store snapshot restore store.snapshot --state-dir /var/lib/skep/skep

Copy pki/ of the old state directory first: it has the keys for Secrets, which are encrypted in the
snapshot, and the CA that nodes and users trust. Then start `skep server` as before.";

const AFTER_RESTORE: &str = "\
If another server has a newer version of that file, copy it here before you start this one.
Otherwise, repeat any later revocations when the server runs:
  skep certificate list
  skep certificate revoke --user NAME       for a node, system:node:NAME
A certificate that is newer than the snapshot and that file is not listed until it connects. Use one of:
  skep certificate revoke --file KUBECONFIG
  skep certificate rotate-ca                invalidates all kubeconfigs

Tokens, service accounts and role bindings that were deleted after the snapshot are back. Delete them again:
  skep token list
  skep token delete ID
  kubectl get serviceaccounts,secrets,rolebindings,clusterrolebindings --all-namespaces";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
    /// The members to query [default: the store of the local server].
    #[arg(long, global = true, value_delimiter = ',', value_name = "URL,…")]
    endpoints: Vec<String>,
    /// CA certificate for verifying the members.
    #[arg(long, global = true, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate.
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Client key.
    #[arg(long, global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// The cluster's name.
    #[arg(long, global = true, default_value = "skep")]
    name: String,
    /// The server's state directory [default: /var/lib/skep/NAME].
    #[arg(long, global = true)]
    state_dir: Option<PathBuf>,
    /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(
        short,
        long,
        global = true,
        default_value = "table",
        value_name = "FORMAT"
    )]
    output: Format,
}

#[derive(Subcommand)]
enum Verb {
    /// Show the status of each member.
    Status,
    /// List the cluster's members, as seen by the first endpoint.
    Members,
    /// Reclaim the disk space of deleted data now. The store also does this in the background.
    Defrag,
    /// Save, check and restore snapshots.
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Take a backup now, as `skep server --backup-to` does on a schedule.
    #[command(after_help = "Example: skep store backup /mnt/backups --keep 7")]
    Backup {
        /// A directory, or s3://BUCKET/PREFIX.
        place: Place,
        /// Number of backups to keep.
        #[arg(long, default_value_t = 28)]
        keep: usize,
    },
    /// Run a standalone store that serves the etcd API.
    #[command(after_help = SERVE_EXAMPLES)]
    Serve(Box<Serve>),
}

#[derive(Subcommand)]
enum Snapshot {
    /// Save a snapshot of a running store, and verify its hash.
    Save {
        /// The file to create.
        file: PathBuf,
    },
    /// Verify a snapshot, and print a summary.
    Status {
        /// A Skep or etcd snapshot.
        file: PathBuf,
    },
    /// Restore a snapshot as a new cluster, into a state directory without a store.
    #[command(after_help = RESTORE_EXAMPLES)]
    Restore {
        /// A Skep or etcd snapshot.
        file: PathBuf,
        /// Do not bump the revision. Only safe if all clients restart: a client that has seen a
        /// later revision would miss changes.
        #[arg(long)]
        keep_revision: bool,
    },
}

#[derive(clap::Args)]
struct Serve {
    /// The address to listen on for clients.
    #[arg(long, default_value = "127.0.0.1:2379", value_name = "ADDRESS:PORT")]
    listen: SocketAddr,
    /// An additional subject alternative name for the serving certificate. May be repeated.
    #[arg(long = "tls-san", value_name = "NAME")]
    names: Vec<String>,
    /// The address to listen on for peers. Without it, the store has a single member.
    #[arg(long, value_name = "ADDRESS:PORT")]
    peer_listen: Option<SocketAddr>,
    /// Client URL of a member whose cluster to join. Ignored after joining.
    #[arg(long, requires = "peer_listen", value_name = "URL")]
    join: Option<String>,
    /// Compact history older than this. 0s leaves compaction to clients such as kube-apiserver.
    #[arg(long, default_value = "1h", value_parser = duration, value_name = "DURATION")]
    history: Duration,
    #[command(flatten)]
    store: settings::EmbeddedStore,
    #[command(flatten)]
    log: settings::Log,
}

pub(crate) fn run(args: Args) -> Result<ExitCode> {
    let state_dir = args
        .state_dir
        .clone()
        .unwrap_or_else(|| default_state_dir(&args.name));
    match &args.verb {
        Verb::Serve(serve) => {
            serve.log.init("skep-store")?;
            let store = serve
                .store
                .options(&state_dir, Some(serve.listen), &serve.names)?;
            let history = Some(serve.history).filter(|history| !history.is_zero());
            let peer = serve.peer_listen;
            let join = serve.join.clone();
            settings::block_on(serve_until_stopped(StoreServerOptions {
                state_dir,
                store,
                history,
                peer,
                join,
            }))
            .map(|()| ExitCode::SUCCESS)
        }
        Verb::Snapshot(Snapshot::Status { file }) => {
            warn_without_hash(file);
            let summary =
                snapshot::status(file).with_context(|| format!("read {}", file.display()))?;
            Printer::new_plain(args.output).one(&SnapshotRow::from(summary), snapshot_text)
        }
        Verb::Snapshot(Snapshot::Restore {
            file,
            keep_revision,
        }) => {
            warn_without_hash(file);
            let revocations = describe_revocations(&state_dir)?;
            skep_server::restore_store(file, &state_dir, *keep_revision)?;
            if !state_dir.join("pki").exists() {
                eprintln!(
                    "warning: copy the cluster's pki/ to {} first, or Secrets cannot be read",
                    state_dir.display()
                );
            }
            println!(
                "restored to {}: start `skep server --state-dir {0}`",
                state_dir.display()
            );
            println!("\n{revocations}\n{AFTER_RESTORE}");
            Ok(ExitCode::SUCCESS)
        }
        _ => settings::block_on(ask(args, state_dir)),
    }
}

/// Says which revocations survive a restore.
fn describe_revocations(state_dir: &std::path::Path) -> Result<String> {
    let file = state_dir.join(skep_server::LEDGER_FILE);
    let count = skep_server::count_saved_revocations(state_dir)?;
    let Ok(modified) = file.metadata().and_then(|file| file.modified()) else {
        return Ok(format!(
            "Certificates revoked after the snapshot are valid again: {} is missing.",
            file.display()
        ));
    };
    let modified = jiff::Timestamp::try_from(modified)?;
    Ok(format!(
        "The revocations in {} stay in force ({count}, saved at {modified:.0}).",
        file.display()
    ))
}

async fn serve_until_stopped(options: StoreServerOptions) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        stopped.cancel();
    });
    skep_server::serve_store(options, stop).await
}

/// Runs the subcommands that query a running store.
async fn ask(args: Args, state_dir: PathBuf) -> Result<ExitCode> {
    let credentials = Credentials {
        ca: args.cacert,
        identity: args.cert.zip(args.key),
    };
    let mut endpoints = args.endpoints;
    if endpoints.is_empty() {
        let socket = store_socket(&state_dir);
        ensure!(
            socket.exists(),
            "{} not found: start the server or, for an external store, pass --endpoints and the certificates",
            socket.display()
        );
        endpoints.push(format!("unix://{}", socket.display()));
    }
    let members = endpoints.into_iter().map(|endpoint| {
        let channel = skep_etcd::connect(&endpoint, &credentials)?;
        Ok((endpoint, channel))
    });
    let members = members.collect::<Result<Vec<_>>>()?;
    let Some((endpoint, first)) = members.first().cloned() else {
        bail!("no endpoints")
    };
    let printer = Printer::new_plain(args.output);
    match args.verb {
        Verb::Status => {
            let mut rows = Vec::new();
            for (endpoint, channel) in members {
                let asked = MaintenanceClient::new(channel)
                    .status(StatusRequest {})
                    .await;
                let status = asked
                    .map_err(refused)
                    .with_context(|| format!("query {endpoint}"))?
                    .into_inner();
                rows.push(MemberRow::of(endpoint, &status));
            }
            printer.rows(&rows, member_text)
        }
        Verb::Members => {
            let asked = ClusterClient::new(first)
                .member_list(MemberListRequest { linearizable: true })
                .await;
            let found = asked
                .map_err(refused)
                .with_context(|| format!("query {endpoint}"))?
                .into_inner()
                .members;
            let rows: Vec<PeerRow> = found.into_iter().map(PeerRow::from).collect();
            printer.rows(&rows, peer_text)
        }
        Verb::Defrag => {
            for (endpoint, channel) in members {
                let asked = MaintenanceClient::new(channel)
                    .defragment(DefragmentRequest {})
                    .await;
                asked
                    .map_err(refused)
                    .with_context(|| format!("query {endpoint}"))?;
                println!("{endpoint} is defragmented");
            }
            Ok(ExitCode::SUCCESS)
        }
        Verb::Snapshot(Snapshot::Save { file }) => {
            let summary = snapshot::save(first, &file)
                .await
                .with_context(|| format!("save {}", file.display()))?;
            printer.one(&SnapshotRow::from(summary), snapshot_text)
        }
        Verb::Backup { place, keep } => {
            let scratch = std::env::temp_dir();
            let schedule = Schedule {
                place,
                keep,
                interval: Duration::ZERO,
                scratch,
            };
            println!("{}", skep_backup::save(&first, &schedule).await?);
            Ok(ExitCode::SUCCESS)
        }
        Verb::Serve(_) | Verb::Snapshot(_) => bail!("this command does not use a running store"),
    }
}

fn refused(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotRow {
    hash: String,
    revision: u64,
    total_keys: u64,
    size_bytes: u64,
}

fn warn_without_hash(file: &std::path::Path) {
    if file
        .metadata()
        .is_ok_and(|it| !snapshot::has_hash(it.len()))
    {
        eprintln!(
            "warning: {} has no trailing hash; corruption cannot be detected",
            file.display()
        );
    }
}

impl From<snapshot::Summary> for SnapshotRow {
    fn from(summary: snapshot::Summary) -> Self {
        let snapshot::Summary {
            hash,
            revision,
            total_keys,
            size_bytes,
        } = summary;
        Self {
            hash: format!("{hash:x}"),
            revision,
            total_keys,
            size_bytes,
        }
    }
}

fn snapshot_text(row: &SnapshotRow) -> Text {
    let cells = vec![
        row.hash.clone(),
        row.revision.to_string(),
        row.total_keys.to_string(),
        size(row.size_bytes),
    ];
    table(
        &["HASH", "REVISION", "KEYS", "SIZE"],
        std::iter::once(cells),
    )
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberRow {
    endpoint: String,
    id: String,
    is_leader: bool,
    is_learner: bool,
    version: String,
    revision: i64,
    size_bytes: i64,
    used_bytes: i64,
    quota_bytes: i64,
    term: u64,
    index: u64,
    applied_index: u64,
    errors: Vec<String>,
}

impl MemberRow {
    fn of(endpoint: String, status: &skep_etcd::etcdserverpb::StatusResponse) -> Self {
        let header = status.header.unwrap_or_default();
        Self {
            endpoint,
            id: format!("{:x}", header.member_id),
            is_leader: status.leader == header.member_id,
            is_learner: status.is_learner,
            version: status.version.clone(),
            revision: header.revision,
            size_bytes: status.db_size,
            used_bytes: status.db_size_in_use,
            quota_bytes: status.db_size_quota,
            term: status.raft_term,
            index: status.raft_index,
            applied_index: status.raft_applied_index,
            errors: status.errors.clone(),
        }
    }
}

fn member_text(rows: &[MemberRow]) -> Text {
    let row = |one: &MemberRow| {
        let role = match (one.is_leader, one.is_learner) {
            (true, _) => "leader",
            (_, true) => "learner",
            _ => "follower",
        };
        let bytes = |number: i64| size(number.cast_unsigned());
        vec![
            one.endpoint.clone(),
            one.id.clone(),
            role.to_owned(),
            one.revision.to_string(),
            bytes(one.size_bytes),
            bytes(one.used_bytes),
            if one.quota_bytes == 0 {
                "-".to_owned()
            } else {
                bytes(one.quota_bytes)
            },
            one.errors.join(", "),
            one.version.clone(),
            one.term.to_string(),
            one.index.to_string(),
            one.applied_index.to_string(),
        ]
    };
    let columns = [
        "ENDPOINT", "ID", "ROLE", "REVISION", "SIZE", "USED", "QUOTA", "ERRORS", "+API", "+TERM",
        "+INDEX", "+APPLIED",
    ];
    table(&columns, rows.iter().map(row))
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct PeerRow {
    id: String,
    name: String,
    is_learner: bool,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
}

impl From<skep_etcd::etcdserverpb::Member> for PeerRow {
    fn from(member: skep_etcd::etcdserverpb::Member) -> Self {
        let skep_etcd::etcdserverpb::Member {
            id,
            name,
            peer_urls,
            client_urls,
            is_learner,
        } = member;
        Self {
            id: format!("{id:x}"),
            name,
            is_learner,
            peer_urls,
            client_urls,
        }
    }
}

fn peer_text(rows: &[PeerRow]) -> Text {
    let row = |one: &PeerRow| {
        let votes = if one.is_learner { "no" } else { "yes" };
        vec![
            one.id.clone(),
            one.name.clone(),
            votes.to_owned(),
            one.peer_urls.join(","),
            one.client_urls.join(","),
        ]
    };
    table(
        &["ID", "NAME", "VOTES", "PEERS", "CLIENTS"],
        rows.iter().map(row),
    )
}

/// Formats a size in binary units.
#[allow(clippy::cast_precision_loss, reason = "one digit is shown")]
fn size(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) => format!("{:.1} {name}", bytes as f64 / unit as f64),
        None => format!("{bytes} B"),
    }
}
