//! The server's process.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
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
#[must_use]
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
    let mut daemon = BufReader::new(pipe::Receiver::from_owned_fd(
        io::stdin().as_fd().try_clone_to_owned()?,
    )?)
    .lines();
    let Start {
        options,
        interfaces: wanted,
        log_filter,
    } = serde_json::from_str(&daemon.next_line().await?.unwrap_or_default())?;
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
    let zone = Arc::new(RwLock::new(Zone::new(
        options.domain.clone(),
        options.addresses.clone(),
    )));
    let (listener, sockets) = handover::take_over(&options.dir, |snapshot| {
        let snapshot: Vec<Change> =
            serde_json::from_slice(snapshot).unwrap_or_else(|_| file.load());
        snapshot.into_iter().for_each(|change| apply(&zone, change));
    })?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let mut resolver = Resolver::new(Arc::clone(&zone), options.stubs.clone());
    resolver.policy = options
        .pin_dir
        .as_deref()
        .and_then(|dir| Policy::open(dir, options.fqdn_ttl_min_s))
        .map(Arc::new);
    let resolver = Arc::new(resolver);
    let interfaces = Interfaces::new(options.addresses.clone(), Arc::clone(&resolver), sockets);
    if let Err(error) = control::start(
        &options.dir,
        Arc::clone(&interfaces.logs),
        Arc::clone(&resolver),
    ) {
        tracing::warn!(%error, "failed to open the stats socket; DNS metrics are unavailable");
    }
    let mut server = Server {
        options,
        zone: Arc::clone(&zone),
        resolver,
        wanted,
        interfaces,
        upstreams: Vec::new(),
    };
    server.check();
    let output = pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;
    tokio::select! {
        never = report_pressure(Arc::clone(&server.resolver), output) => match never {},
        never = server.follow(daemon, &listener, &file) => match never {},
        never = file.follow(&zone) => match never {},
        _ = terminate.recv() => {}
    }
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
        let _daemon_has_exited = daemon
            .write_all(format!("{:?}\n", resolver.pressure()).as_bytes())
            .await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Server {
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
            if let Err(error) = stream
                .into_std()
                .and_then(|stream| handover::send(&stream, &sockets, &zone))
            {
                tracing::warn!(%error, "failed to hand over to a new DNS server");
            }
        });
    }

    fn check(&mut self) {
        self.read_upstreams();
        health::check(
            self.upstreams.iter().map(|ip| (*ip, PORT).into()),
            &self.options.stubs,
        );
        self.interfaces.logs.sweep(Instant::now());
        self.resolver
            .policy
            .iter()
            .for_each(|policy| policy.sweep());
        self.interfaces.sync(&self.wanted);
    }

    fn read_upstreams(&mut self) {
        let path = &self.options.resolv_conf;
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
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
        if upstreams != self.upstreams {
            tracing::info!(servers = ?upstreams, "upstream DNS servers updated");
            let servers: Vec<SocketAddr> = upstreams.iter().map(|ip| (*ip, PORT).into()).collect();
            self.resolver.set_upstreams(&servers);
            self.upstreams = upstreams;
        }
    }
}
