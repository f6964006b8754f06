//! `skep install`: installs a server or a node on this machine.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skep_cni::Sysctls;
use skep_join::{CaHash, Identity, Trust};
use skep_server::{Token, TokenUse};

use super::daemon::{Daemon, has_systemd};
use super::environment::ProxyVariables;
use super::machine::{Node, Server, Wait};
use super::plan::{Confirmation, Plan};
use super::{
    BINARY, DIR, Machine, OWN_BINARY, RECORD, Record, USER, is_installed_binary, lock, open,
    output, user_exists, write,
};
use super::{firewall, interfaces};
use crate::config::{self, Config};
use crate::health::NODE_HEALTH;

/// The settings that must be the same on all machines of a cluster.
const SHARED: [(&str, &str); 11] = [
    ("server", "service-cidr"),
    ("server", "cluster-cidr"),
    ("server", "node-cidr-mask-size-ipv4"),
    ("server", "node-cidr-mask-size-ipv6"),
    ("node", "service-cidr"),
    ("node", "routing"),
    ("node", "tunnel-port"),
    ("node", "mtu"),
    ("node", "encryption"),
    ("node", "cluster-domain"),
    ("node", "cluster-dns"),
];

/// TTL of the bootstrap token for a server's own node.
const OWN_TOKEN_TTL: Duration = Duration::from_mins(5);

const EXAMPLES: &str = "\
Examples:
  skep install server                              the first machine: control plane and node
  skep install server --set node.routing=vxlan --images all.tar --dry-run
  skep token create --print-install-command        run there: prints the command for nodes
  skep token create --server --print-install-command    prints the command for more servers";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    role: Role,
    /// The config file to start from [default: /etc/skep/config.yaml, if it exists].
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a flag of `skep server` or `skep node`, e.g. node.max-pods=200. May be repeated.
    #[arg(long = "set", global = true, value_name = "SECTION.KEY=VALUE", value_parser = assignment)]
    assignments: Vec<(String, String, String)>,
    /// An OCI or Docker image archive, for a node without a registry. The archive is copied, and
    /// its images are never garbage-collected. May be repeated.
    #[arg(long, global = true, value_name = "FILE")]
    images: Vec<PathBuf>,
    /// The bootstrap token to join with. It is not stored.
    #[arg(long, global = true, env = "SKEP_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Hash of the cluster CA's public key, sha256:HEX. May be repeated.
    #[arg(long = "ca-cert-hash", global = true, value_name = "HASH")]
    ca_cert_hashes: Vec<CaHash>,
    /// Do not open ufw, firewalld or nftables for the cluster.
    #[arg(long, global = true)]
    no_firewall: bool,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(clap::Subcommand)]
enum Role {
    /// Install a control plane and a node.
    #[command(after_help = "Example: skep install server --set server.tls-san=cluster.example")]
    Server {
        /// Join the cluster of these servers, https://HOST:PORT [default: create a new cluster].
        #[arg(long, value_name = "URL,…", value_delimiter = ',')]
        join: Vec<String>,
        /// Run no pods on this machine.
        #[arg(long)]
        no_node: bool,
    },
    /// Install a node.
    #[command(
        after_help = "Example: skep install node --server https://192.0.2.10:6443 --token … --ca-cert-hash sha256:…"
    )]
    Node {
        /// The API servers, https://HOST:PORT. One is enough.
        #[arg(long = "server", value_name = "URL,…", value_delimiter = ',')]
        servers: Vec<String>,
    },
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let variables = ProxyVariables::observe();
    let earlier = Record::find()?;
    variables.restore()?;
    let record = args.record(earlier.as_ref())?;
    let current = Path::new(config::PATH)
        .exists()
        .then_some(Path::new(config::PATH));
    let source = args.config.as_deref().or(current);
    let given = source.map(Config::read).transpose()?.unwrap_or_default();
    let mut config = args.complete(given.clone(), &record)?;
    // An existing installation may refer to files that only root can access.
    if record.has_server && earlier.is_none() && config.get("server", "user").is_empty() {
        config.set("server", "user", &[USER.to_owned()])?;
    }
    let mut machine = Machine::new(&config, record.has_server, record.has_node)?;
    machine.validate()?;
    check_host(&machine)?;
    let images = args.add_images(&mut config, &mut machine)?;
    // Keep the operator's comments if the config is unchanged.
    let text = match source.filter(|_| config == given) {
        Some(source) => fs::read_to_string(source)?,
        None => config.encode()?,
    };

    let mut plan = Plan::default();
    plan.add(format!("write the settings to {}", config::PATH), || {
        write(config::PATH, text.as_bytes(), 0o600)?;
        write(
            RECORD,
            serde_json::to_vec_pretty(&record)?.as_slice(),
            0o644,
        )
    });
    variables.plan_save(&mut plan);
    if Path::new(BINARY).exists() {
        ensure!(
            is_installed_binary(OWN_BINARY)?,
            "another version is installed: use `skep upgrade`"
        );
    } else {
        plan.add(format!("copy this binary to {BINARY}"), || {
            write(BINARY, open(OWN_BINARY)?, 0o755)
        });
    }
    super::plugin::plan_install(&mut plan);
    for (from, to) in &images {
        plan.add(
            format!("copy {} to {}", from.display(), to.display()),
            move || write(to, open(from)?, 0o600),
        );
    }
    if !args.no_firewall {
        firewall::plan_open(&mut plan, &machine)
            .context("inspect the firewall (--no-firewall skips this)")?;
    }
    if let Some(server) = &machine.server {
        if server.user.as_deref() == Some(USER) && !user_exists()? {
            let flags = [
                "--system",
                "--user-group",
                "--home-dir=/nonexistent",
                "--shell=/usr/sbin/nologin",
            ];
            plan.add(format!("add the system user {USER}"), move || {
                output(Command::new("useradd").args(flags).arg(USER)).map(drop)
            });
        }
        args.plan_server(&mut plan, &config, server)?;
        args.plan_start(
            &mut plan,
            &machine,
            Daemon::Server,
            &server.options.state_dir,
        );
    }
    if let Some(node) = &machine.node {
        interfaces::plan_install(&mut plan);
        args.plan_node(&mut plan, node, machine.server.as_ref())?;
        args.plan_start(&mut plan, &machine, Daemon::Node, &node.options.state_dir);
    }
    println!("The settings are valid, and all preflight checks passed.");
    if plan.propose(&args.confirmation)? {
        let _lock = lock()?;
        plan.apply().context(
            "the installation is incomplete; repeat the command, or run `skep uninstall`",
        )?;
        print_next_steps(&machine);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the `--set` flags that pass the cluster-wide settings to another machine.
pub(crate) fn shared_settings(is_for_server: bool) -> Result<String> {
    if !Path::new(RECORD).exists() {
        return Ok(String::new());
    }
    shared_flags(Config::read(Path::new(config::PATH))?, is_for_server)
}

fn shared_flags(mut config: Config, is_for_server: bool) -> Result<String> {
    share_service_cidr(&mut config)?;
    let wanted = SHARED
        .iter()
        .filter(|(section, _)| is_for_server || *section == "node");
    let values = wanted.map(|(section, key)| (section, key, config.get(section, key).join(",")));
    let set = values.filter(|(_, _, value)| !value.is_empty());
    Ok(set
        .map(|(section, key, value)| format!(" --set {section}.{key}={value}"))
        .collect())
}

fn share_service_cidr(config: &mut Config) -> Result<()> {
    set_default(
        config,
        "service-cidr",
        &config.get("server", "service-cidr"),
    )
}

/// Sets a key in the node section, unless it is already set.
fn set_default(config: &mut Config, key: &str, values: &[String]) -> Result<()> {
    if values.is_empty() || !config.get("node", key).is_empty() {
        Ok(())
    } else {
        config.set("node", key, values)
    }
}

impl Args {
    fn record(&self, earlier: Option<&Record>) -> Result<Record> {
        let (has_server, has_node) = match self.role {
            Role::Server { no_node, .. } => (true, !no_node),
            Role::Node { .. } => (false, true),
        };
        if let Some(earlier) = earlier {
            let is_same = (earlier.has_server, earlier.has_node) == (has_server, has_node);
            ensure!(
                is_same,
                "this machine is installed in another role: run `skep uninstall` first"
            );
            return Ok(Record {
                sysctls: earlier.sysctls.clone(),
                ..*earlier
            });
        }
        let sysctls = if has_node {
            Sysctls::observe()
        } else {
            Sysctls::default()
        };
        Ok(Record {
            has_server,
            has_node,
            owns_user: has_server && !user_exists()?,
            sysctls,
        })
    }

    /// Merges the flags into the config, pins values that must not change later, and derives node
    /// settings from the server's.
    fn complete(&self, mut config: Config, record: &Record) -> Result<Config> {
        let mut assigned = BTreeMap::<_, Vec<String>>::new();
        for (section, key, value) in &self.assignments {
            assigned
                .entry((section, key))
                .or_default()
                .push(value.clone());
        }
        for ((section, key), values) in assigned {
            config.set(section, key, &values)?;
        }
        if !record.has_node {
            return Ok(config);
        }
        let host = crate::node::host_name()?;
        set_default(
            &mut config,
            "name",
            &[host.split('.').next().unwrap_or_default().to_owned()],
        )?;
        set_default(&mut config, "serve-host", &[true.to_string()])?;
        set_default(&mut config, "host-paths", &[true.to_string()])?;
        match &self.role {
            Role::Node { servers } if servers.is_empty() => {}
            Role::Node { servers } => config.set("node", "server", servers)?,
            Role::Server { .. } => {
                let server: crate::server::Args = config.parse("server", &[])?;
                // The local address stays valid if the machine's address changes.
                let is_local = server.listen.ip().is_loopback() && server.listen.port() != 0;
                let address = if is_local {
                    server.listen
                } else {
                    server.options(None).context("server")?.advertise
                };
                set_default(&mut config, "server", &[format!("https://{address}")])?;
                share_service_cidr(&mut config)?;
            }
        }
        Ok(config)
    }

    /// Adds the archives' destinations to the node's settings. Returns source and destination
    /// pairs.
    fn add_images(
        &self,
        config: &mut Config,
        machine: &mut Machine,
    ) -> Result<Vec<(PathBuf, PathBuf)>> {
        let mut copies: Vec<(PathBuf, PathBuf)> = Vec::new();
        for from in &self.images {
            let node = machine
                .node
                .as_mut()
                .context("--images: a machine without a node runs no pods")?;
            let name = from.file_name().filter(|_| from.is_file());
            let to = Path::new(DIR)
                .join("images")
                .join(name.with_context(|| format!("--images: {from:?} is not a file"))?);
            ensure!(
                copies.iter().all(|(_, other)| *other != to),
                "--images: duplicate file name: {from:?}"
            );
            if !node.options.images.contains(&to) {
                node.options.images.push(to.clone());
                let all: Vec<String> = node
                    .options
                    .images
                    .iter()
                    .map(|path| path.display().to_string())
                    .collect();
                config.set("node", "image", &all)?;
            }
            copies.push((from.clone(), to));
        }
        Ok(copies)
    }

    fn plan_server<'a>(
        &self,
        plan: &mut Plan<'a>,
        config: &Config,
        server: &'a Server,
    ) -> Result<()> {
        let Role::Server { join, .. } = &self.role else {
            return Ok(());
        };
        if join.is_empty() {
            ensure!(
                self.ca_cert_hashes.is_empty(),
                "--ca-cert-hash requires --join: pass a server's URL"
            );
        } else if !skep_server::has_joined(&server.options.state_dir)? {
            let token = self
                .token
                .as_ref()
                .filter(|_| !self.ca_cert_hashes.is_empty())
                .context(NO_TOKEN)?;
            let join = join.join(",");
            let hashes = self
                .ca_cert_hashes
                .iter()
                .map(|hash| format!("--ca-cert-hash={hash}"));
            let flags: Vec<_> = [format!("--join={join}"), format!("--token={token}")]
                .into_iter()
                .chain(hashes)
                .collect();
            let args: crate::server::Args = config.parse("server", &flags)?;
            plan.add_async(format!("join the servers at {join}"), async move {
                crate::server::join(&args, &server.options).await
            });
        }
        Ok(())
    }

    fn plan_node<'a>(
        &self,
        plan: &mut Plan<'a>,
        node: &'a Node,
        server: Option<&'a Server>,
    ) -> Result<()> {
        let mut options = node.identity.clone();
        let what = format!(
            "join {} as the node {}",
            options.servers.join(","),
            options.node
        );
        if let Some(server) = server {
            plan.add_async(what, join_own_server(options, server));
            return Ok(());
        }
        options.token = self.token.clone().or(options.token);
        options.trust = Some(self.ca_cert_hashes.clone())
            .filter(|all| !all.is_empty())
            .map(Trust::Pinned)
            .or(options.trust);
        ensure!(
            options.dir.join("client.pem").exists()
                || (options.token.is_some() && options.trust.is_some()),
            NO_TOKEN
        );
        plan.add_async(what, async { Ok(Identity::join(options).await.map(drop)?) });
        Ok(())
    }

    fn plan_start<'a>(
        &self,
        plan: &mut Plan<'a>,
        machine: &'a Machine,
        daemon: Daemon,
        state_dir: &Path,
    ) {
        if has_systemd() {
            plan.add(format!("enable the unit {daemon}.service"), move || {
                daemon.enable()
            });
        }
        let network = if daemon == Daemon::Node {
            "; this enables IP forwarding and adds routes to pods"
        } else {
            ""
        };
        let what = format!(
            "start {daemon} with its data in {}{network}",
            state_dir.display()
        );
        plan.add_async(what, machine.restart(daemon, self.wait.timeout));
    }
}

const NO_TOKEN: &str =
    "joining needs --token and --ca-cert-hash: see `skep token create --print-install-command`";

async fn join_own_server(mut options: skep_join::Options, server: &Server) -> Result<()> {
    let client = server.client().await?;
    let token = Token::generate();
    skep_server::create_token(
        &client,
        &token,
        TokenUse::Node,
        Some(OWN_TOKEN_TTL),
        "for a server's own node",
    )
    .await?;
    options.token = Some(token.to_string());
    options.trust = Some(Trust::File(server.options.state_dir.join("pki/ca.crt")));
    Identity::join(options).await?;
    skep_server::delete_token(&client, token.id())
        .await
        .map(drop)
}

/// Runs the preflight checks, and reports all failures at once.
fn check_host(machine: &Machine) -> Result<()> {
    let mut problems = Vec::new();
    let mut addresses = Vec::new();
    if let (Some(server), None) = (&machine.server, Daemon::Server.process()?) {
        addresses.extend(
            [server.listen, server.options.advertise]
                .into_iter()
                .chain(server.options.peer),
        );
    }
    if let Some(Node { options, .. }) = &machine.node {
        problems.extend(
            skep_noded::check_host(options.outside_runtime.is_none())
                .err()
                .map(|e| crate::describe(&e)),
        );
        if !Path::new("/etc/hosts").exists() {
            problems.push(
                "containerd cannot start pods without /etc/hosts: echo 127.0.0.1 localhost \
                 >/etc/hosts"
                    .to_owned(),
            );
        }
        // Later, an add-on such as Multus may put its configuration first on purpose.
        if let Some(other) = options
            .cni()
            .preceding_config()
            .filter(|_| !Path::new(RECORD).exists())
        {
            problems.push(format!(
                "pods would get the network of {}: move that file away",
                other.display()
            ));
        }
        if Daemon::Node.process()?.is_none() {
            addresses.extend([
                NODE_HEALTH,
                SocketAddr::from((Ipv4Addr::UNSPECIFIED, options.kubelet_port)),
            ]);
        }
    }
    for address in addresses {
        if let Err(error) = TcpListener::bind(address) {
            problems.push(format!(
                "cannot listen on {address}: {error}; `ss -ltnp` shows what uses it"
            ));
        }
    }
    ensure!(
        problems.is_empty(),
        "this machine is not ready:\n  {}",
        problems.join("\n  ")
    );
    Ok(())
}

fn print_next_steps(machine: &Machine) {
    println!("\nSkep is installed. Check it with `skep status` and `skep doctor`.");
    if let Some(server) = &machine.server {
        println!(
            "For kubectl:   skep kubectl get nodes, or export KUBECONFIG={}",
            server.kubeconfig.display()
        );
        println!("To add nodes:  skep token create --print-install-command");
    }
    if !has_systemd() {
        println!(
            "systemd is not running: run `skep restart` after a crash or a reboot to start the daemons."
        );
    }
}

fn assignment(text: &str) -> Result<(String, String, String), String> {
    let parts = text
        .split_once('=')
        .and_then(|(name, value)| Some((name.split_once('.')?, value)));
    let ((section, key), value) = parts
        .ok_or_else(|| format!("invalid setting {text:?}: expected e.g. node.max-pods=200"))?;
    Ok((section.to_owned(), key.to_owned(), value.to_owned()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn settings(line: &str) -> Config {
        let crate::Verb::Install(args) = crate::Args::parse_from(line.split(' ')).verb else {
            panic!("{line}")
        };
        args.complete(Config::default(), &args.record(None).unwrap())
            .unwrap()
    }

    #[test]
    fn all_machines_get_the_settings_that_they_must_share() {
        let first = settings(
            "skep install server --set server.service-cidr=10.1.0.0/16 \
             --set server.cluster-cidr=10.2.0.0/16 --set node.routing=vxlan --set node.max-pods=9",
        );
        assert_eq!(first.get("node", "server"), ["https://127.0.0.1:6443"]);
        assert_eq!(first.get("node", "service-cidr"), ["10.1.0.0/16"]);
        let for_nodes = " --set node.service-cidr=10.1.0.0/16 --set node.routing=vxlan";
        assert_eq!(shared_flags(first.clone(), false).unwrap(), for_nodes);
        let for_servers =
            " --set server.service-cidr=10.1.0.0/16 --set server.cluster-cidr=10.2.0.0/16";
        assert_eq!(
            shared_flags(first, true).unwrap(),
            format!("{for_servers}{for_nodes}")
        );
        let tunnel = " --set node.tunnel-port=4790 --set node.encryption=wireguard";
        assert_eq!(
            shared_flags(settings(&format!("skep install server{tunnel}")), false).unwrap(),
            tunnel
        );
        for (section, key) in SHARED {
            Config::default().set(section, key, &[]).unwrap();
        }
    }

    #[test]
    fn the_token_is_not_stored() {
        let text = settings("skep install node --server https://a:1 --token abcdef.secret")
            .encode()
            .unwrap();
        assert!(
            text.contains("https://a:1") && !text.contains("secret"),
            "{text}"
        );
    }
}
