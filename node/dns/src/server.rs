//! The server's process.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::interfaces::Interfaces;
use crate::policy::Policy;
use crate::process::{Input, NAME, Start};
use crate::resolver::Resolver;
use crate::zone::Zone;
use crate::zone_file::ZoneFile;
use crate::{Change, Options, PORT, PodInterface, control, handover, health};

/// The interval for retrying failed interfaces, rereading `resolv.conf` and reporting pressure.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time for open queries and connections after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The lines that the daemon writes.
type Daemon = Lines<BufReader<pipe::Receiver>>;

struct Server {
    options: Options,
    zone: Arc<RwLock<Zone>>,
    resolver: Arc<Resolver>,
    wanted: Vec<PodInterface>,
    interfaces: Interfaces,
    upstreams: Vec<IpAddr>,
}

/// Runs the DNS server until SIGTERM, and returns its exit code.
pub fn server_main() -> ExitCode {
    skep_handover::detach(NAME);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .thread_name(NAME)
        .enable_all()
        .build();
    match runtime.and_then(|runtime| runtime.block_on(run())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("the DNS server failed: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> io::Result<()> {
    let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut daemon = BufReader::new(input).lines();
    let first_line = daemon.next_line().await?.unwrap_or_default();
    let Start {
        options,
        interfaces: wanted,
        log_filter,
    } = serde_json::from_str(&first_line)?;

    let log = skep_telemetry::Settings {
        json: true,
        filter: log_filter,
        traces: None,
        service: NAME,
    };
    skep_telemetry::init(&log).map_err(io::Error::other)?;
    skep_supervisor::install_panic_hook();
    let mut terminate = signal(SignalKind::terminate())?;
    // This raises the limit, before two sockets per pod and address arrive.
    let _files = skep_https::within_file_limit(usize::MAX, 1);

    let file = ZoneFile::new(&options.dir);
    let zone = Zone::new(options.domain.clone(), options.addresses.clone());
    let zone = Arc::new(RwLock::new(zone));
    let (listener, sockets) = handover::take_over(&options.dir, |snapshot| {
        // Without a predecessor, as after a reboot, the snapshot is empty and fails to decode.
        let snapshot: Vec<Change> =
            serde_json::from_slice(snapshot).unwrap_or_else(|_| file.load());
        snapshot.into_iter().for_each(|change| apply(&zone, change));
    })?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;

    let mut server = Server::new(options, Arc::clone(&zone), wanted, sockets);
    server.check();

    let output = pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;
    tokio::select! {
        never = report_pressure(Arc::clone(&server.resolver), output) => match never {},
        never = server.follow(daemon, &listener, &file) => match never {},
        never = file.follow(&zone) => match never {},
        _ = terminate.recv() => {}
    }

    // The sockets stay open in the next server, so only what was read needs an answer.
    drop(listener);
    let _unfinished = tokio::time::timeout(DRAIN_TIMEOUT, server.interfaces.drain()).await;
    Ok(())
}

fn apply(zone: &RwLock<Zone>, change: Change) {
    let mut zone = zone.write();
    // A change affects only the names of its own objects.
    let _logged = skep_supervisor::catch(|| zone.apply(change));
}

async fn report_pressure(resolver: Arc<Resolver>, mut daemon: pipe::Sender) -> Infallible {
    loop {
        let report = format!("{:?}\n", resolver.pressure());
        let _daemon_has_exited = daemon.write_all(report.as_bytes()).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Server {
    /// Also opens the control socket.
    fn new(
        options: Options,
        zone: Arc<RwLock<Zone>>,
        wanted: Vec<PodInterface>,
        inherited: Vec<[OwnedFd; 2]>,
    ) -> Self {
        let mut resolver = Resolver::new(Arc::clone(&zone), options.stubs.clone());
        if let Some(pin_dir) = &options.pin_dir {
            resolver.policy = Policy::open(pin_dir, options.fqdn_ttl_min_s).map(Arc::new);
        }
        let resolver = Arc::new(resolver);
        let interfaces =
            Interfaces::new(options.addresses.clone(), Arc::clone(&resolver), inherited);

        // Queries can be answered without the socket.
        let logs = Arc::clone(&interfaces.logs);
        if let Err(error) = control::start(&options.dir, logs, Arc::clone(&resolver)) {
            tracing::warn!(%error, "failed to open the stats socket; DNS metrics are unavailable");
        }

        Self {
            options,
            zone,
            resolver,
            wanted,
            interfaces,
            upstreams: Vec::new(),
        }
    }

    async fn follow(
        &mut self,
        mut daemon: Daemon,
        listener: &UnixListener,
        file: &ZoneFile,
    ) -> Infallible {
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        let mut has_daemon = true;
        loop {
            tokio::select! {
                line = daemon.next_line(), if has_daemon => match line.ok().flatten() {
                    Some(line) => self.handle(&line, file),
                    // The daemon has exited. The server keeps answering from what it has.
                    None => {
                        has_daemon = false;
                        file.flush();
                    }
                },
                Ok((stream, _)) = listener.accept() => self.hand_over(stream),
                _ = check.tick() => self.check(),
            }
            // Queries come before the rest of a long list.
            tokio::task::yield_now().await;
        }
    }

    fn handle(&mut self, line: &str, file: &ZoneFile) {
        match serde_json::from_str(line) {
            Ok(Input::Zone(change)) => {
                apply(&self.zone, change);
                file.mark_changed();
            }
            Ok(Input::Interfaces(interfaces)) => {
                self.wanted = interfaces;
                self.interfaces.sync(&self.wanted);
            }
            // The daemon died while it wrote the line.
            Err(error) => tracing::warn!(%error, "ignoring a malformed line from the daemon"),
        }
    }

    fn hand_over(&self, stream: UnixStream) {
        let sockets = self.interfaces.sockets();
        let zone = self.zone.read().snapshot();
        tokio::task::spawn_blocking(move || {
            let sent = stream
                .into_std()
                .and_then(|stream| handover::send(&stream, &sockets, &zone));
            if let Err(error) = sent {
                tracing::warn!(%error, "failed to hand over to a new DNS server");
            }
        });
    }

    fn check(&mut self) {
        self.read_upstreams();
        let defaults = self.upstreams.iter().map(|ip| (*ip, PORT).into());
        health::check(defaults, &self.options.stubs);

        self.interfaces.logs.sweep(Instant::now());
        if let Some(policy) = &self.resolver.policy {
            policy.sweep();
        }

        // This retries the interfaces that failed to open.
        self.interfaces.sync(&self.wanted);
    }

    fn read_upstreams(&mut self) {
        let path = &self.options.resolv_conf;
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            // The file may be missing while it is being replaced. The last servers stay.
            Err(error) => {
                tracing::debug!(
                    path = %path.display(),
                    %error,
                    "failed to read the upstream DNS servers"
                );
                return;
            }
        };

        let mut upstreams = skep_resolvconf::ResolvConf::parse(&text).addresses();
        // Otherwise queries would loop.
        upstreams.retain(|server| !self.options.addresses.contains(server));
        // Setting the servers empties the caches.
        if upstreams != self.upstreams {
            tracing::info!(servers = ?upstreams, "upstream DNS servers updated");
            let servers: Vec<SocketAddr> = upstreams.iter().map(|ip| (*ip, PORT).into()).collect();
            self.resolver.set_upstreams(&servers);
            self.upstreams = upstreams;
        }
    }
}
