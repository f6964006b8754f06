//! The pods of one setup: a client, a server on the same node, and a server on another node.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;
use skep_testkit::{Netns, Process, wait_until};

use crate::shell::read;

const PORT: u16 = 5001;
const GRACE: Duration = Duration::from_secs(2);
const WITHIN: Duration = Duration::from_secs(20);
/// Slack for a traffic run beyond its requested duration, including connection setup.
const SLACK_S: u64 = 3;

/// The amount sent and the elapsed time. The unit is bytes, exchanges or datagrams, by kind.
#[derive(Deserialize)]
pub(super) struct Outcome {
    pub(super) units: u64,
    pub(super) seconds: f64,
}

/// A pod's network namespace and address.
pub(super) struct Pod {
    pub(super) netns: PathBuf,
    pub(super) address: Ipv4Addr,
}

/// The server's location relative to the client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    SameNode,
    Across,
}

impl Place {
    pub(super) const ALL: [Place; 2] = [Place::SameNode, Place::Across];

    pub(super) fn name(self) -> &'static str {
        match self {
            Place::SameNode => "same-node",
            Place::Across => "across",
        }
    }
}

/// The pods of one setup, with their servers running.
pub(super) struct Site {
    client: Pod,
    near: Pod,
    far: Pod,
    program: PathBuf,
    _servers: [Process; 2],
    _namespaces: Vec<Netns>,
}

impl Site {
    /// Starts the servers, and waits until the client reaches both. The site owns the namespaces.
    pub(super) fn open([client, near, far]: [Pod; 3], program: &Path, namespaces: Vec<Netns>) -> Result<Site> {
        let serve = |pod: &Pod| {
            let mut command = enter(&pod.netns, program);
            command.args(["traffic-serve", "--port", &PORT.to_string()]).stdin(Stdio::null()).stdout(Stdio::null());
            Process::spawn(&mut command, GRACE)
        };
        let servers = [serve(&near)?, serve(&far)?];
        let site = Site { client, near, far, program: program.to_owned(), _servers: servers, _namespaces: namespaces };
        for place in Place::ALL {
            wait_until(
                &format!("the server at {}", site.server(place).address),
                WITHIN,
                || Ok(site.is_reached(place)),
            )?;
        }
        Ok(site)
    }

    pub(super) fn server(&self, place: Place) -> &Pod {
        match place {
            Place::SameNode => &self.near,
            Place::Across => &self.far,
        }
    }

    /// Whether a request gets a response.
    pub(super) fn is_reached(&self, place: Place) -> bool {
        self.traffic(place, "rr", 1).is_ok()
    }

    /// Sends traffic for `for_ms` milliseconds.
    pub(super) fn traffic(&self, place: Place, kind: &str, for_ms: u64) -> Result<Outcome> {
        let target = format!("{}:{PORT}", self.server(place).address);
        let mut command = enter(&self.client.netns, Path::new("timeout"));
        command.arg((for_ms / 1000 + SLACK_S).to_string()).arg(&self.program);
        command.args(["traffic", "--kind", kind, "--target", &target, "--for-ms", &for_ms.to_string()]);
        let text = read(&mut command)?;
        serde_json::from_str(text.trim()).with_context(|| format!("parse {text}"))
    }
}

/// Returns a command that runs a binary in a network namespace.
pub(super) fn enter(netns: &Path, program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", netns.display())).arg(program);
    command
}
