//! Runs the steps of an upgrade on one machine of the cluster, over SSH.
//!
//! A machine may be compromised, so its output is bounded and stripped of control characters.

use std::fmt;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use semver::Version;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::Command;

use crate::host::{BINARY, DIR, PREVIOUS, open};

/// Holds the new binary while it runs `skep upgrade`.
const STAGED: &str = "/opt/skep/skep.staged";
/// Runs its argument as root, whatever the user and the login shell.
const AS_ROOT: &str = r#"sh -c 'exec $([ "$(id -u)" = 0 ] || echo sudo -n) sh -euc "$0"'"#;
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
const TIMEOUT_MIN: Duration = Duration::from_secs(120);

/// A machine with a server, a node, or both.
pub(super) struct Host {
    pub(super) address: IpAddr,
    pub(super) has_server: bool,
    /// The name of its Node.
    pub(super) node: Option<String>,
    /// The `/etc/machine-id` that its Node reports.
    pub(super) machine_id: Option<String>,
}

/// The binary that a machine's daemons run.
#[derive(Debug)]
pub(super) struct Installed {
    /// As `uname -m` prints it.
    pub(super) architecture: String,
    /// SHA-256, in hexadecimal.
    pub(super) digest: String,
    pub(super) version: Version,
    pub(super) has_previous: bool,
    pub(super) machine_id: String,
}

/// A binary to install.
pub(super) struct Binary {
    pub(super) path: PathBuf,
    /// As `uname -m` prints it.
    pub(super) architecture: &'static str,
    /// SHA-256, in hexadecimal.
    pub(super) digest: String,
}

/// How to reach machines, and what to tell their `skep upgrade`.
pub(super) struct Remote<'a> {
    /// A shell command that takes an address and a command line.
    pub(super) ssh: &'a str,
    /// The version of the new binaries.
    pub(super) version: Version,
    /// The timeout of each daemon.
    pub(super) timeout: Duration,
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.has_server { "server" } else { "node" };
        match &self.node {
            Some(name) => write!(f, "{role} {name} ({})", self.address),
            None => write!(f, "{role} {}", self.address),
        }
    }
}

impl Binary {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let mut header = [0; 20];
        // A file that is too short is not an ELF file either.
        let _ = open(path)?.read_exact_at(&mut header, 0);
        // `e_machine` of elf(5).
        let architecture = match header {
            [0x7f, b'E', b'L', b'F', .., 62, 0] => "x86_64",
            [0x7f, b'E', b'L', b'F', .., 183, 0] => "aarch64",
            _ => bail!("{} is not a binary for amd64 or arm64", path.display()),
        };
        let digest = skep_oci::digest(&std::fs::read(path)?).replace("sha256:", "");
        Ok(Binary {
            path: path.to_owned(),
            architecture,
            digest,
        })
    }
}

impl Remote<'_> {
    /// Changes nothing on the machine. Waits for an upgrade that has outlived its connection.
    pub(super) async fn probe(&self, host: &Host) -> Result<Installed> {
        let script = format!(
            "[ -x {BINARY} ] || {{ echo Skep was not installed with skep install; exit 1; }}; flock {DIR} true; \
             echo $(uname -m) $(sha256sum <{BINARY}) $({BINARY} --version) id=$(cat /etc/machine-id 2>/dev/null) \
             $(ls {PREVIOUS} 2>/dev/null)"
        );
        let line = self.run(host, &script, Stdio::null(), |_| ()).await?;
        let installed =
            decode_installed(&line).with_context(|| format!("unexpected response: {line:?}"))?;
        // A node could report the address of a machine in another cluster.
        let is_the_node = host
            .machine_id
            .as_ref()
            .is_none_or(|id| *id == installed.machine_id);
        ensure!(
            is_the_node,
            "the machine at this address is not the node: its /etc/machine-id differs"
        );
        Ok(installed)
    }

    /// Runs a command of the new binary. Copies it first, unless it is the installed one.
    pub(super) async fn skep(
        &self,
        host: &Host,
        new: &Binary,
        is_installed: bool,
        words: &str,
    ) -> Result<()> {
        let words = format!("{words} --timeout={}ms", self.timeout.as_millis());
        let (script, input) = if is_installed {
            (format!("{BINARY} {words}"), Stdio::null())
        } else {
            let digest = &new.digest;
            let version = &self.version;
            let script = format!(
                "rm -f {STAGED}; trap \"rm -f {STAGED}\" EXIT; cat >{STAGED}; \
                 [ \"$(sha256sum <{STAGED})\" = \"{digest}  -\" ] || {{ echo the copy of the binary is damaged; exit 1; }}; \
                 chmod 755 {STAGED}; \
                 [ \"$({STAGED} --version)\" = \"skep {version}\" ] || {{ echo the binary is not skep {version}; exit 1; }}; \
                 {STAGED} {words}"
            );
            (script, open(&new.path)?.into())
        };
        let progress = |line: &str| {
            if line.starts_with("done in") || line.starts_with("skep: ") {
                super::cluster::say(&format!("  {}: {line}", host.address));
            }
        };
        self.run(host, &script, input, progress).await.map(drop)
    }

    /// Runs a script without single quotes as root. Returns the last line of its output.
    async fn run(
        &self,
        host: &Host,
        script: &str,
        input: Stdio,
        show: impl Fn(&str),
    ) -> Result<String> {
        ensure!(!script.contains('\''), "cannot quote {script:?}");
        let ssh = if is_local(host.address)? {
            "shift; exec sh -c"
        } else {
            self.ssh
        };
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg(format!("exec 2>&1; {ssh} \"$@\""))
            .arg("sh");
        command
            .arg(host.address.to_string())
            .arg(format!("{AS_ROOT} '{script}'"));
        let mut child = command
            .stdin(input)
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start sh")?;
        let output = child.stdout.take().expect("it is piped");
        let finish = async {
            let mut lines = BufReader::new(output.take(OUTPUT_BYTES_MAX)).split(b'\n');
            let mut last = String::new();
            while let Some(line) = lines.next_segment().await? {
                let line = String::from_utf8_lossy(&line).replace(char::is_control, "");
                show(&line);
                last = if line.is_empty() { last } else { line };
            }
            drop(lines);
            let status = child.wait().await?;
            ensure!(
                status.success(),
                "{} ({status})",
                last.trim_start_matches("skep: ")
            );
            Ok(last)
        };
        // The copy, the snapshot, and two daemons that may both be rolled back.
        let timeout = self.timeout.saturating_mul(6).max(TIMEOUT_MIN);
        tokio::time::timeout(timeout, finish)
            .await
            .ok()
            .with_context(|| format!("no result after {timeout:?}"))?
    }
}

fn is_local(address: IpAddr) -> Result<bool> {
    let mut own = nix::ifaddrs::getifaddrs()
        .context("list this machine's addresses")?
        .filter_map(|one| one.address);
    Ok(own.any(|one| match address {
        IpAddr::V4(address) => one.as_sockaddr_in().is_some_and(|one| one.ip() == address),
        IpAddr::V6(address) => one.as_sockaddr_in6().is_some_and(|one| one.ip() == address),
    }))
}

fn decode_installed(line: &str) -> Option<Installed> {
    let words: Vec<&str> = line.split(' ').collect();
    let [
        architecture,
        digest,
        "-",
        "skep",
        version,
        id,
        ref previous @ ..,
    ] = words[..]
    else {
        return None;
    };
    let architecture = architecture.to_owned();
    let digest = digest.to_owned();
    let version = version.parse().ok()?;
    let machine_id = id.strip_prefix("id=")?.to_owned();
    Some(Installed {
        architecture,
        digest,
        version,
        has_previous: previous == [PREVIOUS],
        machine_id,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Probes a machine that is reached through this command.
    fn probe(ssh: &str) -> Result<Installed> {
        let address = "2001:db8::1".parse().unwrap();
        let machine_id = Some("1".to_owned());
        let remote = Remote {
            ssh,
            version: Version::new(0, 2, 0),
            timeout: Duration::ZERO,
        };
        crate::settings::block_on(remote.probe(&Host {
            address,
            has_server: false,
            node: None,
            machine_id,
        }))
    }

    #[test]
    fn a_probe_reads_the_last_line() {
        let found =
            probe("echo Welcome; echo aarch64 ab - skep 0.1.0 id=1 /opt/skep/skep.previous; true")
                .unwrap();
        assert_eq!(
            (&*found.architecture, &*found.digest, found.version.minor),
            ("aarch64", "ab", 1)
        );
        assert!(
            found.has_previous
                && !probe("echo x86_64 ab - skep 0.1.0 id=1; true")
                    .unwrap()
                    .has_previous
        );
        let other = probe("echo x86_64 ab - skep 0.1.0 id=2; true").unwrap_err();
        assert!(other.to_string().contains("is not the node"), "{other}");
    }

    #[test]
    fn output_is_bounded_and_harmless() {
        // `yes` fails when its output is closed, long before the timeout.
        let error = probe("yes").unwrap_err().to_string();
        assert!(
            error.contains("(exit status: ") || error.contains("(SIGPIPE)"),
            "{error}"
        );
        let error = probe(r"printf '\033[1mdenied\n\n'; false").unwrap_err();
        assert_eq!(error.to_string(), "[1mdenied (exit status: 1)");
    }

    #[test]
    fn a_binary_is_an_elf_file() {
        assert_eq!(
            Binary::read(Path::new("/bin/sh")).unwrap().architecture,
            std::env::consts::ARCH
        );
        let error = Binary::read(Path::new("/dev/null"))
            .map(drop)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("is not a binary for amd64 or arm64"),
            "{error}"
        );
    }
}
