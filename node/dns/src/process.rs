//! The server's process, as the daemon sees it.
//!
//! The daemon writes one [`Input`] per line to the server's standard input, and reads its log from
//! its standard error. Both run the same binary, so these formats can change freely.

use std::ffi::OsStr;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};
use tokio::process::{Child, ChildStdin};
use tracing::level_filters::LevelFilter;

use crate::pressure::read_reports;
use crate::{Change, PodInterface, Stub};

/// The name under which the binary acts as the DNS server.
pub(crate) const NAME: &str = "skep-dns";
/// A server that does not read for this long is replaced. Longer than a handover may take.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);

/// The settings of the DNS server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Options {
    /// The listen addresses. They must exist on the node.
    pub addresses: Vec<IpAddr>,
    /// The cluster's domain.
    #[serde(with = "name")]
    pub domain: Name,
    /// The file that lists the DNS servers for all names outside the cluster.
    pub resolv_conf: PathBuf,
    /// Stub domains, which have their own DNS servers.
    pub stubs: Vec<Stub>,
    /// The directory for the saved zone, and for the socket at which the next server takes over.
    pub dir: PathBuf,
    /// The pins of the node's maps, for policies with domain names.
    pub pin_dir: Option<PathBuf>,
    /// Minimum time for which a policy with domain names allows a resolved address.
    pub fqdn_ttl_min_s: u32,
}

/// The first line of the server's input.
#[derive(Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) options: Options,
    // The server may be a binary of another version.
    #[serde(rename = "links")]
    pub(crate) interfaces: Vec<PodInterface>,
    pub(crate) log_filter: String,
}

/// Each further line.
#[derive(Serialize, Deserialize)]
pub(crate) enum Input {
    Zone(Change),
    #[serde(rename = "Links")]
    Interfaces(Vec<PodInterface>),
}

/// A running DNS server. It keeps answering from its last state when this value is dropped or the
/// daemon dies, until the next server takes over.
pub struct Process {
    child: Child,
    input: ChildStdin,
}

/// Whether the binary was started by [`Process::start`], and must call
/// [`server_main`](crate::server_main).
#[must_use]
pub fn is_server(argv0: &OsStr) -> bool {
    argv0 == NAME
}

impl Process {
    /// Starts the caller's binary as a server for host processes and the pods of `interfaces`. The
    /// server inherits the caller's namespaces and cgroup.
    ///
    /// # Errors
    /// The process cannot be started, or exits at once.
    pub async fn start(options: Options, interfaces: Vec<PodInterface>) -> io::Result<Self> {
        let (child, input, output) = skep_handover::spawn(NAME, skep_handover::own_binary(NAME))?;
        tokio::spawn(read_reports(output));

        let mut process = Self { child, input };
        let log_filter = format!("warn,skep_dns={}", LevelFilter::current());
        let start = Start {
            options,
            interfaces,
            log_filter,
        };
        process.send(&start).await?;
        Ok(process)
    }

    /// Changes the zone.
    ///
    /// # Errors
    /// The server has exited, or hangs.
    pub async fn apply(&mut self, change: Change) -> io::Result<()> {
        self.send(&Input::Zone(change)).await
    }

    /// Sets the pods that the server answers.
    ///
    /// # Errors
    /// The server has exited, or hangs.
    pub async fn set_interfaces(&mut self, interfaces: Vec<PodInterface>) -> io::Result<()> {
        self.send(&Input::Interfaces(interfaces)).await
    }

    /// Waits until the server exits. Cancel safe.
    ///
    /// # Errors
    /// The process cannot be waited for.
    pub async fn exited(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        skep_handover::send_line(&mut self.input, message, SEND_TIMEOUT).await
    }
}

/// A domain name as text.
pub(crate) mod name {
    use hickory_proto::rr::Name;
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(name: &Name, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&name.to_ascii())
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Name, D::Error> {
        Name::from_ascii(String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}
