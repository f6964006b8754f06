//! The members of a store, each in its own process.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use skep_etcd::Credentials;
use skep_etcd::etcdserverpb::kv_client::KvClient;
use skep_etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use skep_etcd::etcdserverpb::{RangeRequest, StatusRequest, StatusResponse};
use skep_testkit::{Process, free_ports};
use tempfile::TempDir;
use tonic::transport::Channel;

use super::WITHIN;
use crate::server::Measured;

/// Number of clients that share a connection.
const CLIENTS_PER_CONNECTION: usize = 8;
/// The data is of no use afterwards, and the last member would wait for the others.
const GRACE: Duration = Duration::ZERO;
const POLL: Duration = Duration::from_millis(100);
/// In the first member's `pki/`, as Skep names them.
const CREDENTIALS: [&str; 3] = ["etcd-ca.crt", "etcd-client.crt", "etcd-client.key"];

/// The store under test.
pub(super) enum Program {
    Skep(PathBuf),
    Etcd(PathBuf),
}

pub(super) struct Cluster {
    program: Program,
    /// Client and peer ports of each member.
    ports: Vec<[u16; 2]>,
    processes: Vec<Process>,
    dir: TempDir,
}

impl Measured for Cluster {
    fn processes(&self) -> &[Process] {
        &self.processes
    }
}

impl Cluster {
    /// Starts up to three members, and waits until all of them vote.
    pub(super) async fn start(program: Program, members: usize) -> Result<Cluster> {
        let ports = free_ports::<6>()?.as_chunks().0[..members].to_vec();
        let mut cluster = Cluster {
            program,
            ports,
            processes: Vec::new(),
            dir: tempfile::tempdir()?,
        };
        if let Program::Etcd(_) = cluster.program {
            write_credentials(&cluster.pki(0))?;
        }
        for member in 0..members {
            let is_skep = matches!(cluster.program, Program::Skep(_));
            if is_skep && member > 0 {
                fs::create_dir_all(cluster.pki(member))?;
                for file in fs::read_dir(cluster.pki(0))? {
                    let file = file?;
                    fs::copy(file.path(), cluster.pki(member).join(file.file_name()))?;
                }
            }
            cluster.processes.push(cluster.spawn(member)?);
            // etcd's members start together.
            if is_skep {
                cluster.wait_for(member).await?;
            }
        }
        for member in 0..members {
            cluster.wait_for(member).await?;
        }
        Ok(cluster)
    }

    pub(super) fn name(&self) -> &'static str {
        match self.program {
            Program::Skep(_) => "skep",
            Program::Etcd(_) => "etcd",
        }
    }

    /// The name and the end of the log, for an error.
    pub(super) fn describe(&self) -> String {
        let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        format!(
            "{}, whose log ends with:\n{}",
            self.name(),
            lines[lines.len().saturating_sub(10)..].join("\n")
        )
    }

    /// A new connection to a member.
    pub(super) fn channel(&self, member: usize) -> Result<Channel> {
        let [ca, certificate, key] = CREDENTIALS.map(|name| self.pki(0).join(name));
        let credentials = Credentials {
            ca: Some(ca),
            identity: Some((certificate, key)),
        };
        Ok(skep_etcd::connect(
            &url(self.ports[member][0]),
            &credentials,
        )?)
    }

    /// An open connection for each client. The first ones go to the leader.
    pub(super) async fn connect(&self, clients: usize) -> Result<Vec<Channel>> {
        let leader = self.leader().await?;
        let mut connections = Vec::new();
        for number in 0..clients.div_ceil(CLIENTS_PER_CONNECTION) {
            let channel = self.channel((leader + number) % self.ports.len())?;
            read(channel.clone()).await?;
            connections.extend(std::iter::repeat_n(channel, CLIENTS_PER_CONNECTION));
        }
        connections.truncate(clients);
        Ok(connections)
    }

    pub(super) async fn leader(&self) -> Result<usize> {
        for member in 0..self.ports.len() {
            let status = self.status(member).await?;
            if status
                .header
                .is_some_and(|header| header.member_id == status.leader)
            {
                return Ok(member);
            }
        }
        anyhow::bail!("no leader")
    }

    /// `kill -9`.
    pub(super) fn kill(&mut self, member: usize) -> Result<()> {
        let child = self.processes[member].child();
        child.kill()?;
        child.wait().map(drop).context("wait for a killed member")
    }

    /// Starts a killed member again.
    pub(super) async fn resume(&mut self, member: usize) -> Result<()> {
        self.processes[member] = self.spawn(member)?;
        self.wait_for(member).await
    }

    async fn status(&self, member: usize) -> Result<StatusResponse> {
        Ok(MaintenanceClient::new(self.channel(member)?)
            .status(StatusRequest {})
            .await?
            .into_inner())
    }

    /// Waits until a member answers a linearizable read, and votes.
    async fn wait_for(&mut self, member: usize) -> Result<()> {
        let began = Instant::now();
        loop {
            let is_read = matches!(
                tokio::time::timeout(10 * POLL, read(self.channel(member)?)).await,
                Ok(Ok(()))
            );
            if is_read && !self.status(member).await?.is_learner {
                return Ok(());
            }
            let runs = self.processes[member].try_wait()?.is_none();
            ensure!(
                runs && began.elapsed() < WITHIN,
                "member {member} failed to start: {}",
                self.describe()
            );
            tokio::time::sleep(POLL).await;
        }
    }

    fn pki(&self, member: usize) -> PathBuf {
        self.dir.path().join(format!("{member}/pki"))
    }

    fn spawn(&self, member: usize) -> Result<Process> {
        let mut command = match &self.program {
            Program::Skep(skep) => self.skep(skep, member),
            Program::Etcd(etcd) => self.etcd(etcd, member),
        };
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("log"))?;
        Process::spawn(
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log),
            GRACE,
        )
    }

    fn skep(&self, program: &Path, member: usize) -> Command {
        let [listen, peer] = self.ports[member].map(|port| format!("127.0.0.1:{port}"));
        let mut command = Command::new(program);
        command
            .args(["store", "--state-dir"])
            .arg(self.dir.path().join(member.to_string()));
        command.args(["serve", "--log", "warn", "--listen", &listen]);
        if self.ports.len() > 1 {
            command.args(["--peer-listen", &peer]);
        }
        if member > 0 {
            command.args(["--join", &url(self.ports[0][0])]);
        }
        command
    }

    fn etcd(&self, program: &Path, member: usize) -> Command {
        let [listen, peer] = self.ports[member].map(url);
        let all: Vec<String> = (0..)
            .zip(&self.ports)
            .map(|(name, ports)| format!("{name}={}", url(ports[1])))
            .collect();
        let mut command = Command::new(program);
        command
            .arg("--data-dir")
            .arg(self.dir.path().join(format!("{member}/etcd")));
        command.args([
            "--name",
            &member.to_string(),
            "--logger",
            "zap",
            "--log-level",
            "error",
        ]);
        command.args([
            "--listen-client-urls",
            &listen,
            "--advertise-client-urls",
            &listen,
        ]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        command.args(["--initial-cluster", &all.join(",")]);
        // With this, gRPC has the clients' port to itself, which is faster. 3.4.23 lacks it.
        let help = Command::new(program).arg("--help").output();
        let help = help
            .map(|help| [help.stdout, help.stderr].concat())
            .unwrap_or_default();
        if String::from_utf8_lossy(&help).contains("--listen-client-http-urls") {
            command.args(["--listen-client-http-urls", "http://127.0.0.1:0"]);
        }
        for prefix in ["--", "--peer-"] {
            command.arg(format!("{prefix}client-cert-auth"));
            for (flag, name) in ["trusted-ca-file", "cert-file", "key-file"]
                .into_iter()
                .zip(CREDENTIALS)
            {
                command
                    .arg(format!("{prefix}{flag}"))
                    .arg(self.pki(0).join(name));
            }
        }
        command
    }
}

fn url(port: u16) -> String {
    format!("https://127.0.0.1:{port}")
}

async fn read(channel: Channel) -> Result<()> {
    KvClient::new(channel)
        .range(RangeRequest {
            key: "any".into(),
            ..RangeRequest::default()
        })
        .await?;
    Ok(())
}

/// Writes a CA, and a certificate that etcd's members and their clients share.
fn write_credentials(dir: &Path) -> Result<()> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(DnType::CommonName, "bench-ca");
    let ca = CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    )?;
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()])?;
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let texts = [
        ca.pem(),
        params.signed_by(&key, &ca)?.pem(),
        key.serialize_pem(),
    ];
    fs::create_dir_all(dir)?;
    CREDENTIALS
        .into_iter()
        .zip(texts)
        .try_for_each(|(name, text)| Ok(fs::write(dir.join(name), text)?))
}
