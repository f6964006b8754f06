//! The session with one router.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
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

use crate::message::{self, Agreement, OpenError, Reader};
use crate::settings::Settings;
use crate::socket;

/// The timeout for connecting, and for each step of the OPEN exchange.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for sending the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(16);
/// Stands for a hold time of 0, which never expires.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 86_400);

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

/// Why a connection closes. The message is shown in the session's status.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("connection timed out: check the router's address and the password")]
    ConnectTimeout,
    #[error("timed out sending to the router")]
    SendTimeout,
    #[error("hold timer expired")]
    HoldTimerExpired,
    #[error("the router has closed the connection")]
    Closed,
    #[error("the router sent NOTIFICATION {0:?}")]
    Notified(Notification),
    #[error("the router sent NOTIFICATION ({0})")]
    UnknownNotification(String),
    #[error("invalid message: {reason}")]
    InvalidMessage {
        reason: String,
        notification: Notification,
    },
    #[error("the router sent an unexpected message")]
    UnexpectedMessage,
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Codec(Box<dyn std::error::Error + Send + Sync>),
}

impl SessionError {
    /// The NOTIFICATION that tells the router about the error, if one is due (RFC 4271, 6).
    fn notification(self) -> Option<Notification> {
        let value = Box::default();
        match self {
            Self::HoldTimerExpired => Some(Notification::HoldTimerExpiredError(
                HoldTimerExpiredError::Unspecific { sub_code: 0, value },
            )),
            Self::UnexpectedMessage => Some(Notification::FiniteStateMachineError(
                FiniteStateMachineError::Unspecific { value },
            )),
            Self::InvalidMessage { notification, .. } => Some(notification),
            Self::Open(error) => Some(Notification::OpenMessageError(error.code())),
            // The connection is broken, or the router has ended the session itself.
            Self::Io(_)
            | Self::ConnectTimeout
            | Self::SendTimeout
            | Self::Closed
            | Self::Notified(_)
            | Self::UnknownNotification(_)
            | Self::Codec(_) => None,
        }
    }
}

struct Connection {
    reader: FramedRead<OwnedReadHalf, Reader>,
    writer: FramedWrite<OwnedWriteHalf, BgpCodec>,
    local: IpAddr,
}

impl Connection {
    async fn open(settings: &Settings) -> Result<Self, SessionError> {
        let connecting = socket::connect(settings.peer, &settings.password);
        let stream = timeout(OPEN_TIMEOUT, connecting)
            .await
            .map_err(|_| SessionError::ConnectTimeout)??;
        let local = stream.local_addr()?.ip();
        let (reads, writes) = stream.into_split();
        let writer = FramedWrite::new(writes, BgpCodec::default());
        Ok(Self {
            reader: FramedRead::new(reads, Reader::default()),
            writer,
            local,
        })
    }

    async fn send(
        &mut self,
        messages: Vec<BgpMessage>,
        until: Instant,
    ) -> Result<(), SessionError> {
        let mut messages = futures::stream::iter(messages.into_iter().map(Ok));
        let sent = timeout_at(until, self.writer.send_all(&mut messages))
            .await
            .map_err(|_| SessionError::SendTimeout)?;
        sent.map_err(|error| SessionError::Codec(error.into()))
    }

    /// The next message other than a NOTIFICATION. Cancel-safe.
    async fn receive(&mut self, until: Instant) -> Result<BgpMessage, SessionError> {
        let next = timeout_at(until, self.reader.next())
            .await
            .map_err(|_| SessionError::HoldTimerExpired)?;
        match next.ok_or(SessionError::Closed)? {
            Ok(BgpMessage::Notification(notification)) => Err(SessionError::Notified(notification)),
            Ok(message) => Ok(message),
            // The parser does not know all subcodes, such as BIRD's Cease 0 after a BFD failure.
            Err(BgpCodecDecoderError::BgpMessageParsingError(
                BgpNotificationMessageParsingError(error),
            )) => Err(SessionError::UnknownNotification(error.to_string())),
            Err(BgpCodecDecoderError::BgpMessageParsingError(error)) => {
                Err(SessionError::InvalidMessage {
                    reason: error.to_string(),
                    notification: error.into(),
                })
            }
            Err(error) => Err(SessionError::Codec(error.into())),
        }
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
        let mut backoff = RETRY_MIN;
        while let Some(reason) = catch_future(self.attempt(&cease))
            .await
            .unwrap_or_else(|panic| Some(panic.to_string()))
        {
            let before = self.status.borrow().clone();
            // A router that stays down is logged once.
            if reason != before.error {
                tracing::warn!(peer = %self.settings.peer, error = reason, "BGP session down");
            }

            let was_up = before.state == State::Established;
            backoff = if was_up {
                RETRY_MIN
            } else {
                backoff.saturating_mul(2).min(RETRY_MAX)
            };
            let since = if was_up { Instant::now() } else { before.since };
            self.status.send_replace(Status {
                state: State::Idle,
                since,
                announced: BTreeSet::new(),
                error: reason,
            });
            if cease.run_until_cancelled(sleep(backoff)).await.is_none() {
                return;
            }
        }
    }

    /// One connection. Returns why it has ended, or `None` after `cease`.
    async fn attempt(&mut self, cease: &CancellationToken) -> Option<String> {
        self.enter(State::Connect);
        let opened = cease
            .run_until_cancelled(Connection::open(&self.settings))
            .await?;
        let mut connection = match opened {
            Ok(connection) => connection,
            Err(error) => return Some(error.to_string()),
        };

        let ended = cease.run_until_cancelled(self.speak(&mut connection)).await;
        let error = ended.map(|Err(error)| error);
        let reason = error.as_ref().map(ToString::to_string);
        let notification = match error {
            Some(error) => error.notification(),
            // After Cease, the router drops the routes even with graceful restart.
            None => Some(Notification::CeaseError(CeaseError::PeerDeConfigured {
                value: Box::default(),
            })),
        };
        let last = Vec::from_iter(notification.map(BgpMessage::Notification));
        let _maybe_lost = connection
            .send(last, Instant::now().plus(CLOSE_TIMEOUT))
            .await;
        reason
    }

    fn enter(&self, state: State) {
        self.status.send_modify(|status| status.state = state);
    }

    async fn open(&mut self, connection: &mut Connection) -> Result<Agreement, SessionError> {
        // The connection's own address is the next hop for its family.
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

        let ours = message::open(&self.settings, &next_hops, self.is_restarting);
        connection.send(vec![ours], until()).await?;
        self.enter(State::OpenSent);
        let BgpMessage::Open(theirs) = connection.receive(until()).await? else {
            return Err(SessionError::UnexpectedMessage);
        };

        let agreed = message::agree(&self.settings, next_hops, &theirs)?;
        connection
            .send(vec![BgpMessage::KeepAlive], until())
            .await?;
        self.enter(State::OpenConfirm);
        let BgpMessage::KeepAlive = connection.receive(until()).await? else {
            return Err(SessionError::UnexpectedMessage);
        };

        tracing::info!(peer = %self.settings.peer, "BGP session established");
        self.is_restarting = false;
        self.status.send_replace(Status {
            state: State::Established,
            since: Instant::now(),
            announced: BTreeSet::new(),
            error: String::new(),
        });
        Ok(agreed)
    }

    async fn speak(&mut self, connection: &mut Connection) -> Result<Infallible, SessionError> {
        let agreed = self.open(connection).await?;
        let hold = if agreed.hold_time_s == 0 {
            FOREVER
        } else {
            Duration::from_secs(agreed.hold_time_s.into())
        };
        // RFC 4271, 4.4 suggests a third of the hold time.
        let period = hold.checked_div(3).unwrap_or(hold);
        let mut keepalives = tokio::time::interval_at(Instant::now().plus(period), period);
        keepalives.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut last_received = Instant::now();

        // End-of-RIB lets the router drop the stale routes of an earlier process.
        let mut messages = self.updates(&agreed, false);
        messages.extend(agreed.next_hops.iter().copied().map(message::end_of_rib));
        loop {
            connection.send(messages, Instant::now().plus(hold)).await?;
            messages = tokio::select! {
                _ = keepalives.tick() => vec![BgpMessage::KeepAlive],
                Ok(()) = self.prefixes.changed() => self.updates(&agreed, false),
                message = connection.receive(last_received.plus(hold)) => {
                    last_received = Instant::now();
                    match message? {
                        BgpMessage::KeepAlive => Vec::new(),
                        BgpMessage::RouteRefresh(_) => self.updates(&agreed, true),
                        _ => return Err(SessionError::UnexpectedMessage),
                    }
                }
            };
        }
    }

    /// The updates that bring the router to the current prefixes. `resend_all` also repeats the
    /// routes that it has.
    fn updates(&mut self, agreed: &Agreement, resend_all: bool) -> Vec<BgpMessage> {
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
            .filter(|prefix| resend_all || !announced.contains(prefix))
            .collect();
        let withdrawn: Vec<IpNet> = announced.difference(&wanted).copied().collect();
        self.status.send_modify(|status| status.announced = wanted);
        let of_family = |hop: &IpAddr| {
            [
                message::withdraw(*hop, &withdrawn),
                message::announce(&self.settings, agreed, *hop, &new),
            ]
            .concat()
        };
        agreed.next_hops.iter().flat_map(of_family).collect()
    }
}
