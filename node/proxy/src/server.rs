//! The proxy's process.

use std::collections::HashMap;
use std::io::{self, BufRead as _, Write as _};
use std::process::ExitCode;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use skep_httproute::{Compiled, Part, Report, Trace, TraceRequest};
use skep_telemetry::Registry;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use crate::handover::{self, Listening, Predecessors};
use crate::process::{LOG_FILTER, NAME};
use crate::protocol::{Input, Message, Options, REFUSALS, SetAside, Stats, Synced};
use crate::sockets::Sockets;
use crate::state::{Count, Proxy, Route, State};
use crate::{confine, tls, trace};

/// How long a replaced ingress proxy serves its remaining connections, such as WebSockets. Then it
/// exits.
#[doc(alias = "limit")]
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(3_600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Applies the daemon's messages to the proxy.
struct Server {
    proxy: &'static Proxy,
    sockets: Arc<Mutex<Sockets>>,
    /// The proxies that this one replaces, until the first [`Message::Sync`].
    predecessors: Option<Predecessors>,
    /// The predecessors' sockets, between [`Message::Take`] and the first [`Message::Sync`].
    inherited: Listening,
    /// The requests in progress of each namespace that has a part.
    namespaces: HashMap<String, Weak<Count>>,
    /// The response to the next [`Message::Flush`].
    set_aside: Option<SetAside>,
}

/// Runs the proxy until it has been replaced or stopped, and returns its exit code.
pub fn server_main() -> ExitCode {
    skep_handover::detach(NAME);
    let Err(error) = run() else {
        return ExitCode::SUCCESS;
    };
    let _unread = writeln!(io::stderr(), "the ingress proxy failed: {error}");
    ExitCode::FAILURE
}

fn run() -> io::Result<()> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let Options {
        addresses,
        dir,
        traces,
    } = serde_json::from_str(&line)?;
    let filter = std::env::var(LOG_FILTER).unwrap_or_default();
    let log = skep_telemetry::Settings {
        json: true,
        filter,
        traces,
        service: NAME,
    };

    skep_telemetry::init(&log).map_err(io::Error::other)?;
    skep_supervisor::install_panic_hook();

    // Everything that needs privileges or the host's files happens before `confine`.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .thread_name(NAME)
        .enable_all()
        .build()?;
    let (predecessors, successors) = handover::register(&dir)?;
    let proxy: &'static Proxy = Box::leak(Box::new(Proxy::new()?));
    tls::load_system_roots();
    confine::confine(&dir.join("root"))?;

    let sockets = Arc::new(Mutex::new(Sockets::new(proxy, addresses)));
    let done = CancellationToken::new();

    let server = Server {
        proxy,
        sockets: Arc::clone(&sockets),
        predecessors: Some(predecessors),
        inherited: Listening::new(),
        namespaces: HashMap::new(),
        set_aside: None,
    };

    let orphaned = done.clone();
    runtime.spawn_blocking(move || server.follow(&orphaned));
    runtime.spawn(async {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            proxy.sweep();
        }
    });

    successors.set_nonblocking(true)?;
    let served = runtime.block_on(async {
        let successors = UnixListener::from_std(successors)?;
        done.run_until_cancelled(answer_successors(successors, &sockets, &done))
            .await;

        // Drain: stop accepting, and wait for the open connections.
        sockets.lock().close();
        proxy.open.close();
        let _unfinished = tokio::time::timeout(DRAIN_TIMEOUT, proxy.open.wait()).await;
        Ok(())
    });
    proxy.access_log.flush();
    skep_telemetry::finish_traces();
    runtime.shutdown_background();
    served
}

async fn answer_successors(
    listener: UnixListener,
    sockets: &Arc<Mutex<Sockets>>,
    done: &CancellationToken,
) {
    loop {
        let accepted = listener.accept().await;
        let Ok(stream) = accepted.and_then(|(stream, _)| stream.into_std()) else {
            // An error such as EMFILE would repeat at once.
            tokio::time::sleep(SWEEP_INTERVAL).await;
            continue;
        };
        let sockets = Arc::clone(sockets);
        let done = done.clone();
        // Not in the pool for blocking tasks, which name lookups may fill.
        let _refused = std::thread::Builder::new().spawn(move || {
            match handover::answer(&stream, || sockets.lock().duplicate()) {
                Ok(true) => done.cancel(),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "failed to hand over to a new ingress proxy"),
            }
        });
    }
}

impl Server {
    /// Blocks until the daemon has exited. A proxy that never listened is then `done`.
    fn follow(mut self, done: &CancellationToken) {
        // An incomplete line means that the daemon died while it wrote.
        let lines = io::stdin().lock().lines().map_while(Result::ok);
        for message in lines.map_while(|line| serde_json::from_str(&line).ok()) {
            match message {
                Message::Change(Input::Part(name, Some(part))) => {
                    self.set_aside = self.insert(name, *part);
                }
                Message::Change(Input::Part(name, None)) => self.remove(&name),
                Message::Change(Input::Endpoints(service, ports)) => {
                    self.proxy.endpoints.set(service, ports, 0);
                }
                Message::Change(Input::Frontends(service, ports, wait_s)) => {
                    self.proxy.endpoints.set(service, ports, wait_s);
                }
                Message::Change(Input::Address(address, is_used)) => {
                    self.proxy.names.set(address, is_used);
                }
                Message::Flush => respond(&self.set_aside.take()),
                Message::Take => {
                    let (inherited, failed) = self
                        .predecessors
                        .as_ref()
                        .map(Predecessors::take)
                        .unwrap_or_default();
                    self.inherited = inherited;
                    respond(&failed);
                }
                Message::Sync(former) => respond(&self.sync(&former)),
                Message::Stats => respond(&self.stats()),
                Message::Trace(request) => respond(&self.trace(&request)),
            }
        }

        // Without a first `Sync` there are no sockets, so there is nothing to keep serving.
        if self.predecessors.is_some() {
            done.cancel();
        }
    }

    /// Compiles a part and serves it. Returns why it is not served, if it is not.
    fn insert(&mut self, name: String, part: Part) -> Option<SetAside> {
        // A new version of a part keeps the counters and limits of the previous one.
        let current = self.proxy.routes.lock().get(&name).cloned();
        let route = current.unwrap_or_else(|| {
            let slot = self
                .namespaces
                .entry(part.namespace().to_owned())
                .or_default();
            let namespace = slot.upgrade().unwrap_or_default();
            *slot = Arc::downgrade(&namespace);
            Arc::new(Route::new(&name, &part.rank.1, namespace))
        });
        let compile = || {
            let state = State::new(&part, Arc::clone(&route));
            Compiled::new(part, state)
        };

        // A tenant wrote the part, so a panic must fail only this part.
        let Ok(compiled) = skep_supervisor::catch(compile).map(Arc::new) else {
            return Some(SetAside::Failed);
        };

        if let Some(problem) = compiled.problems.first() {
            tracing::warn!(
                secret = name,
                problem,
                count = compiled.problems.len(),
                "ignoring a part of the routes"
            );
        }

        self.proxy
            .tables
            .change(|table| table.insert(&name, Arc::clone(&compiled)));
        self.proxy.routes.lock().insert(name, route);
        compiled.is_over_budget.then_some(SetAside::OverBudget)
    }

    fn remove(&mut self, name: &str) {
        self.proxy.tables.change(|table| drop(table.remove(name)));
        self.proxy.routes.lock().remove(name);
    }

    fn sync(&mut self, former: &Report) -> Synced {
        let predecessors = self.predecessors.take().unwrap_or_default();
        let inherited = std::mem::take(&mut self.inherited);
        let mut sockets = self.sockets.lock();
        let is_complete = sockets.ensure(inherited, former);
        // Only now, so that some process accepts on each socket at all times.
        predecessors.drain();
        Synced {
            report: sockets.report(),
            is_complete,
        }
    }

    fn trace(&self, request: &TraceRequest) -> Option<Trace> {
        let report = self.sockets.lock().report();
        let (name, _) = report
            .iter()
            .find(|(_, addresses)| addresses.iter().any(|it| it.port() == request.port))?;
        let socket = self
            .proxy
            .tables
            .read()
            .sockets()
            .into_iter()
            .find(|socket| socket.to_string() == *name)?;
        skep_supervisor::catch(|| trace::trace(self.proxy, &socket, request)).ok()
    }

    fn stats(&mut self) -> Stats {
        // A worker that hangs keeps the daemon waiting, which then acknowledges no changes.
        let probes = self
            .proxy
            .workers
            .iter()
            .map(|worker| worker.runtime.spawn(async {}));
        tokio::runtime::Handle::current().block_on(futures::future::join_all(probes));
        self.namespaces.retain(|_, count| count.strong_count() > 0);
        let text = Registry::global().encode();
        let refusals = REFUSALS.map(|(limit, reason)| {
            let series =
                format!("skep_limit_refusals_total{{limit=\"{limit}\",reason=\"{reason}\"}} ");
            text.lines()
                .find_map(|line| line.strip_prefix(&series)?.parse().ok())
                .unwrap_or(0)
        });
        let connections = self
            .proxy
            .workers
            .iter()
            .map(|worker| worker.connections.get())
            .sum::<usize>();
        let all = self.proxy.routes.lock();
        let all = all
            .iter()
            .map(|(name, route)| (name.as_str(), route))
            .chain([("", &self.proxy.unmatched)]);
        let routes = all
            .filter_map(|(name, route)| Some((name.to_owned(), route.counters.changed()?)))
            .collect();
        Stats {
            routes,
            refusals,
            connections: connections as u64,
        }
    }
}

fn respond(response: &impl Serialize) {
    let line = serde_json::to_string(response).unwrap_or_default();
    let _exited = writeln!(io::stdout(), "{line}");
}
