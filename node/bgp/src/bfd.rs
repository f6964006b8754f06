//! A BFD session with one router.
//!
//! The kernel keeps forwarding while the daemon restarts, so that must not look like a failure. FRR
//! 8.4 and BIRD 2.0 reset BGP on `AdminDown`, and routers ignore a new session until the old one
//! times out. So the daemon raises its transmit interval before it exits, and the next one resumes
//! the session with the discriminators in the router's packets. Nothing is stored.

mod machine;
mod packet;
mod socket;

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use skep_supervisor::catch_future;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

pub use self::machine::BfdTimers;
use self::machine::Machine;
pub use self::packet::BfdState;
use self::socket::Sockets;

/// How long the router has to acknowledge a pause or the end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_secs(1);
/// The nice value of a session's thread.
const NICE: i32 = -20;

/// The status of a BFD session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BfdStatus {
    /// The state.
    pub state: BfdState,
    /// How often the session has left the state Up.
    pub downs: u64,
    /// Why the session is not up.
    pub error: String,
}

/// A BFD session. Dropping it stops its packets, so the router soon declares the node down.
///
/// If the router still has a session with an earlier process, the new one continues it.
#[derive(Debug)]
pub struct BfdSession {
    commands: watch::Sender<Command>,
    status: watch::Receiver<BfdStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Run(BfdTimers),
    Pause(Duration),
    Disable,
}

impl BfdSession {
    /// Starts a session with a router on the same link.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(peer: IpAddr, timers: BfdTimers) -> io::Result<Self> {
        let (commands, receiver) = watch::channel(Command::Run(timers));
        let (reports, status) = watch::channel(BfdStatus {
            state: BfdState::Down,
            downs: 0,
            error: String::new(),
        });
        let driver = Driver {
            peer,
            commands: receiver,
            status: reports,
        };
        std::thread::Builder::new()
            .name("skep:bfd".to_owned())
            .spawn(move || driver.run())?;
        Ok(Self { commands, status })
    }

    /// Changes the timers. The session stays up.
    pub fn set_timers(&self, timers: BfdTimers) {
        self.commands.send_if_modified(|command| {
            std::mem::replace(command, Command::Run(timers)) != *command
        });
    }

    /// Watches the session's status.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<BfdStatus> {
        self.status.clone()
    }

    /// Stops sending, after the router has agreed to wait for `silence`. Takes at most 2 s.
    pub async fn pause(self, silence: Duration) {
        self.end(Command::Pause(silence)).await;
    }

    /// Ends the session with AdminDown. Takes at most 2 s.
    pub async fn disable(self) {
        self.end(Command::Disable).await;
    }

    async fn end(self, command: Command) {
        self.commands.send_replace(command);
        // The thread drops its receiver when it ends.
        if timeout(CLOSE_TIMEOUT, self.commands.closed())
            .await
            .is_err()
        {
            tracing::warn!(
                order = ?command,
                "the router did not acknowledge the end of BFD; it may drop the node's routes"
            );
        }
    }
}

struct Driver {
    peer: IpAddr,
    commands: watch::Receiver<Command>,
    status: watch::Sender<BfdStatus>,
}

impl Driver {
    fn run(mut self) {
        // SAFETY: the call takes no pointer. On Linux, it affects only this thread.
        let _best_effort = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) };
        match tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
        {
            Ok(runtime) => runtime.block_on(self.retry()),
            Err(error) => self.report(BfdState::Down, &format!("cannot start BFD: {error}")),
        }
    }

    /// Repeats the session after errors, until it is ended or dropped.
    async fn retry(&mut self) {
        while let (Ok(_), Command::Run(timers)) = (self.commands.has_changed(), self.command()) {
            let error = match catch_future(self.attempt(timers)).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => format!("cannot open the BFD sockets: {error}"),
                Err(panic) => panic.to_string(),
            };
            self.report(BfdState::Down, &error);
            sleep(RETRY).await;
        }
    }

    fn command(&self) -> Command {
        *self.commands.borrow()
    }

    /// Runs until the session is dropped, or the router has acknowledged its end.
    async fn attempt(&mut self, timers: BfdTimers) -> io::Result<()> {
        let mut sockets = Sockets::open(self.peer)?;
        let mut machine = Machine::new(timers, rand::random(), Instant::now());
        let mut is_ending = false;
        let mut send_error = None;
        loop {
            while let Some(packet) = machine.transmit(Instant::now(), rand::random()) {
                send_error = sockets
                    .send(&packet)
                    .err()
                    .map(|error| format!("cannot send BFD packets: {error}"));
            }

            if is_ending && machine.is_settled() {
                return Ok(());
            }

            self.report(
                machine.state(),
                send_error
                    .as_deref()
                    .unwrap_or_else(|| why_not_up(&machine)),
            );
            // After a stall of this process, queued packets count before the detection time.
            tokio::select! {
                biased;
                changed = self.commands.changed() => {
                    match changed.map(|()| self.command()) {
                        Ok(Command::Run(timers)) => machine.timers = timers,
                        Ok(Command::Pause(silence)) => machine.pause(silence),
                        Ok(Command::Disable) => machine.disable(),
                        // The session was dropped.
                        Err(_) => return Ok(()),
                    }
                    is_ending = !matches!(self.command(), Command::Run(_));
                }
                packet = sockets.receive() => if let Some(packet) = packet {
                    machine.receive(packet, Instant::now());
                },
                Some(()) = OptionFuture::from(machine.deadline().map(|at| sleep_until(at.into()))) => {
                    // The router's silence may mean that the node's address has changed.
                    if machine.remote_state().is_none() {
                        let _keeps_the_old_socket = sockets.rebind();
                    }
                }
            }
        }
    }

    fn report(&self, state: BfdState, error: &str) {
        let before = self.status.borrow().clone();
        let error = if state == BfdState::Up { "" } else { error };
        // AdminDown is our own doing, and does not count as a failure.
        let went_down =
            before.state == BfdState::Up && matches!(state, BfdState::Down | BfdState::Init);
        if went_down {
            tracing::warn!(peer = %self.peer, error, "BFD session down");
        } else if state == BfdState::Up && before.state != state {
            tracing::info!(peer = %self.peer, "BFD session up");
        }
        self.status.send_replace(BfdStatus {
            state,
            downs: before.downs + u64::from(went_down),
            error: error.to_owned(),
        });
    }
}

fn why_not_up(machine: &Machine) -> &'static str {
    match machine.remote_state() {
        None => "no valid BFD packets from the router",
        Some(BfdState::AdminDown) => "the router has disabled BFD",
        Some(_) => "the router reports that BFD is down",
    }
}
