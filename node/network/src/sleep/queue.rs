//! The waiting packets, their owners' shares, and the order of the calls for a wake.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_bpf::{Sender, WaitingPacket};
use skep_clock::InstantExt as _;
use skep_netmodel::sleep::report::Wake;
use skep_netmodel::{ObjectName, Protocol};
use skep_netstream::v1::WakeRequest;
use skep_shares::{Ledger, WAITING_PACKETS};

/// SYNs and datagrams of one owner that wait on a node for one Service to wake, and at
/// most a quarter of its share. Further packets are dropped, and TCP retransmits them.
#[doc(alias = "limit")]
const SERVICE_PACKETS_MAX: usize = 1_024;
/// Datagrams of one flow that wait for a Service to wake. Further ones are dropped.
#[doc(alias = "limit")]
const WAITING_DATAGRAMS_MAX: usize = 16;
/// The interval at which a call is repeated while packets wait.
const CALL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a denial applies. It ends before TCP's first retransmission.
const DENIAL_TTL: Duration = Duration::from_millis(500);

/// A port of a Service that scales to zero.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Port {
    pub(super) service: ObjectName,
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) is_v6: bool,
    pub(super) timeout: Duration,
}

/// A request for a wake, with the fields that policies match.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) id: u32,
    pub(super) sender: Sender,
    pub(super) source: IpAddr,
    /// The packet's port if that is in a port range; otherwise 0.
    range_port: u16,
    pub(super) port: Arc<Port>,
}

/// Who is charged for a waiting packet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Owner {
    sender: Sender,
    /// The Service's namespace, unless a local pod has sent the packet. The ingress proxy sends
    /// from the host for all namespaces, and outside addresses can be forged.
    receiver: String,
}

impl Call {
    fn owner(&self) -> Owner {
        let receiver = match self.sender {
            Sender::Namespace(_) => String::new(),
            Sender::Host | Sender::Outside => self.port.service.namespace.clone(),
        };
        Owner {
            sender: self.sender,
            receiver,
        }
    }

    pub(super) fn request(&self) -> WakeRequest {
        let port = &self.port;
        let mut request = WakeRequest {
            namespace: port.service.namespace.clone(),
            name: port.service.name.clone(),
            port_name: port.name.clone(),
            port: self.range_port.into(),
            protocol: port.protocol.to_string(),
            ..WakeRequest::default()
        };

        // The server evaluates a node's own connection differently from a pod's (ADR 358).
        if self.sender == Sender::Host {
            request.node_source = self.source.to_string();
        } else {
            request.source = self.source.to_string();
        }
        request
    }

    /// The request as a part of the node's report.
    pub(super) fn wake(&self, serial: u32) -> Wake {
        Wake {
            serial,
            source: self.source,
            is_from_node: self.sender == Sender::Host,
            port_name: self.port.name.clone(),
            range_port: self.range_port,
            protocol: self.port.protocol.to_string(),
        }
    }
}

pub(super) struct Waiter {
    pub(super) packet: WaitingPacket,
    pub(super) call: Call,
    added: Instant,
}

/// How the wait of a packet ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Released,
    TimedOut,
    Denied,
    /// The packet may not wake its Service, and was refused.
    Ignored,
    Full,
    /// The packet could not be sent again.
    Lost,
}

pub(super) struct Queue {
    owners: BTreeMap<Owner, Share>,
    ledger: Ledger<Owner>,
    /// Calls so far.
    turn: u64,
    /// When each service may be called for again; `None` during a call.
    called: HashMap<u32, Option<Instant>>,
    /// Recent denials, and when they end.
    denied: HashMap<Call, Instant>,
}

/// The packets of one owner.
#[derive(Default)]
struct Share {
    /// The value of [`Queue::turn`] at its last call.
    last_turn: u64,
    /// The service of its last call.
    last_service: u32,
    /// By service. Those of one client are in the order of arrival.
    services: BTreeMap<u32, Vec<Waiter>>,
}

impl Outcome {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Released => "released",
            Self::TimedOut => "timed_out",
            Self::Denied => "denied",
            Self::Ignored => "ignored",
            Self::Full => "full",
            Self::Lost => "lost",
        }
    }
}

impl Waiter {
    pub(super) fn waited(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.added)
            .saturating_add(self.packet.age)
    }
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            owners: BTreeMap::new(),
            ledger: Ledger::new(WAITING_PACKETS),
            turn: 0,
            called: HashMap::new(),
            denied: HashMap::new(),
        }
    }
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.ledger.used() as usize
    }

    /// Whether [`Queue::expire`] has nothing left to do.
    pub(super) fn is_idle(&self) -> bool {
        self.owners.is_empty() && self.called.is_empty() && self.denied.is_empty()
    }

    pub(super) fn waiters(&self) -> impl Iterator<Item = &Waiter> {
        self.owners
            .values()
            .flat_map(|share| share.services.values().flatten())
    }

    /// Adds a packet. A repeated SYN takes the place and the deadline of the first.
    pub(super) fn add(
        &mut self,
        port: &Arc<Port>,
        packet: WaitingPacket,
        now: Instant,
    ) -> Result<(), Outcome> {
        let WaitingPacket {
            client,
            called,
            service: id,
            sender,
            ..
        } = packet;
        let range_port = if called.port() == packet.frontend.port.get() {
            0
        } else {
            called.port()
        };
        let call = Call {
            id,
            sender,
            source: client.ip(),
            range_port,
            port: Arc::clone(port),
        };

        if packet.age >= port.timeout {
            return Err(Outcome::TimedOut);
        }
        if self.denied.get(&call).is_some_and(|until| now < *until) {
            return Err(Outcome::Denied);
        }

        let owner = call.owner();
        let turn = self.turn;
        // A new owner queues behind those that wait already.
        let share = self.owners.entry(owner.clone()).or_insert_with(|| Share {
            last_turn: turn,
            ..Share::default()
        });
        let waiters = share.services.entry(id).or_default();
        // One Service leaves room for the owner's others, also when the share is small.
        let is_full = waiters.len() >= SERVICE_PACKETS_MAX
            || !self.ledger.has_room(&owner, 3 * waiters.len() as u64);
        let mut same_flow = waiters
            .iter_mut()
            .filter(|it| it.packet.client == client && it.packet.called == called);
        if port.protocol != Protocol::Udp
            && let Some(first) = same_flow.next()
        {
            first.packet = WaitingPacket {
                age: first.packet.age,
                ..packet
            };
            return Ok(());
        }
        if is_full || same_flow.count() >= WAITING_DATAGRAMS_MAX || !self.ledger.take(owner, 1) {
            return Err(Outcome::Full);
        }
        waiters.push(Waiter {
            packet,
            call,
            added: now,
        });
        Ok(())
    }

    /// Removes packets. The next packet for one of their services causes a call at once.
    pub(super) fn take(&mut self, is_taken: impl FnMut(&Waiter) -> bool) -> Vec<Waiter> {
        let taken = self.remove(is_taken);
        for waiter in &taken {
            if self
                .called
                .get(&waiter.call.id)
                .is_some_and(Option::is_some)
            {
                self.called.remove(&waiter.call.id);
            }
        }
        taken
    }

    /// Removes the packets that are overdue, and forgets old calls.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<Waiter> {
        self.called
            .retain(|_, next| next.is_none_or(|next| now < next));
        self.denied.retain(|_, until| now < *until);
        self.remove(|waiter| waiter.waited(now) >= waiter.call.port.timeout)
    }

    /// The next call that is due. Owners take turns, and so do the services of one.
    pub(super) fn next_call(&mut self, now: Instant) -> Option<Call> {
        let is_due = |id| {
            self.called
                .get(&id)
                .is_none_or(|next| next.is_some_and(|next| next <= now))
        };
        let due = |share: &Share| {
            let last = share.last_service;
            let order = share
                .services
                .range(last.saturating_add(1)..)
                .chain(share.services.range(..=last));
            order
                .filter(|(id, _)| is_due(**id))
                .find_map(|(_, waiters)| Some(waiters.first()?.call.clone()))
        };

        let all = self
            .owners
            .values_mut()
            .filter_map(|share| Some((due(share)?, share)));
        let (call, share) = all.min_by_key(|(_, share)| (share.last_turn, share.last_service))?;
        self.turn += 1;
        share.last_turn = self.turn;
        share.last_service = call.id;
        self.called.insert(call.id, None);
        Some(call)
    }

    /// Records the answer to a call. Returns the packets that a denial removes.
    pub(super) fn finish_call(
        &mut self,
        call: &Call,
        is_allowed: Option<bool>,
        now: Instant,
    ) -> Vec<Waiter> {
        // Clients take turns, or one that wakes nothing would block those behind it.
        if is_allowed != Some(true)
            && let Some(waiters) = self
                .owners
                .get_mut(&call.owner())
                .and_then(|it| it.services.get_mut(&call.id))
        {
            waiters.sort_by_key(|waiter| waiter.call.source == call.source);
        }

        if is_allowed != Some(false) {
            self.called.insert(call.id, Some(now.plus(CALL_INTERVAL)));
            return Vec::new();
        }

        // Another client may be allowed, so its call need not wait.
        self.called.remove(&call.id);
        self.denied.insert(call.clone(), now.plus(DENIAL_TTL));
        self.remove(|waiter| waiter.call == *call)
    }

    fn remove(&mut self, mut is_taken: impl FnMut(&Waiter) -> bool) -> Vec<Waiter> {
        let mut taken = Vec::new();
        self.owners.retain(|owner, share| {
            let before = taken.len();
            share.services.retain(|_, waiters| {
                taken.extend(waiters.extract_if(.., |waiter| is_taken(waiter)));
                !waiters.is_empty()
            });
            self.ledger.release(owner, (taken.len() - before) as u64);
            !share.services.is_empty()
        });
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn add(
        queue: &mut Queue,
        (sender, service): (Sender, u32),
        client: u32,
        protocol: Protocol,
        now: Instant,
    ) -> Result<(), Outcome> {
        let port = Port {
            // A hundred Services in each namespace.
            service: ObjectName::new(format!("n{}", service / 100), "web"),
            name: String::new(),
            protocol,
            is_v6: false,
            timeout: TIMEOUT,
        };
        let client = (client.to_be_bytes(), 1).into();
        let called = ([10, 96, 0, 1], 80).into();
        let (frontend, age, ifindex, frame) = Default::default();
        queue.add(
            &Arc::new(port),
            WaitingPacket {
                client,
                called,
                frontend,
                service,
                sender,
                age,
                ifindex,
                frame,
            },
            now,
        )
    }

    #[test]
    fn a_flood_leaves_room_for_other_services_namespaces_and_senders() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let mut flood = |pair| {
            (0..)
                .take_while(|client| add(&mut queue, pair, *client, Protocol::Tcp, now).is_ok())
                .count()
        };
        assert_eq!(flood((Sender::Host, 1)), SERVICE_PACKETS_MAX);
        let others: usize = (2..100).map(|service| flood((Sender::Host, service))).sum();
        assert_eq!(
            (SERVICE_PACKETS_MAX + others) as u64,
            WAITING_PACKETS.share(0)
        );

        // The ingress proxy, for another namespace.
        assert!(flood((Sender::Host, 100)) > 500);
        assert!(flood((Sender::Outside, 1)) > 400);
        assert!(flood((Sender::Namespace(1), 1)) > 400);
        queue.expire(now + TIMEOUT);
        assert!(queue.is_idle());
    }

    #[test]
    fn a_repeated_syn_keeps_its_deadline_and_datagrams_add_up() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for at in [now, now + TIMEOUT / 2] {
            add(&mut queue, (Sender::Host, 1), 1, Protocol::Tcp, at).unwrap();
        }
        assert_eq!(
            (
                queue.expire(now + TIMEOUT / 2).len(),
                queue.expire(now + TIMEOUT).len(),
                queue.len()
            ),
            (0, 1, 0)
        );
        let kept =
            (0..100).filter(|_| add(&mut queue, (Sender::Host, 2), 1, Protocol::Udp, now).is_ok());
        assert_eq!(kept.count(), WAITING_DATAGRAMS_MAX);
    }

    #[test]
    fn a_client_whose_call_fails_does_not_block_the_next() {
        let mut queue = Queue::default();
        let now = Instant::now();
        (1..3).for_each(|client| {
            add(&mut queue, (Sender::Outside, 1), client, Protocol::Tcp, now).unwrap();
        });
        let first = queue.next_call(now).unwrap();
        assert_eq!(queue.finish_call(&first, None, now).len(), 0);
        assert_ne!(
            queue.next_call(now + CALL_INTERVAL).unwrap().source,
            first.source
        );
    }

    #[test]
    fn denied_clients_do_not_delay_the_call_of_another_sender() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let denied = (Sender::Namespace(1), 1);
        (0..9).for_each(|client| add(&mut queue, denied, client, Protocol::Tcp, now).unwrap());
        let first = queue.next_call(now).unwrap();
        add(&mut queue, (Sender::Outside, 1), 99, Protocol::Tcp, now).unwrap();
        assert_eq!(queue.next_call(now), None);
        assert_eq!(queue.finish_call(&first, Some(false), now).len(), 1);
        assert_eq!(
            add(&mut queue, denied, 0, Protocol::Tcp, now),
            Err(Outcome::Denied)
        );
        let second = queue.next_call(now).unwrap();
        assert_eq!(
            (
                second.sender,
                queue.finish_call(&second, Some(true), now).len()
            ),
            (Sender::Outside, 0)
        );
        assert_eq!(queue.next_call(now), None);
        assert_eq!(
            queue.next_call(now + CALL_INTERVAL).unwrap().sender,
            denied.0
        );
    }
}
