//! `skep upgrade --cluster`: upgrades all machines, one at a time (ADR 285).

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use semver::Version;
use skep_netmodel::slice::Slice;

use super::remote::{Binary, Host, Installed, Remote};
use crate::health::check_api;
use crate::host::machine::{client, in_time, readiness};
use crate::host::plan::Plan;
use crate::host::{BINARY, OWN_BINARY, admin_kubeconfig, drain, output, version};
use crate::settings::{block_on, duration};

/// How many machines are probed at the same time.
const PROBES: usize = 16;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The flags that need `--cluster`.
#[derive(clap::Args)]
#[command(next_help_heading = "All machines")]
#[group(id = "cluster-flags")]
pub(super) struct Args {
    /// Upgrade all servers and then all nodes, one at a time, over SSH. Check the cluster after
    /// each, and roll all of them back on a failure.
    #[arg(long)]
    pub(super) cluster: bool,
    /// The shell command that reaches a machine. It gets an IP address and a command line. The user
    /// must be root, or have sudo without a password.
    #[arg(
        long,
        requires = "cluster",
        default_value = "ssh -a -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=30",
        value_name = "COMMAND"
    )]
    ssh: String,
    /// Leave out this node, or the server at this address. May be repeated.
    #[arg(long, requires = "cluster", value_name = "NODE|ADDRESS")]
    skip: Vec<String>,
    /// The delay before each check, in which probes of pods can fail.
    #[arg(long, requires = "cluster", default_value = "10s", value_parser = duration, value_name = "DURATION")]
    settle: Duration,
    /// Do not check the pods of this namespace. May be repeated.
    #[arg(long, requires = "cluster", value_name = "NAME")]
    ignore_namespace: Vec<String>,
    /// A shell command that must succeed here after each machine. It gets SKEP_ADDRESS and
    /// SKEP_NODE.
    #[arg(long, requires = "cluster", value_name = "COMMAND")]
    check: Option<String>,
}

struct Upgrade<'a> {
    args: &'a super::Args,
    kubeconfig: PathBuf,
    remote: Remote<'a>,
}

/// A machine, what it ran at the start, and the binary for it.
struct Target<'a> {
    host: Host,
    installed: Installed,
    new: &'a Binary,
}

pub(super) fn run(args: &super::Args) -> Result<ExitCode> {
    let kubeconfig = args
        .kubeconfig
        .clone()
        .map_or_else(admin_kubeconfig, |path| Ok(Some(path)))?;
    let kubeconfig = kubeconfig
        .context("--cluster needs an administrator's --kubeconfig, or root on a server")?;
    let (binaries, version) = read_binaries(&args.binary)?;
    let remote = Remote {
        ssh: &args.all.ssh,
        version,
        timeout: args.wait.timeout,
    };
    let upgrade = Upgrade {
        args,
        kubeconfig,
        remote,
    };
    let targets = block_on(upgrade.observe(&binaries)).context("nothing was changed")?;
    if args.rollback {
        upgrade.roll_back_all(&targets)
    } else {
        upgrade.upgrade_all(&targets)
    }?;
    Ok(ExitCode::SUCCESS)
}

/// Prints progress, and continues even if the terminal is gone.
pub(super) fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Returns the binary for each architecture, and their version.
fn read_binaries(paths: &[PathBuf]) -> Result<(BTreeMap<&'static str, Binary>, Version)> {
    let mut binaries = BTreeMap::new();
    for path in paths {
        let binary = Binary::read(
            &path
                .canonicalize()
                .with_context(|| format!("find {}", path.display()))?,
        )?;
        let architecture = binary.architecture;
        ensure!(
            binaries.insert(architecture, binary).is_none(),
            "--binary: more than one is for {architecture}"
        );
    }
    if let Some(native) = binaries.get(std::env::consts::ARCH) {
        let version = version(&native.path)?;
        return Ok((binaries, version));
    }
    // This path stays valid when this machine is upgraded.
    binaries.insert(std::env::consts::ARCH, Binary::read(Path::new(OWN_BINARY))?);
    Ok((binaries, env!("CARGO_PKG_VERSION").parse()?))
}

impl Upgrade<'_> {
    /// Lists the machines in the order of the upgrade, and logs in to each.
    async fn observe<'a>(&self, binaries: &'a BTreeMap<&str, Binary>) -> Result<Vec<Target<'a>>> {
        let client = client(&self.kubeconfig).await?;
        let slices = Api::<Slice>::namespaced(client.clone(), "default");
        let slice = slices.get("kubernetes").await.context("list the servers")?;
        let mut servers = BTreeSet::from_iter(slice.servers().map(|server| server.ip()));
        // The embedded store also knows the servers that are down. A sole member may have an old
        // address.
        let members = in_time(skep_server::list_servers(&client))
            .await
            .ok()
            .filter(|members| members.len() > 1);
        let members = members
            .iter()
            .flatten()
            .filter_map(|member| member.address.parse::<SocketAddr>().ok());
        servers.extend(members.map(|member| member.ip()));
        let nodes = Api::<Node>::all(client.clone())
            .list(&ListParams::default())
            .await
            .context("list the nodes")?
            .items;
        let needs_ready = !self.args.force && !self.args.rollback;
        let hosts = plan_hosts(&servers, &nodes, &self.args.all.skip, needs_ready)?;
        let probe = async |host: Host| {
            let installed = self
                .remote
                .probe(&host)
                .await
                .with_context(|| format!("{host} (see --ssh and --skip)"))?;
            let Installed {
                architecture,
                version,
                ..
            } = &installed;
            let new = binaries.get(architecture.as_str());
            let new = new.with_context(|| format!("{host} needs a --binary for {architecture}"))?;
            super::check_version(version).with_context(|| host.to_string())?;
            ensure!(
                *version <= self.remote.version,
                "{host} runs {version}: run this command with that version"
            );
            if let Some(node) = host
                .node
                .as_ref()
                .filter(|_| self.args.drain && installed.digest != new.digest)
            {
                drain::check(client.clone(), node).await?;
            }
            Ok(Target {
                host,
                installed,
                new,
            })
        };
        futures::stream::iter(hosts)
            .map(probe)
            .buffered(PROBES)
            .try_collect()
            .await
    }

    fn upgrade_all(&self, targets: &[Target]) -> Result<()> {
        let begun = std::cell::Cell::new(0);
        let to = &self.remote.version;
        let mut plan = Plan::default();
        for target @ Target {
            host, installed, ..
        } in targets
        {
            let what = match target.is_current() {
                true => format!("check that {host} runs {to}"),
                false => format!(
                    "upgrade {host} from {} to {to}, and check the cluster",
                    installed.version
                ),
            };
            plan.add_async(what, async {
                begun.set(begun.get() + 1);
                self.upgrade(target).await
            });
        }
        if !plan.propose(&self.args.confirmation)? {
            return Ok(());
        }
        let Err(error) = plan.apply() else {
            say(&format!("\nAll {} machines run {to}.", targets.len()));
            return Ok(());
        };
        // It may quote a node.
        let failure = crate::describe(&error).replace(char::is_control, " ");
        say(&format!("\nRolling back, because this failed: {failure}"));
        let changed: Vec<_> = targets[..begun.get()]
            .iter()
            .filter(|target| !target.is_current())
            .collect();
        let advice = "continue with --cluster --rollback (see --skip)";
        self.plan_rollback(&changed).apply().with_context(|| {
            format!("upgrade failed ({failure}), and so did the rollback; {advice}")
        })?;
        match targets.iter().filter(|target| target.is_current()).count() {
            0 => bail!("upgrade failed, and was rolled back: {failure}"),
            kept => bail!(
                "upgrade failed: {failure}; {kept} machines run {to} since an earlier run (see --rollback)"
            ),
        }
    }

    fn roll_back_all(&self, targets: &[Target]) -> Result<()> {
        if let Some(target) = targets
            .iter()
            .find(|target| target.is_current() && !target.installed.has_previous)
        {
            bail!("{} has no upgrade to roll back (see --skip)", target.host);
        }
        let targets: Vec<_> = targets.iter().collect();
        let plan = self.plan_rollback(&targets);
        if plan.propose(&self.args.confirmation)? {
            plan.apply()
        } else {
            Ok(())
        }
    }

    /// Nodes go first, and a failure stops the rest, so that no node is newer than its servers.
    fn plan_rollback<'a>(&'a self, targets: &'a [&'a Target<'a>]) -> Plan<'a> {
        let mut plan = Plan::default();
        for Target { host, new, .. } in targets.iter().rev() {
            plan.add_async(
                format!("roll back {host}, unless it runs another binary"),
                async move {
                    if self.remote.probe(host).await?.digest == new.digest {
                        return self
                            .remote
                            .skep(host, new, true, "upgrade --yes --rollback")
                            .await;
                    }
                    // A second rollback would undo the first, which may not have restarted the
                    // daemons.
                    self.remote
                        .skep(
                            host,
                            new,
                            false,
                            &format!("upgrade --yes --force --binary={BINARY}"),
                        )
                        .await
                },
            );
        }
        plan
    }

    async fn upgrade(&self, target: &Target<'_>) -> Result<()> {
        let Target { host, new, .. } = target;
        let drained = host
            .node
            .as_deref()
            .filter(|_| self.args.drain && !target.is_current());
        let mut uncordon = None;
        let outcome = async {
            if let Some(node) = drained {
                let client = client(&self.kubeconfig).await?;
                uncordon = (!drain::check(client.clone(), node).await?).then_some(node);
                drain::drain(client, node, self.remote.timeout).await?;
            }
            let before = self.retry(async || self.pods(host).await).await?;
            let words = if self.args.force {
                "upgrade --yes --force"
            } else {
                "upgrade --yes"
            };
            self.remote
                .skep(host, new, target.is_current(), words)
                .await?;
            if !target.is_current() {
                tokio::time::sleep(self.args.all.settle).await;
            }
            self.retry(async || self.check(host, &before).await).await?;
            self.run_check_command(host)
        }
        .await;
        let Some(node) = uncordon else { return outcome };
        let uncordoned = self
            .retry(async || drain::uncordon(client(&self.kubeconfig).await?, node).await)
            .await;
        outcome.and(uncordoned.with_context(|| format!("uncordon {node}")))
    }

    /// The machine has checked its own daemons. This is the view of the rest of the cluster.
    async fn check(&self, host: &Host, before: &[Pod]) -> Result<()> {
        check_api(&self.kubeconfig).await?;
        if let Some(node) = &host.node {
            readiness(
                &Api::<Node>::all(client(&self.kubeconfig).await?)
                    .get(node)
                    .await?,
            )?;
        }
        let broken = broken_pods(before, &self.pods(host).await?);
        ensure!(
            broken.is_empty(),
            "pods are no longer ready (see --ignore-namespace): {}",
            broken.join(", ")
        );
        Ok(())
    }

    fn run_check_command(&self, host: &Host) -> Result<()> {
        let Some(check) = &self.args.all.check else {
            return Ok(());
        };
        let mut command = Command::new("timeout");
        command.args([
            "--verbose",
            &self.remote.timeout.as_secs_f64().to_string(),
            "sh",
            "-c",
            check,
        ]);
        command
            .env("SKEP_ADDRESS", host.address.to_string())
            .env("SKEP_NODE", host.node.as_deref().unwrap_or(""));
        output(&mut command).map(drop).map_err(|error| {
            anyhow!(
                "--check failed{}",
                error
                    .to_string()
                    .trim_start_matches("timeout")
                    .trim_end_matches(": ")
            )
        })
    }

    async fn pods(&self, host: &Host) -> Result<Vec<Pod>> {
        let Some(node) = &host.node else {
            return Ok(Vec::new());
        };
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let mut pods = Api::<Pod>::all(client(&self.kubeconfig).await?)
            .list(&on_node)
            .await?
            .items;
        pods.retain(|pod| {
            !self
                .args
                .all
                .ignore_namespace
                .contains(&pod.namespace().unwrap_or_default())
        });
        Ok(pods)
    }

    /// The kubeconfig's server may be the one that has just restarted.
    async fn retry<T>(&self, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let began = Instant::now();
        loop {
            let outcome = in_time(attempt()).await;
            if outcome.is_ok() || began.elapsed() > self.remote.timeout {
                return outcome;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Target<'_> {
    fn is_current(&self) -> bool {
        self.installed.digest == self.new.digest
    }
}

/// Orders the machines: servers by address, then nodes as listed.
fn plan_hosts(
    servers: &BTreeSet<IpAddr>,
    nodes: &[Node],
    skip: &[String],
    needs_ready: bool,
) -> Result<Vec<Host>> {
    let server = |&address| Host {
        address,
        has_server: true,
        node: None,
        machine_id: None,
    };
    let mut hosts: Vec<_> = servers.iter().map(server).collect();
    let mut unused: BTreeSet<&String> = skip.iter().collect();
    let mut is_skipped = |name: &String| {
        unused.remove(name);
        skip.contains(name)
    };
    for node in nodes {
        let name = node.name_any();
        // A node reports its own addresses, so anything but an IP address is ignored.
        let addresses = node
            .status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses
            .filter(|one| one.type_ == "InternalIP")
            .filter_map(|one| one.address.parse().ok());
        let addresses: Vec<IpAddr> = addresses.collect();
        let server = hosts[..servers.len()]
            .iter_mut()
            .find(|host| addresses.contains(&host.address));
        let address = server
            .as_ref()
            .map(|server| server.address)
            .or(addresses.first().copied());
        if address.is_some_and(|address| is_skipped(&address.to_string())) {
            continue;
        }
        if is_skipped(&name) {
            let Some(Host { address, .. }) = server else {
                continue;
            };
            bail!(
                "node {name} has the address of a server: to leave out both, use --skip {address}"
            );
        }
        let address = address.with_context(|| format!("node {name} has no address"))?;
        ensure!(
            !needs_ready || readiness(node).is_ok(),
            "node {name} is not ready: fix it, or use --skip"
        );
        let machine_id = node
            .status
            .as_ref()
            .and_then(|status| status.node_info.as_ref());
        let node = Some(name);
        let machine_id = Some(
            machine_id
                .map(|info| info.machine_id.clone())
                .unwrap_or_default(),
        );
        match server.filter(|server| server.node.is_none()) {
            Some(server) => (server.node, server.machine_id) = (node, machine_id),
            None => hosts.push(Host {
                address,
                has_server: false,
                node,
                machine_id,
            }),
        }
    }
    hosts.retain(|host| !is_skipped(&host.address.to_string()));
    ensure!(
        unused.is_empty(),
        "--skip: no node or server is called {unused:?}"
    );
    Ok(hosts)
}

/// Names the pods that were ready, should still be running, and are not ready.
fn broken_pods(before: &[Pod], after: &[Pod]) -> Vec<String> {
    let is_ready = |pod: &&Pod| {
        let mut conditions = pod
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    };
    let was_ready: BTreeSet<_> = before.iter().filter(is_ready).map(Pod::uid).collect();
    // Other pods may finish at any time.
    let keeps_running = |pod: &&Pod| {
        let policy = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.restart_policy.as_deref());
        pod.metadata.deletion_timestamp.is_none() && policy.is_none_or(|policy| policy == "Always")
    };
    let broken = after
        .iter()
        .filter(keeps_running)
        .filter(|pod| was_ready.contains(&pod.uid()) && !is_ready(pod));
    broken.map(drain::full_name).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, address: &str, ready: &str) -> Node {
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address}],
            "conditions": [{"type": "Ready", "status": ready}],
        });
        skep_codec::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
    }

    fn order(nodes: &[Node], skip: &[&str]) -> String {
        let servers = ["192.0.2.2", "192.0.2.1"]
            .map(|address| address.parse().unwrap())
            .into();
        match plan_hosts(
            &servers,
            nodes,
            &skip.iter().map(ToString::to_string).collect::<Vec<_>>(),
            true,
        ) {
            Ok(hosts) => hosts
                .iter()
                .map(Host::to_string)
                .collect::<Vec<_>>()
                .join(", "),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn servers_come_first_and_each_machine_once() {
        let nodes = [
            node("a", "192.0.2.3", "True"),
            node("b", "192.0.2.2", "True"),
        ];
        assert_eq!(
            order(&nodes, &[]),
            "server 192.0.2.1, server b (192.0.2.2), node a (192.0.2.3)"
        );
        assert_eq!(order(&nodes, &["a", "192.0.2.1"]), "server b (192.0.2.2)");
        assert!(order(&nodes, &["b"]).ends_with("use --skip 192.0.2.2"));
        assert_eq!(
            order(&nodes, &["192.0.2.2", "192.0.2.3"]),
            "server 192.0.2.1"
        );
        assert_eq!(
            order(&nodes, &["c"]),
            r#"--skip: no node or server is called {"c"}"#
        );
    }

    #[test]
    fn unusable_nodes_are_refused_or_skipped() {
        let down = [node("a", "192.0.2.3", "Unknown")];
        assert_eq!(
            order(&down, &[]),
            "node a is not ready: fix it, or use --skip"
        );
        assert_eq!(order(&down, &["a"]), "server 192.0.2.1, server 192.0.2.2");
        assert_eq!(
            order(&[node("a", "-v", "True")], &[]),
            "node a has no address"
        );
    }

    #[test]
    fn only_pods_that_lost_their_readiness_are_broken() {
        let pod = |uid: &str, ready: &str, spec: &Value| -> Pod {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            let metadata = json!({"namespace": "n", "name": uid, "uid": uid});
            skep_codec::from_value(json!({"metadata": metadata, "spec": spec, "status": status}))
                .unwrap()
        };
        let server = json!({"containers": []});
        let job = json!({"containers": [], "restartPolicy": "Never"});
        let before = [
            ("a", "True"),
            ("b", "False"),
            ("c", "True"),
            ("d", "True"),
            ("gone", "True"),
        ];
        let before = before.map(|(uid, ready)| pod(uid, ready, &server));
        let after = [
            ("a", "False", &server),
            ("b", "False", &server),
            ("c", "True", &server),
            ("d", "False", &job),
        ];
        assert_eq!(
            broken_pods(
                &before,
                &after.map(|(uid, ready, spec)| pod(uid, ready, spec))
            ),
            ["n/a"]
        );
    }
}
