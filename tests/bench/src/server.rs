//! A control plane in its own process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use kube::client::ConfigExt;
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use skep_testkit::{Netns, Process, wait_until};
use tempfile::TempDir;

use crate::connection::Endpoint;

/// The number of servers that this process has started. Each has its own network namespace.
static STARTED: AtomicUsize = AtomicUsize::new(0);

pub(crate) const MIB: f64 = 1024.0 * 1024.0;
/// Time for a server to finish background work after startup or many writes.
pub(crate) const IDLE_WAIT: Duration = Duration::from_secs(3);
/// The advertised address.
const ADVERTISE: &str = "192.0.2.1";
const WITHIN: Duration = Duration::from_secs(300);
const KUBECONFIG: &str = "admin.kubeconfig";
/// Clock ticks per second in the kernel's statistics (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;
const GRACE: Duration = Duration::from_secs(20);

/// `skep server` with an empty store.
pub(crate) struct Server {
    process: Process,
    config: Config,
    _netns: Netns,
    dir: TempDir,
}

impl Server {
    pub(crate) async fn start(skep: &Path) -> Result<Self> {
        Self::start_with(skep, &[]).await
    }

    /// The same with more arguments.
    pub(crate) async fn start_with(skep: &Path, args: &[&str]) -> Result<Self> {
        Self::start_as(Command::new(skep), args).await
    }

    /// The same with a command that runs `skep`, such as a profiler.
    pub(crate) async fn start_as(mut command: Command, args: &[&str]) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let log = dir.path().join("log");
        // Nodes would be in this namespace. The clients here use loopback.
        let netns = Netns::create(&format!(
            "skep-bench-{}-{}",
            std::process::id(),
            STARTED.fetch_add(1, Ordering::Relaxed)
        ))?;
        netns.ip(&["address", "add", ADVERTISE, "dev", "lo"])?;
        command.args([
            "server",
            "--name",
            "bench",
            "--listen",
            "127.0.0.1:0",
            "--log",
            "warn",
        ]);
        command
            .args(["--advertise", &format!("{ADVERTISE}:6443")])
            .arg("--netns")
            .arg(netns.path());
        command.arg("--state-dir").arg(dir.path()).args(args);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log)?);
        let mut process = Process::spawn(&mut command, GRACE)?;
        let kubeconfig = dir.path().join(KUBECONFIG);
        wait_until("the server's kubeconfig", WITHIN, || {
            Ok(process.try_wait()?.is_some() || kubeconfig.exists())
        })?;
        let ended = || fs::read_to_string(&log).unwrap_or_default();
        let kubeconfig = Kubeconfig::read_from(&kubeconfig).with_context(ended)?;
        let config =
            Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        Ok(Self {
            process,
            config,
            _netns: netns,
            dir,
        })
    }

    /// Connects with the administrator's certificate.
    pub(crate) fn endpoint(&self) -> Result<Endpoint> {
        let address = self
            .config
            .cluster_url
            .authority()
            .context("the server has no address")?
            .to_string();
        Ok(Endpoint::new(address, self.config.rustls_client_config()?))
    }

    /// The administrator's kubeconfig.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join(KUBECONFIG)
    }
}

/// A server whose cost is measured.
pub(crate) trait Measured: Sync {
    /// All processes, including the store.
    fn processes(&self) -> &[Process];

    /// Resident memory in bytes.
    fn rss(&self) -> Result<f64> {
        self.processes()
            .iter()
            .map(|process| memory(process.id(), "VmRSS:"))
            .sum()
    }

    /// CPU time since startup.
    fn cpu(&self) -> Result<Duration> {
        self.processes()
            .iter()
            .map(|process| cpu_of(&process.id().to_string()))
            .sum()
    }
}

impl Measured for Server {
    fn processes(&self) -> &[Process] {
        std::slice::from_ref(&self.process)
    }
}

/// A field of a process's status, in bytes.
pub(crate) fn memory(process: u32, field: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .with_context(|| format!("no {field}"))?;
    Ok(line.trim().trim_end_matches(" kB").trim().parse::<f64>()? * 1024.0)
}

/// The CPU time of a process (`self` is this one) since its start.
pub(crate) fn cpu_of(process: &str) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The process name in parentheses may contain anything. User and system time are the 14th and
    // 15th fields.
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    let ticks: u64 = fields
        .iter()
        .skip(11)
        .take(2)
        .map(|ticks| ticks.parse::<u64>().unwrap_or(0))
        .sum();
    Ok(Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND))
}
