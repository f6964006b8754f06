//! This machine's daemons: their configuration and health checks.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1 as core;
use kube::{Api, Client};
use serde_json::json;
use skep_server::{ServerEntry, StoreOptions};

use super::daemon::Daemon;
use super::plan::Plan;
use crate::config::Config;
use crate::health::{check_api, check_datapath};

const READY_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The `--timeout` flag.
#[derive(clap::Args)]
pub(super) struct Wait {
    /// Timeout for each daemon to become ready, and for pods to be evicted.
    #[arg(long, global = true, default_value = "5m", value_parser = crate::settings::duration, value_name = "DURATION")]
    pub(super) timeout: Duration,
}

pub(crate) struct Machine {
    pub(super) server: Option<Server>,
    pub(super) node: Option<Node>,
}

pub(super) struct Server {
    pub(super) options: skep_server::Options,
    pub(super) listen: SocketAddr,
    pub(super) kubeconfig: PathBuf,
    pub(super) user: Option<String>,
}

pub(super) struct Node {
    pub(super) options: skep_noded::Options,
    pub(super) identity: skep_join::Options,
}

impl Machine {
    pub(crate) fn new(config: &Config, has_server: bool, has_node: bool) -> Result<Self> {
        let server = || -> Result<_> {
            let args: crate::server::Args = config.parse("server", &[])?;
            Ok(Server {
                options: args.options(None).context("server")?,
                listen: args.listen,
                kubeconfig: args.kubeconfig(),
                user: args.user,
            })
        };
        let node = || -> Result<_> {
            let args: crate::node::Args = config.parse("node", &[])?;
            let options = args.options().context("node")?;
            Ok(Node {
                identity: args.identity(&options),
                options,
            })
        };
        Ok(Machine {
            server: has_server.then(server).transpose()?,
            node: has_node.then(node).transpose()?,
        })
    }

    /// Runs the checks that flag parsing does not cover.
    pub(crate) fn validate(&self) -> Result<()> {
        if let Some(node) = &self.node {
            node.options.validate().context("node")?;
        }
        let Some(Server { options, user, .. }) = &self.server else {
            return Ok(());
        };
        ensure!(
            options.state_dir.is_absolute(),
            "server.state-dir must be an absolute path"
        );
        let is_shared = self
            .node
            .as_ref()
            .is_some_and(|node| node.options.state_dir.starts_with(&options.state_dir));
        ensure!(
            !is_shared || user.as_ref().is_none_or(|user| user == "root"),
            "server.user would own the node's files: set node.state-dir to a directory outside {:?}",
            options.state_dir
        );
        let files = [
            (
                "encryption-provider-config",
                options.encryption_config.as_ref(),
            ),
            ("scheduler-config", options.scheduler_config.as_ref()),
            (
                "authentication-config",
                options.access.authentication_config.as_ref(),
            ),
            (
                "authentication-token-webhook-config-file",
                options.access.token_webhook.as_ref(),
            ),
            (
                "authorization-config",
                options.access.authorization_config.as_ref(),
            ),
            (
                "admission-control-config-file",
                options.access.admission_config.as_ref(),
            ),
            (
                "audit-policy-file",
                options.audit.as_ref().map(|audit| &audit.policy),
            ),
        ];
        for (key, file) in files
            .into_iter()
            .filter_map(|(key, file)| Some((key, file?)))
        {
            ensure!(
                file.is_absolute() && file.is_file(),
                "server.{key}: {file:?} is not the absolute path of a file"
            );
        }
        let is_same = self
            .node
            .as_ref()
            .is_none_or(|node| node.options.service_cidrs == options.service_cidrs);
        ensure!(
            is_same,
            "node.service-cidr must be the same as server.service-cidr: {:?}",
            options.service_cidrs
        );
        Ok(())
    }

    /// The installed daemons, in start order.
    pub(super) fn daemons(&self) -> impl Iterator<Item = Daemon> {
        Daemon::installed(self.server.is_some(), self.node.is_some())
    }

    pub(super) fn state_dirs(&self) -> Vec<&Path> {
        let node = self
            .node
            .iter()
            .map(|node| node.options.state_dir.as_path());
        let mut dirs: Vec<_> = node
            .chain(
                self.server
                    .iter()
                    .map(|server| server.options.state_dir.as_path()),
            )
            .collect();
        dirs.dedup();
        dirs
    }

    /// Restarts the daemons one at a time.
    pub(super) fn plan_restart<'a>(&'a self, plan: &mut Plan<'a>, timeout: Duration) {
        for daemon in self.daemons() {
            plan.add_async(
                format!("restart {daemon}, and wait until it is ready"),
                self.restart(daemon, timeout),
            );
        }
    }

    /// Returns once the new process is ready, and fails as soon as it exits.
    pub(super) async fn restart(&self, daemon: Daemon, timeout: Duration) -> Result<()> {
        let process = daemon.restart()?;
        let began = Instant::now();
        let started = Timestamp::now();
        loop {
            let outcome = self.check(daemon, Some(started)).await;
            if !process.is_some_and(|process| process.is_running()) {
                bail!(
                    "{daemon} exited: {} (see `{}`)",
                    daemon.last_log_line(),
                    daemon.log_command()
                );
            }
            if outcome.is_ok() || began.elapsed() > timeout {
                return outcome.with_context(|| {
                    format!("{daemon} is not ready (see `{}`)", daemon.log_command())
                });
            }
            tokio::time::sleep(READY_INTERVAL).await;
        }
    }

    /// Checks a daemon's health. A node must have sent a heartbeat after `since`.
    pub(super) async fn check(&self, daemon: Daemon, since: Option<Timestamp>) -> Result<()> {
        match (daemon, &self.server, &self.node) {
            (Daemon::Server, Some(server), _) => in_time(server.check()).await,
            (Daemon::Node, _, Some(node)) => in_time(node.check(since)).await,
            _ => bail!("{daemon} is not installed"),
        }
    }
}

impl Server {
    /// Returns a client with admin credentials.
    pub(super) async fn client(&self) -> Result<Client> {
        client(&self.kubeconfig).await
    }

    pub(super) fn has_own_store(&self) -> bool {
        matches!(self.options.store, StoreOptions::Embedded(_))
    }

    /// Returns this store member and the others. There are no members with an external etcd, or if
    /// no other server can join.
    pub(super) async fn members(&self) -> Result<(Option<ServerEntry>, Vec<ServerEntry>)> {
        let Some(peer) = self.options.peer.filter(|_| self.has_own_store()) else {
            return Ok((None, Vec::new()));
        };
        let mut others = in_time(skep_server::list_servers(&self.client().await?)).await?;
        let own = others
            .iter()
            .position(|member| member.address == peer.to_string());
        // A sole member may still be listed under an old address.
        let own = own
            .or((others.len() == 1).then_some(0))
            .map(|at| others.remove(at));
        Ok((own, others))
    }

    async fn check(&self) -> Result<()> {
        check_api(&self.kubeconfig).await?;
        let (own, _) = self.members().await?;
        ensure!(
            own.is_none_or(|own| own.role != "learner"),
            "its store is still catching up"
        );
        Ok(())
    }
}

/// Exempts a server's IP address from the HTTP proxy if it is reachable, as the node's daemon does.
async fn prefer_direct(server: &str) {
    let address = server.trim_start_matches("https://").trim_end_matches('/');
    let Ok(parsed) = address.parse::<std::net::SocketAddr>() else {
        return;
    };
    let host = parsed.ip().to_string();
    let port = parsed.port();
    if skep_outbound::proxy_for(skep_outbound::Protocol::Https, &host, port).is_some()
        && let Ok(Ok(_)) =
            tokio::time::timeout(CONNECT_TIMEOUT, skep_outbound::connect(None, &host, port)).await
    {
        skep_outbound::exempt(address);
    }
}

impl Node {
    /// Returns a client with the node's credentials for the first reachable server, and its
    /// version.
    pub(super) async fn client(&self) -> Result<(Client, String)> {
        let dir = &self.identity.dir;
        let mut last = anyhow!("no server is known");
        let learned = std::fs::read_to_string(dir.join("servers")).unwrap_or_default();
        for server in self
            .identity
            .servers
            .iter()
            .map(String::as_str)
            .chain(learned.lines())
        {
            prefer_direct(server).await;
            let pair = dir.join("client.pem");
            let kubeconfig = serde_json::from_value(json!({
                "clusters": [{
                    "name": "a",
                    "cluster": {"server": server, "certificate-authority": dir.join("ca.crt")},
                }],
                "users": [{
                    "name": "a",
                    "user": {"client-certificate": pair, "client-key": pair},
                }],
                "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
                "current-context": "a",
            }))?;
            let client = crate::admin::client(kubeconfig)
                .await
                .context("read the node's certificate")?;
            match tokio::time::timeout(CONNECT_TIMEOUT, client.apiserver_version()).await {
                Ok(Ok(version)) => return Ok((client, version.git_version)),
                Ok(Err(error)) => last = anyhow!(error).context(format!("query {server}")),
                Err(_) => last = anyhow!("{server} is not responding"),
            }
        }
        Err(last)
    }

    async fn check(&self, since: Option<Timestamp>) -> Result<()> {
        check_datapath().await?;
        let (client, _) = self.client().await?;
        let name = &self.options.name;
        if since.is_some() {
            let lease = Api::<Lease>::namespaced(client.clone(), "kube-node-lease")
                .get(name)
                .await?;
            let renewed = lease
                .spec
                .and_then(|spec| spec.renew_time)
                .map(|time| time.0);
            ensure!(renewed >= since, "the node has not sent a heartbeat");
        }
        readiness(&Api::<core::Node>::all(client).get(name).await?)
    }
}

/// Returns the reason as an error if the Node is not ready.
pub(super) fn readiness(node: &core::Node) -> Result<()> {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions
        .find(|condition| condition.type_ == "Ready")
        .context("the Node has no status")?;
    ensure!(
        ready.status == "True",
        "{}",
        ready.message.as_deref().unwrap_or("the Node is not ready")
    );
    Ok(())
}

pub(super) async fn client(kubeconfig: &Path) -> Result<Client> {
    crate::admin::client(skep_kubeconfig::read(Some(kubeconfig))?).await
}

pub(super) async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(REQUEST_TIMEOUT, request)
        .await
        .ok()
        .context("request timed out")?
}
