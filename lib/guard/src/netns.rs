//! Creates network namespaces and connects them, with iproute2.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use nix::sched::{CloneFlags, setns};

/// A named network namespace whose loopback is up. Dropping it removes the namespace if it was
/// created here.
pub struct Netns {
    name: String,
    /// Whether the namespace remains when this value is dropped.
    kept: bool,
}

impl Netns {
    /// Creates the namespace `name` in `/run/netns`.
    ///
    /// # Errors
    /// The namespace already exists, or the caller is not root.
    pub fn create(name: &str) -> Result<Netns> {
        ip(&["netns", "add", name])?;
        let netns = Netns {
            name: name.to_owned(),
            kept: false,
        };
        ip(&["-n", name, "link", "set", "lo", "up"])?;
        Ok(netns)
    }

    /// Creates a namespace that remains until [`Netns::remove_stale`].
    ///
    /// # Errors
    /// As for [`Netns::create`].
    pub fn make(name: &str) -> Result<()> {
        let mut netns = Netns::create(name)?;
        netns.kept = true;
        Ok(())
    }

    /// An existing namespace, by name or absolute path. It is not removed on drop.
    #[must_use]
    pub fn existing(name: &str) -> Netns {
        Netns {
            name: name.to_owned(),
            kept: true,
        }
    }

    /// Removes the namespace `name` if an earlier run left one.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn remove_stale(name: &str) -> Result<()> {
        if !PathBuf::from("/run/netns").join(name).exists() {
            return Ok(());
        }
        ip(&["netns", "del", name])
    }

    /// Its name in iproute2.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The path of its file.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    /// A command that runs in the namespace. Unlike `ip netns exec`, it does not change the mounts.
    ///
    /// # Errors
    /// The namespace does not exist.
    pub fn command(&self, program: &str) -> Result<Command> {
        let file = self.open()?;
        let mut command = Command::new(program);
        let enter =
            move || setns(file.as_fd(), CloneFlags::CLONE_NEWNET).map_err(std::io::Error::from);
        // SAFETY: between fork and exec the closure makes one system call, on a descriptor that it
        // owns.
        unsafe { command.pre_exec(enter) };
        Ok(command)
    }

    /// Runs `f` on a new thread in the namespace. Sockets that it creates stay in the namespace.
    ///
    /// # Errors
    /// The namespace does not exist or cannot be entered.
    ///
    /// # Panics
    /// If `f` panics.
    pub fn enter<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T> {
        let file = self.open()?;
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || -> Result<T> {
                setns(file.as_fd(), CloneFlags::CLONE_NEWNET).context("enter network namespace")?;
                Ok(f())
            });
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs `ip -n NAME …`.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn ip(&self, args: &[&str]) -> Result<()> {
        ip(&[&["-n", self.name.as_str()], args].concat())
    }

    fn open(&self) -> Result<File> {
        File::open(self.path()).with_context(|| format!("open network namespace {}", self.name))
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        if let Err(error) = ip(&["netns", "del", &self.name]) {
            tracing::warn!(netns = self.name, %error, "failed to remove network namespace");
        }
    }
}

/// One end of a veth pair.
pub struct VethEnd<'a> {
    /// The namespace of this end.
    pub netns: &'a Netns,
    /// The name of its interface.
    pub device: &'a str,
    /// Its address and prefix length.
    pub address: (Ipv4Addr, u8),
}

/// Creates a veth pair between two namespaces and adds the addresses. It disappears when either
/// namespace is removed.
///
/// # Errors
/// `ip` fails.
pub fn connect(a: &VethEnd<'_>, b: &VethEnd<'_>) -> Result<()> {
    ip(&[
        "link",
        "add",
        a.device,
        "netns",
        &a.netns.name,
        "type",
        "veth",
        "peer",
        "name",
        b.device,
        "netns",
        &b.netns.name,
    ])?;
    for side in [a, b] {
        let address = format!("{}/{}", side.address.0, side.address.1);
        side.netns
            .ip(&["addr", "add", &address, "dev", side.device])?;
        side.netns.ip(&["link", "set", side.device, "up"])?;
    }
    Ok(())
}

fn ip(args: &[&str]) -> Result<()> {
    let output = Command::new("ip")
        .args(args)
        .output()
        .context("run ip (install iproute2)")?;
    if !output.status.success() {
        bail!(
            "ip {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}
