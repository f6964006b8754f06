//! The network namespace, the CPUs and the files that the proxies and their clients share.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use skep_testkit::Netns;
use tempfile::TempDir;

const NETNS: &str = "skep-bench-ingress";
/// The certificate and its key. HAProxy finds the key by this name.
pub(super) const CHAIN: &str = "tls.pem";
pub(super) const KEY: &str = "tls.pem.key";
const THIS_THREAD: Pid = Pid::from_raw(0);

pub(super) struct Lab {
    netns: Netns,
    directory: TempDir,
    proxy_cpu: usize,
    load_cpus: Vec<usize>,
}

impl Lab {
    /// Creates the namespace, and a certificate for the host of the first route.
    pub(super) fn create() -> Result<Lab> {
        let allowed = sched_getaffinity(THIS_THREAD)?;
        let mut load_cpus: Vec<usize> = (0..CpuSet::count())
            .filter(|cpu| allowed.is_set(*cpu) == Ok(true))
            .collect();
        ensure!(load_cpus.len() >= 2, "the benchmark needs two CPUs");
        let proxy_cpu = load_cpus.remove(load_cpus.len() - 1);
        Netns::remove_stale(NETNS)?;
        let lab = Lab {
            netns: Netns::create(NETNS)?,
            directory: tempfile::tempdir()?,
            proxy_cpu,
            load_cpus,
        };
        let (host, _) = super::route(0);
        let mut command = Command::new("openssl");
        command.args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
        ]);
        command.args([
            "-subj",
            &format!("/CN={host}"),
            "-addext",
            &format!("subjectAltName=DNS:{host}"),
        ]);
        command.args([
            "-addext",
            "basicConstraints=CA:FALSE",
            "-out",
            CHAIN,
            "-keyout",
            KEY,
        ]);
        read(command.current_dir(&lab.directory))?;
        Ok(lab)
    }

    /// The number of threads of the client, and of workers of the backend.
    pub(super) fn threads(&self) -> usize {
        (self.load_cpus.len() / 2).clamp(1, 4)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a file, and returns its path.
    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        fs::write(self.path(name), content).with_context(|| format!("write {name}"))?;
        Ok(self.path(name))
    }

    /// Runs `f` in the namespace, on the proxies' CPU. Its threads and processes inherit both.
    pub(super) fn on_proxy_cpu<T: Send>(&self, f: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.on(&[self.proxy_cpu], f)
    }

    /// Like [`Lab::on_proxy_cpu`], on the other CPUs.
    pub(super) fn on_load_cpus<T: Send>(&self, f: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.on(&self.load_cpus, f)
    }

    fn on<T: Send>(&self, cpus: &[usize], f: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let mut set = CpuSet::new();
        cpus.iter().try_for_each(|cpu| set.set(*cpu))?;
        self.netns.enter(|| {
            sched_setaffinity(THIS_THREAD, &set)?;
            f()
        })?
    }
}

/// Runs a command to completion, and returns its stdout.
pub(super) fn read(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("start {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}
