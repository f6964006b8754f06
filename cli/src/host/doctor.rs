//! `skep doctor`: sends real traffic along each network path of this node, and diagnoses failures.
//! Probe pods from a DaemonSet would need the scheduler, the API and an image, which may be what is
//! broken.

mod paths;
mod probe;
mod running;

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use nix::fcntl::{Flock, FlockArg};
use serde::Serialize;
use skep_cni::CniError;
use skep_inspect::v1;
use skep_net::{Format, Printer, Text, table};

use self::paths::ProbeContext;
use self::probe::Pod;
use super::daemon::{Daemon, RUN_DIR};
use super::machine::{Node, in_time};
use super::{Machine, Record};
use crate::describe;

/// The default number of other nodes to probe.
const PEERS_MAX: usize = 16;
const LOCK_TIMEOUT_S: u32 = 60;

#[derive(clap::Args)]
#[command(after_help = "Examples:
  skep doctor
  skep doctor --node worker-7 --outside 198.51.100.1:443 -o json

Two temporary pods without containers send the traffic. The exit code is 1 if a path fails.
If Skep is not installed, all nodes that run on this machine are tested.")]
pub(crate) struct Args {
    /// Probe the paths to this node. May be repeated [default: the 16 nodes after this one, by
    /// name].
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
    /// A TCP server outside the cluster [default: a query to the node's first DNS server].
    #[arg(long, value_name = "ADDRESS:PORT")]
    outside: Option<SocketAddr>,
    /// Test only the node with this socket, /var/lib/skep/NAME/run/skep.sock.
    #[arg(long, env = "SKEP_SOCKET", value_name = "FILE")]
    socket: Option<PathBuf>,
    /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

/// The result for one path.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Check {
    /// The node at which the path starts, if several are tested.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    pub(super) path: String,
    pub(super) result: Verdict,
    detail: String,
    #[serde(flatten)]
    pub(super) diagnosis: Option<Diagnosis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Ok,
    Failed,
    /// There is nothing to probe.
    Skipped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Diagnosis {
    pub(super) cause: String,
    /// The command that fixes it.
    pub(super) fix: String,
}

/// The daemon's view of the network.
struct Datapath {
    differences: Vec<v1::Difference>,
    remotes: Vec<v1::Remote>,
    routes: Vec<v1::Route>,
    services: Vec<v1::Service>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let checks = match (Record::find()?, &args.socket) {
        (_, Some(socket)) => examine_machine(&running::enter(socket)?, args)?,
        (Some(record), None) => examine_machine(&record.machine()?, args)?,
        (None, None) => examine_running(args)?,
    };
    let _success = Printer::new_plain(args.output.clone()).rows(&checks, text)?;
    if matches!(args.output, Format::Table | Format::Wide) {
        let mut all: Vec<&Diagnosis> = Vec::new();
        for diagnosis in checks.iter().filter_map(|check| check.diagnosis.as_ref()) {
            if !all.contains(&diagnosis) {
                println!("\nCause: {}\nFix:   {}", diagnosis.cause, diagnosis.fix);
                all.push(diagnosis);
            }
        }
    }
    Ok(
        if checks.iter().any(|check| check.result == Verdict::Failed) {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        },
    )
}

/// Probes the paths that need no other node and no outside host.
pub(super) async fn quick(machine: &Machine, node: &Node) -> Result<Vec<Check>> {
    examine(machine, node, None).await
}

fn examine_machine(machine: &Machine, args: &Args) -> Result<Vec<Check>> {
    let node = machine
        .node
        .as_ref()
        .context("this machine runs no pods: run `skep doctor` on a node")?;
    crate::settings::block_on(examine(machine, node, Some(args)))
}

/// Tests the nodes that were started without `skep install`, one after the other.
fn examine_running(args: &Args) -> Result<Vec<Check>> {
    let sockets = running::sockets();
    ensure!(
        !sockets.is_empty(),
        "Skep is not installed on this machine, and no node runs here: see `skep install --help`"
    );

    let mut all = Vec::new();
    for socket in &sockets {
        let machine = running::enter(socket)?;
        let name = machine.node.as_ref().map(|node| node.options.name.clone());
        // The paths to a node that `--node` names start at the others.
        if sockets.len() > 1 && args.nodes.iter().any(|it| Some(it) == name.as_ref()) {
            continue;
        }

        let node = name.filter(|_| sockets.len() > 1);
        for check in examine_machine(&machine, args)? {
            let node = node.clone();
            all.push(Check { node, ..check });
        }
    }
    ensure!(
        !all.is_empty(),
        "--node names all nodes of this machine: choose one with --socket"
    );
    Ok(all)
}

async fn examine(machine: &Machine, node: &Node, args: Option<&Args>) -> Result<Vec<Check>> {
    let _one_at_a_time = lock().await?;
    let cni = node.options.cni();
    let prepared = async {
        let datapath = in_time(observe(&cni.socket, args.is_some())).await?;
        anyhow::Ok((datapath, [Pod::create(&cni, 1)?, Pod::create(&cni, 2)?]))
    };
    let (datapath, pods) = match prepared.await {
        Ok(prepared) => prepared,
        Err(error) => return Ok(vec![Check::failed("new pod", &error, no_pod(&error))]),
    };
    let api = if node.identity.servers.is_empty() {
        None
    } else {
        Some(in_time(node.client()).await.map(|(_, version)| version))
    };
    let cx = ProbeContext::new(machine, node, &datapath, &pods, api);
    let mut probes = cx.local();
    if let Some(args) = args {
        probes.extend(cx.remote(
            &choose_peers(&datapath.remotes, &node.options.name, &args.nodes)?,
            args.outside,
        ));
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = probes.into_iter().map(|probe| scope.spawn(probe)).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().ok().context("a probe panicked"))
            .collect()
    })
}

/// Runs share the IDs of their pods. Only root can open the file, and so hold the lock.
async fn lock() -> Result<Flock<File>> {
    let path = format!("{RUN_DIR}/doctor.lock");
    let open = || {
        File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path)
    };
    let mut file = std::fs::create_dir_all(RUN_DIR)
        .and_then(|()| open())
        .with_context(|| format!("open {path}"))?;
    for _ in 0..LOCK_TIMEOUT_S {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((busy, _)) => file = busy,
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    bail!("another `skep doctor` or `skep status` holds {path}")
}

/// Services and differences take time in a large cluster, and are only read `in_full`.
async fn observe(socket: &std::path::Path, in_full: bool) -> Result<Datapath> {
    let daemon = skep_inspect::connect(socket).await?;
    let remotes = skep_inspect::fetch(&daemon, "ipcache", &[]).await?;
    let routes = skep_inspect::fetch(&daemon, "route", &[]).await?;
    let (mut differences, mut services) = Default::default();
    if in_full {
        differences = skep_inspect::fetch(&daemon, "verify", &[]).await?;
        services = skep_inspect::fetch(&daemon, "service", &[("brief", "true")]).await?;
    }
    Ok(Datapath {
        differences,
        remotes,
        routes,
        services,
    })
}

fn no_pod(error: &anyhow::Error) -> Diagnosis {
    if error
        .downcast_ref::<CniError>()
        .is_some_and(|error| error.code == CniError::POOL_EXHAUSTED)
    {
        return Diagnosis::new(
            "all addresses of the node's pod CIDR are in use",
            "move pods to other nodes: kubectl drain",
        );
    }
    Diagnosis::new(
        format!(
            "the node's daemon does not attach pods; see `{}`",
            Daemon::Node.log_command()
        ),
        "skep restart",
    )
}

/// The pod CIDRs of the `named` nodes. By default each node probes its successors, so that all
/// together cover the cluster.
fn choose_peers<'a>(
    remotes: &'a [v1::Remote],
    own: &str,
    named: &[String],
) -> Result<Vec<&'a v1::Remote>> {
    let mut peers: Vec<_> = remotes
        .iter()
        .filter(|remote| remote.kind == "pods" && remote.node != own)
        .collect();
    peers.sort_by_key(|peer| (peer.node.as_str() < own, peer.node.as_str()));
    let mut names: Vec<&String> = peers.iter().map(|peer| &peer.node).collect();
    names.dedup();
    for name in named {
        ensure!(
            names.contains(&name),
            "--node: {name:?} is not another node of this cluster"
        );
    }
    names.truncate(PEERS_MAX);
    peers.retain(|peer| {
        if named.is_empty() {
            names.contains(&&peer.node)
        } else {
            named.contains(&peer.node)
        }
    });
    Ok(peers)
}

fn text(checks: &[Check]) -> Text {
    let row = |check: &Check| {
        let result = match check.result {
            Verdict::Ok => "ok",
            Verdict::Failed => "FAILED",
            Verdict::Skipped => "skipped",
        };
        let cells = [check.path.clone(), result.to_owned(), check.detail.clone()];
        check.node.clone().into_iter().chain(cells).collect()
    };
    if checks.iter().any(|check| check.node.is_some()) {
        table(
            &["NODE", "PATH", "RESULT", "DETAIL"],
            checks.iter().map(row),
        )
    } else {
        table(&["PATH", "RESULT", "DETAIL"], checks.iter().map(row))
    }
}

impl Check {
    fn new(
        path: impl Into<String>,
        outcome: Result<String>,
        diagnose: impl FnOnce() -> Diagnosis,
    ) -> Self {
        match outcome {
            Ok(detail) => Check {
                node: None,
                path: path.into(),
                result: Verdict::Ok,
                detail,
                diagnosis: None,
            },
            Err(error) => Check::failed(path, &error, diagnose()),
        }
    }

    fn failed(path: impl Into<String>, error: &anyhow::Error, diagnosis: Diagnosis) -> Self {
        Check {
            node: None,
            path: path.into(),
            result: Verdict::Failed,
            detail: describe(error),
            diagnosis: Some(diagnosis),
        }
    }

    fn skipped(path: impl Into<String>, reason: impl Into<String>) -> Self {
        Check {
            node: None,
            path: path.into(),
            result: Verdict::Skipped,
            detail: reason.into(),
            diagnosis: None,
        }
    }
}

impl Diagnosis {
    fn new(cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Diagnosis {
            cause: cause.into(),
            fix: fix.into(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_node_probes_its_successors_in_both_families() {
        let remote = |number: usize| v1::Remote {
            kind: "pods".into(),
            node: format!("n{:02}", number / 2),
            ..Default::default()
        };
        let remotes: Vec<_> = (0..80).map(remote).collect();
        let names = |named: &[String]| -> Result<Vec<String>> {
            Ok(choose_peers(&remotes, "n30", named)?
                .iter()
                .map(|peer| peer.node.clone())
                .collect())
        };
        let chosen = names(&[]).unwrap();
        assert_eq!(
            (chosen.len(), chosen[0].as_str(), chosen[31].as_str()),
            (2 * PEERS_MAX, "n31", "n06")
        );
        assert_eq!(names(&["n20".into()]).unwrap(), ["n20", "n20"]);
        names(&["n30".into()]).unwrap_err();
    }
}
