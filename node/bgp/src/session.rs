//! The session with one router.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use ipnet::IpNet;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::codec::{BgpCodec, BgpCodecDecoderError};
use netgauze_bgp_pkt::notification::{
    BgpNotificationMessage as Notification, CeaseError, FiniteStateMachineError,
    HoldTimerExpiredError,
};
use netgauze_bgp_pkt::wire::deserializer::BgpMessageParsingError::BgpNotificationMessageParsingError;
use skep_clock::InstantExt as _;
use skep_supervisor::catch_future;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::codec::{FramedRead, FramedWrite};
use tokio_util::sync::CancellationToken;

use crate::message::{self, Agreement, Reader};
use crate::{Settings, socket};

/// The timeout for connecting, and for each step of the OPEN exchange.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for sending the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(16);
/// Stands for a hold time of 0, which never expires.
const FOR_EVER: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The states of RFC 4271, 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Waiting for the next attempt.
    Idle,
    /// Waiting for the TCP connection.
    Connect,
    /// Waiting for the router's OPEN.
    OpenSent,
    /// Waiting for the router to accept our OPEN.
    OpenConfirm,
    /// Routes are being announced.
    Established,
}

/// The status of a session.
#[derive(Clone, Debug)]
pub struct Status {
    /// The state.
    pub state: State,
    /// When the session last entered or left the established state.
    pub since: Instant,
    /// The prefixes announced to the router.
    pub announced: BTreeSet<IpNet>,
    /// Why the last attempt failed. Empty while the session is established.
    pub error: String,
}

/// The session with a router. Dropping it only closes the connection: with graceful restart, the
/// router then keeps the routes for a while.
#[derive(Debug)]
pub struct Session {
    status: watch::Receiver<Status>,
    cease: CancellationToken,
    task: JoinHandle<()>,
}

impl Session {
    /// Starts announcing the prefixes. Must be called inside a Tokio runtime.
    #[must_use]
    pub fn start(settings: Settings, prefixes: watch::Receiver<BTreeSet<IpNet>>) -> Self {
        let first = Status {
            state: State::Idle,
            since: Instant::now(),
            announced: BTreeSet::new(),
            error: String::new(),
        };
        let (reports, status) = watch::channel(first);
        let cease = CancellationToken::new();
        let speaker = Speaker {
            settings,
            prefixes,
            status: reports,
            is_restarting: true,
        };
        Self {
            status,
            task: tokio::spawn(speaker.run(cease.clone())),
            cease,
        }
    }

    /// Watches the session's status.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Ends the session, so that the router forgets the routes at once. Takes at most a second.
    pub async fn cease(mut self) {
        self.cease.cancel();
        let _ended = (&mut self.task).await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Why a connection closes, and the NOTIFICATION for the router.
struct End {
    why: String,
    notice: Option<Notification>,
}

impl<E: std::fmt::Display> From<E> for End {
    fn from(error: E) -> Self {
        Self {
            why: error.to_string(),
            notice: None,
        }
    }
}

struct Connection {
    reader: FramedRead<OwnedReadHalf, Reader>,
    writer: FramedWrite<OwnedWriteHalf, BgpCodec>,
    local: IpAddr,
}

impl Connection {
    async fn open(settings: &Settings) -> Result<Self, End> {
        let stream = timeout(
            OPEN_TIMEOUT,
            socket::connect(settings.peer, &settings.password),
        )
        .await;
        let stream = stream
            .map_err(|_| "connection timed out: check the router's address and the password")??;
        let local = stream.local_addr()?.ip();
        let (reads, writes) = stream.into_split();
        let writer = FramedWrite::new(writes, BgpCodec::default());
        Ok(Self {
            reader: FramedRead::new(reads, Reader::default()),
            writer,
            local,
        })
    }

    async fn send(&mut self, messages: Vec<BgpMessage>, until: Instant) -> Result<(), End> {
        let mut messages = futures::stream::iter(messages.into_iter().map(Ok));
        Ok(timeout_at(until, self.writer.send_all(&mut messages))
            .await
            .map_err(|_| "timed out sending to the router")??)
    }

    /// The next message other than a NOTIFICATION. Cancel-safe.
    async fn receive(&mut self, until: Instant) -> Result<BgpMessage, End> {
        let Ok(next) = timeout_at(until, self.reader.next()).await else {
            let expired = HoldTimerExpiredError::Unspecific {
                sub_code: 0,
                value: Box::default(),
            };
            let notice = Some(Notification::HoldTimerExpiredError(expired));
            return Err(End {
                why: "hold timer expired".to_owned(),
                notice,
            });
        };
        match next.ok_or("the router has closed the connection")? {
            Ok(BgpMessage::Notification(notice)) => {
                Err(format!("the router sent NOTIFICATION {notice:?}").into())
            }
            Ok(message) => Ok(message),
            // The parser does not know all subcodes, such as BIRD's Cease 0 after a BFD failure.
            Err(BgpCodecDecoderError::BgpMessageParsingError(
                BgpNotificationMessageParsingError(error),
            )) => Err(format!("the router sent NOTIFICATION ({error})").into()),
            Err(BgpCodecDecoderError::BgpMessageParsingError(error)) => Err(End {
                why: format!("invalid message: {error}"),
                notice: Some(error.into()),
            }),
            Err(error) => Err(error.into()),
        }
    }
}

fn unexpected() -> End {
    let notice = Notification::FiniteStateMachineError(FiniteStateMachineError::Unspecific {
        value: Box::default(),
    });
    End {
        why: "the router sent an unexpected message".to_owned(),
        notice: Some(notice),
    }
}

struct Speaker {
    settings: Settings,
    prefixes: watch::Receiver<BTreeSet<IpNet>>,
    status: watch::Sender<Status>,
    /// No session was established yet, so the router may have the routes of an earlier process.
    is_restarting: bool,
}

impl Speaker {
    async fn run(mut self, cease: CancellationToken) {
        let mut pause = RETRY_MIN;
        while let Some(why) = catch_future(self.attempt(&cease))
            .await
            .unwrap_or_else(|panic| Some(panic.to_string()))
        {
            let before = self.status.borrow().clone();
            if why != before.error {
                tracing::warn!(peer = %self.settings.peer, error = why, "BGP session down");
            }
            let was_up = before.state == State::Established;
            pause = if was_up {
                RETRY_MIN
            } else {
                pause.saturating_mul(2).min(RETRY_MAX)
            };
            let since = if was_up { Instant::now() } else { before.since };
            self.status.send_replace(Status {
                state: State::Idle,
                since,
                announced: BTreeSet::new(),
                error: why,
            });
            if cease.run_until_cancelled(sleep(pause)).await.is_none() {
                return;
            }
        }
    }

    /// One connection. Returns why it has ended, or `None` after `cease`.
    async fn attempt(&mut self, cease: &CancellationToken) -> Option<String> {
        self.enter(State::Connect);
        let mut connection = match cease
            .run_until_cancelled(Connection::open(&self.settings))
            .await?
        {
            Ok(connection) => connection,
            Err(end) => return Some(end.why),
        };
        let (why, notice) = match cease.run_until_cancelled(self.speak(&mut connection)).await {
            Some(Err(End { why, notice })) => (Some(why), notice),
            None => (
                None,
                Some(Notification::CeaseError(CeaseError::PeerDeConfigured {
                    value: Box::default(),
                })),
            ),
        };
        let last = Vec::from_iter(notice.map(BgpMessage::Notification));
        let _maybe_lost = connection
            .send(last, Instant::now().plus(CLOSE_TIMEOUT))
            .await;
        why
    }

    fn enter(&self, state: State) {
        self.status.send_modify(|status| status.state = state);
    }

    async fn open(&mut self, connection: &mut Connection) -> Result<Agreement, End> {
        let others = self
            .settings
            .next_hops
            .iter()
            .filter(|hop| hop.is_ipv4() != connection.local.is_ipv4());
        let next_hops: Vec<IpAddr> = [connection.local]
            .into_iter()
            .chain(others.take(1).copied())
            .collect();
        let until = || Instant::now().plus(OPEN_TIMEOUT);
        connection
            .send(
                vec![message::open(
                    &self.settings,
                    &next_hops,
                    self.is_restarting,
                )],
                until(),
            )
            .await?;
        self.enter(State::OpenSent);
        let BgpMessage::Open(theirs) = connection.receive(until()).await? else {
            return Err(unexpected());
        };
        let agreed = message::agree(&self.settings, next_hops, &theirs);
        let agreed = agreed.map_err(|(error, why)| End {
            why,
            notice: Some(Notification::OpenMessageError(error)),
        })?;
        connection
            .send(vec![BgpMessage::KeepAlive], until())
            .await?;
        self.enter(State::OpenConfirm);
        let BgpMessage::KeepAlive = connection.receive(until()).await? else {
            return Err(unexpected());
        };
        tracing::info!(peer = %self.settings.peer, "BGP session established");
        self.is_restarting = false;
        let since = Instant::now();
        let announced = BTreeSet::new();
        let error = String::new();
        self.status.send_replace(Status {
            state: State::Established,
            since,
            announced,
            error,
        });
        Ok(agreed)
    }

    async fn speak(&mut self, connection: &mut Connection) -> Result<Infallible, End> {
        let agreed = self.open(connection).await?;
        let hold = if agreed.hold_time_s == 0 {
            FOR_EVER
        } else {
            Duration::from_secs(agreed.hold_time_s.into())
        };
        let period = hold.checked_div(3).unwrap_or(hold);
        let mut keepalives = tokio::time::interval_at(Instant::now().plus(period), period);
        keepalives.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut heard = Instant::now();
        let mut messages = self.updates(&agreed, false);
        messages.extend(agreed.next_hops.iter().copied().map(message::end_of_rib));
        loop {
            connection.send(messages, Instant::now().plus(hold)).await?;
            messages = tokio::select! {
                _ = keepalives.tick() => vec![BgpMessage::KeepAlive],
                Ok(()) = self.prefixes.changed() => self.updates(&agreed, false),
                message = connection.receive(heard.plus(hold)) => {
                    heard = Instant::now();
                    match message? {
                        BgpMessage::KeepAlive => Vec::new(),
                        BgpMessage::RouteRefresh(_) => self.updates(&agreed, true),
                        _ => return Err(unexpected()),
                    }
                }
            };
        }
    }

    /// The updates that sync the router with the current prefixes. `repeats` resends all routes.
    fn updates(&mut self, agreed: &Agreement, repeats: bool) -> Vec<BgpMessage> {
        let mut wanted = self.prefixes.borrow_and_update().clone();
        wanted.retain(|prefix| {
            agreed
                .next_hops
                .iter()
                .any(|hop| hop.is_ipv4() == prefix.addr().is_ipv4())
        });
        let announced = self.status.borrow().announced.clone();
        let new: Vec<IpNet> = wanted
            .iter()
            .copied()
            .filter(|prefix| repeats || !announced.contains(prefix))
            .collect();
        let gone: Vec<IpNet> = announced.difference(&wanted).copied().collect();
        self.status.send_modify(|status| status.announced = wanted);
        let of_family = |hop: &IpAddr| {
            [
                message::withdraw(*hop, &gone),
                message::announce(&self.settings, agreed, *hop, &new),
            ]
            .concat()
        };
        agreed.next_hops.iter().flat_map(of_family).collect()
    }
}
