//! Finds the nodes that run on this machine without an installation, and their settings.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{CommandFactory as _, FromArgMatches as _};
use nix::sys::socket::{getsockopt, sockopt};

use crate::Verb;
use crate::host::Machine;
use crate::host::machine::Node;

/// The sockets of this machine at which a daemon answers.
pub(super) fn sockets() -> Vec<PathBuf> {
    let mut all = skep_net::local_sockets();
    all.retain(|socket| UnixStream::connect(socket).is_ok());
    all
}

/// Moves this thread into the network namespace of the daemon at `socket`, and this process into
/// its working directory. Returns the daemon's settings, as its command line has them.
pub(super) fn enter(socket: &Path) -> Result<Machine> {
    let stream = UnixStream::connect(socket)
        .with_context(|| format!("connect to the node's daemon at {}", socket.display()))?;
    let daemon = getsockopt(&stream, sockopt::PeerCredentials).context("identify the daemon")?;
    // The settings name the CNI plugin, which this process runs as root.
    ensure!(
        daemon.uid() == 0,
        "the process at {} does not run as root",
        socket.display()
    );
    ensure!(
        daemon.pid() != 0,
        "the daemon runs in a container, as with the chart: use `skep net verify` instead"
    );

    let process = PathBuf::from(format!("/proc/{}", daemon.pid()));
    let line = std::fs::read(process.join("cmdline")).context("read the daemon's command line")?;
    std::env::set_current_dir(process.join("cwd")).context("enter the daemon's directory")?;
    crate::settings::enter_netns(Some(&process.join("ns/net")))?;

    let node = match decode_command_line(&line).context("parse the daemon's command line")? {
        Verb::Node(args) if args.is_partial() => {
            bail!("the daemon runs with --only, and has no pods: use `skep net verify` instead")
        }
        Verb::Node(args) => {
            let options = args.options()?;
            Node {
                identity: args.identity(&options),
                options,
            }
        }
        // Such a node joins no server.
        Verb::Up(args) => {
            let options = args.node_options()?;
            let identity = skep_join::Options {
                servers: Vec::new(),
                node: options.name.clone(),
                addresses: options.node_ips.clone(),
                dir: options.state_dir.clone(),
                token: None,
                trust: None,
            };
            Node { options, identity }
        }
        _ => bail!("the process at {} is no node", socket.display()),
    };
    Ok(Machine {
        server: None,
        node: Some(node),
    })
}

fn decode_command_line(line: &[u8]) -> Result<Verb> {
    let words = line
        .strip_suffix(&[0])
        .unwrap_or(line)
        .split(|byte| *byte == 0);
    let words = words.map(|word| OsString::from(OsStr::from_bytes(word)));

    // The environment is the caller's, not the daemon's.
    let command = crate::Args::command().mut_subcommands(|it| it.mut_args(|arg| arg.env(None)));
    let matches = command.try_get_matches_from(crate::config::expand(words.collect())?)?;
    Ok(crate::Args::from_arg_matches(&matches)?.verb)
}
