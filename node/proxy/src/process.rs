//! The proxy's process, as the daemon sees it. It faces the internet, so its output is hostile.

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_httproute::{Report, Trace, TraceRequest};
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio_util::codec::{FramedRead, LinesCodec};
use tracing::level_filters::LevelFilter;

use crate::handover::{self, Former};
use crate::protocol::{Input, Message, Options, SetAside, Stats, Synced};

/// The name under which the binary acts as the proxy.
pub(crate) const NAME: &str = "skep-proxy";
/// The variable with the proxy's log filter.
pub(crate) const LOG_FILTER: &str = "SKEP_LOG";
/// A proxy that does not read or respond for this long is replaced. Longer than a handover may
/// take.
const TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A running proxy. Once it listens, it keeps serving its last state when this value is dropped or
/// the daemon dies, until the next proxy takes over or [`stop`](crate::stop) is called.
pub struct Process {
    child: Child,
    input: BufWriter<ChildStdin>,
    output: FramedRead<ChildStdout, LinesCodec>,
    /// The proxies that this one replaces, until the first [`Process::sync`].
    predecessors: Option<Vec<Former>>,
}

/// Whether the binary was started by [`Process::start`], and must call
/// [`server_main`](crate::server_main).
#[must_use]
pub fn is_server(argv0: &OsStr) -> bool {
    argv0 == NAME
}

impl Process {
    /// Starts the caller's binary as a proxy, in the caller's namespaces and cgroup. The caller
    /// must be root.
    ///
    /// # Errors
    /// The process cannot be started.
    pub async fn start(options: &Options) -> io::Result<Self> {
        let predecessors = Some(handover::connect(&options.dir)?.processes());
        let mut command = skep_handover::own_binary(NAME);
        // Libraries warn about what any client can send.
        let filter = format!(
            "opentelemetry=warn,skep=warn,skep_proxy={}",
            LevelFilter::current()
        );
        command.env(LOG_FILTER, filter);
        let (child, input, output) = skep_handover::spawn(NAME, command)?;
        let output = FramedRead::new(output, LinesCodec::new_with_max_length(RESPONSE_BYTES_MAX));
        let mut process = Self {
            child,
            input: BufWriter::new(input),
            output,
            predecessors,
        };

        process.send(options).await?;
        Ok(process)
    }

    /// The process ID, until it has exited.
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Queues a change.
    ///
    /// # Errors
    /// The proxy has exited, or hangs.
    pub async fn apply(&mut self, change: Input) -> io::Result<()> {
        self.send(&Message::Change(change)).await
    }

    /// Waits until all changes are in effect, without touching the sockets. Returns why the last
    /// part since the previous call is not served, if it is not.
    ///
    /// # Errors
    /// The proxy has exited, or hangs.
    pub async fn flush(&mut self) -> io::Result<Option<SetAside>> {
        self.call(&Message::Flush).await
    }

    /// Waits until all changes are in effect, and opens and closes sockets as they say. The first
    /// call takes over from the running proxy, or kills it if it hangs. New sockets get the ports
    /// of the `former` report if these are free, because Services still lead there.
    ///
    /// # Errors
    /// The proxy has exited, or hangs.
    pub async fn sync(&mut self, former: Report) -> io::Result<Synced> {
        let Some(predecessors) = self.predecessors.take() else {
            return self.call(&Message::Sync(former)).await;
        };
        let failed: Vec<PathBuf> = self.call(&Message::Take).await?;
        // A predecessor that failed to hand over and still listens holds the ports. It must end
        // before the new proxy can bind them.
        let (hung, replaced): (Vec<_>, _) = predecessors
            .into_iter()
            .partition(|it| failed.contains(&it.path) && it.listens());
        tokio::task::spawn_blocking(move || hung.iter().for_each(Former::kill)).await?;
        let synced = self.call(&Message::Sync(former)).await?;
        replaced.into_iter().for_each(Former::supervise);
        Ok(synced)
    }

    /// Reads the counters, once each worker has shown that it runs.
    ///
    /// # Errors
    /// The proxy has exited, or hangs.
    pub async fn stats(&mut self) -> io::Result<Stats> {
        self.call(&Message::Stats).await
    }

    /// Asks how a request would be handled. The answer's `object` is the name of the part. `None`
    /// if the proxy does not listen on the port.
    ///
    /// # Errors
    /// The proxy has exited, or hangs.
    pub async fn trace(&mut self, request: TraceRequest) -> io::Result<Option<Trace>> {
        self.call(&Message::Trace(request)).await
    }

    /// Waits until the proxy exits, and describes that. Cancel safe.
    pub async fn exited(&mut self) -> io::Error {
        self.child
            .wait()
            .await
            .map_or_else(|error| error, |status| io::Error::other(status.to_string()))
    }

    /// Kills the proxy, with its connections.
    pub async fn kill(mut self) {
        let _exited = self.child.kill().await;
    }

    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        skep_handover::send_line(&mut self.input, message, TIMEOUT).await
    }

    async fn call<T: DeserializeOwned>(&mut self, message: &Message) -> io::Result<T> {
        self.send(message).await?;
        let response = async {
            self.input.flush().await?;
            let line = self
                .output
                .next()
                .await
                .ok_or(io::ErrorKind::UnexpectedEof)?
                .map_err(io::Error::other)?;
            Ok(serde_json::from_str(&line)?)
        };
        tokio::time::timeout(TIMEOUT, response).await?
    }
}
