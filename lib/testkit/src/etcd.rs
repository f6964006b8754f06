//! An etcd for tests.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::{Process, free_ports, wait_until};

/// A cluster of one etcd, without TLS. Its data is removed at the end.
pub struct Etcd {
    program: PathBuf,
    dir: PathBuf,
    client: SocketAddr,
    peer: SocketAddr,
    process: Option<Process>,
}

impl Etcd {
    /// Starts the `etcd` binary in a directory.
    ///
    /// # Errors
    /// etcd does not start in time.
    pub fn start(directory: &Path) -> Result<Etcd> {
        Etcd::with_data(
            directory,
            &std::env::temp_dir().join(format!("skep-etcd-{:x}", rand::random::<u64>())),
        )
    }

    /// Like [`Etcd::start`], with an existing data directory.
    ///
    /// # Errors
    /// etcd does not start in time.
    pub fn with_data(directory: &Path, dir: &Path) -> Result<Etcd> {
        let [client, peer] = free_ports()?.map(|port| (Ipv4Addr::LOCALHOST, port).into());
        let mut etcd = Etcd {
            program: directory.join("etcd"),
            dir: dir.to_owned(),
            client,
            peer,
            process: None,
        };
        etcd.resume()?;
        Ok(etcd)
    }

    /// The client endpoint.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.client)
    }

    /// Kills the process, as a crash does.
    ///
    /// # Errors
    /// The process cannot be killed or reaped.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            process.child().kill().context("kill etcd")?;
            process.child().wait().context("wait for etcd")?;
        }
        Ok(())
    }

    /// Restarts etcd with its data, and waits until it is healthy.
    ///
    /// # Errors
    /// etcd does not start in time.
    pub fn resume(&mut self) -> Result<()> {
        let client = self.endpoint();
        let peer = format!("http://{}", self.peer);
        let mut command = Command::new(&self.program);
        command
            .arg("--data-dir")
            .arg(&self.dir)
            .args(["--name", "test", "--log-level", "error"]);
        command.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        command.args(["--initial-cluster", &format!("test={peer}")]);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = Process::spawn(&mut command, Duration::from_secs(5))?;
        let healthy = || {
            anyhow::ensure!(process.try_wait()?.is_none(), "etcd ended");
            Ok(is_healthy(self.client).unwrap_or(false))
        };
        wait_until("etcd", Duration::from_secs(60), healthy)?;
        self.process = Some(process);
        Ok(())
    }
}

fn is_healthy(address: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.contains(r#""health":"true""#))
}

impl Drop for Etcd {
    fn drop(&mut self) {
        drop(self.process.take());
        if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            tracing::warn!(dir = %self.dir.display(), %error, "failed to remove etcd's data");
        }
    }
}
