//! The clients and the backends. Only clients have state: a backend checks a segment by its initial
//! sequence number, which follows from the addresses, and by the numbers in the payload.

use std::net::SocketAddr;
use std::ops::Range;

use crate::batch::{Batch, enqueue};
use crate::flow::{Flow, backend_isn};
use crate::segment::{ACK, Fault, Mac, PSH, RST, SYN, Segment};

/// The payload of a segment is four words: the flow's number, the segment's sequence number, the
/// bytes that the client has received, and zero.
type Record = [[u8; 4]; 4];

const RECORD_LEN: u32 = size_of::<Record>() as u32;
/// The timestamp clocks stand still, at these values.
const CLIENT_TIME: u32 = 0x1234_5678;
const BACKEND_TIME: u32 = 0x4567_89ab;

/// Where the peers are, as seen from the balancer.
#[derive(Clone, Debug)]
pub struct Network {
    /// The address and port that clients call.
    pub frontend: SocketAddr,
    /// The backends, of the same IP family.
    pub backends: Vec<SocketAddr>,
    /// Whether backends get the clients' packets unchanged, and reply past the balancer.
    pub has_direct_return: bool,
    /// The balancer's interface.
    pub balancer_mac: Mac,
    /// The next hop to the clients.
    pub gateway_mac: Mac,
    /// The next hop to the backends.
    pub backend_mac: Mac,
}

/// One end of the connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The clients.
    Clients,
    /// The backends.
    Backends,
}

/// What has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// SYNs at backends.
    pub syns: u32,
    /// Handshakes that a backend has completed.
    pub accepted: u32,
    /// Segments with data that reached their backend's connection. Merged ones count one by one.
    pub requests: u32,
    /// Segments with data that reached their client, in order.
    pub replies: u32,
    /// Resets, and segments that do not belong to the connection at which they arrived. A balancer
    /// causes them when it has evicted a connection.
    pub strays: u32,
}

/// The real clients by the numbers of their flows, and the backends.
pub struct Peers {
    network: Network,
    clients: Vec<Client>,
    /// The number of forged SYNs so far.
    forged: u32,
    /// Frames that are not sent yet, by [`Side`].
    queues: [Vec<Batch>; 2],
    tally: Tally,
    /// The frame that is being written.
    frame: Vec<u8>,
}

#[derive(Clone, Copy, Default)]
struct Client {
    /// `None` until the SYN is answered.
    server: Option<Server>,
    /// Bytes of data.
    sent: u32,
    received: u32,
}

/// What a client has learned from a SYN-ACK.
#[derive(Clone, Copy)]
struct Server {
    isn: u32,
    /// The latest `TSval`, if the server has timestamps.
    time: Option<u32>,
}

impl Peers {
    /// Peers without connections. Methods panic for the number of a flow from `flows` on.
    pub fn new(network: Network, flows: u32) -> Self {
        Self {
            network,
            clients: vec![Client::default(); flows as usize],
            forged: 0,
            queues: Default::default(),
            tally: Tally::default(),
            frame: Vec::new(),
        }
    }

    /// Queues the SYNs of real clients.
    pub fn connect(&mut self, flows: Range<u32>) {
        flows.for_each(|number| self.send_syn(Flow::real(number)));
    }

    /// Queues SYNs of new flows from forged addresses, which ignore all answers.
    pub fn flood(&mut self, syns: u32) {
        for number in self.forged..self.forged + syns {
            self.send_syn(Flow {
                number,
                is_forged: true,
            });
        }
        self.forged += syns;
    }

    /// Queues the last ACK of each handshake whose SYN was answered.
    pub fn acknowledge(&mut self, flows: Range<u32>) {
        flows.for_each(|number| self.send_connected(number, ACK, false));
    }

    /// Queues consecutive segments with data, if the flow's SYN was answered. The backend replies
    /// to the last one, with one segment.
    pub fn request(&mut self, flow: u32, segments: u32) {
        for left in (0..segments).rev() {
            self.send_connected(flow, if left == 0 { ACK | PSH } else { ACK }, true);
        }
    }

    /// Takes the frames that one side has queued.
    pub fn take_frames(&mut self, side: Side) -> Vec<Batch> {
        std::mem::take(&mut self.queues[side as usize])
    }

    /// Takes what has arrived since the last call.
    pub fn take_tally(&mut self) -> Tally {
        std::mem::take(&mut self.tally)
    }

    /// Delivers a frame of the balancer, and queues a backend's answer. Protocols other than TCP
    /// are ignored. `is_partial` says that the balancer has left the TCP checksum to its device.
    ///
    /// # Errors
    /// The frame is damaged or misdirected.
    pub fn receive(&mut self, frame: &[u8], is_partial: bool) -> Result<(), Fault> {
        let Some(segment) = Segment::decode(frame, is_partial)? else {
            return Ok(());
        };
        let network = &self.network;
        let receiver = Flow::of(segment.dst);
        let is_from_client = Flow::of(segment.src).is_some();
        let (next_hop, is_translated) = match receiver {
            Some(_) => (network.gateway_mac, segment.src == network.frontend),
            None if network.has_direct_return => (
                network.backend_mac,
                is_from_client && segment.dst == network.frontend,
            ),
            None => (
                network.backend_mac,
                !is_from_client && network.backends.contains(&segment.dst),
            ),
        };

        let is_expected = if segment.flags & RST != 0 {
            false
        } else if !is_translated {
            return Err(Fault::Translation(segment.src, segment.dst));
        } else if !frame.starts_with(&next_hop) {
            return Err(Fault::NextHop(segment.src, segment.dst));
        } else if let Some(flow) = receiver {
            self.at_client(flow, &segment)
        } else {
            self.at_backend(&segment)
        };
        self.tally.strays += u32::from(!is_expected);
        Ok(())
    }

    /// Returns whether the segment belongs to the client's connection.
    fn at_client(&mut self, flow: Flow, segment: &Segment<'_>) -> bool {
        if flow.is_forged {
            return true;
        }
        let Some(client) = self.clients.get_mut(flow.number as usize) else {
            return false;
        };
        if segment.flags & ACK == 0 || segment.ack != after_syn(flow.isn(), client.sent) {
            return false;
        }

        let time = segment.timestamps.map(|[value, _]| value);
        let Some(server) = &mut client.server else {
            let isn = segment.seq;
            client.server = (segment.flags & SYN != 0).then_some(Server { isn, time });
            return client.server.is_some();
        };
        // A client discards a segment whose timestamp goes backwards (RFC 7323, 5).
        let is_old = |(new, known): (u32, u32)| new.wrapping_sub(known).cast_signed() < 0;
        if segment.seq != after_syn(server.isn, client.received)
            || time.zip(server.time).is_some_and(is_old)
        {
            return false;
        }
        server.time = server.time.and(time.or(server.time));

        // A balancer with SYN cookies may open the window when the backend has answered.
        if segment.payload.is_empty() {
            return true;
        }
        let last_seq = segment.ack.wrapping_sub(RECORD_LEN);
        if segment.payload != record(flow.number, last_seq, client.received).as_flattened() {
            return false;
        }
        client.received += RECORD_LEN;
        self.tally.replies += 1;
        true
    }

    /// Returns whether the segment opens a connection, or belongs to that of its addresses.
    fn at_backend(&mut self, segment: &Segment<'_>) -> bool {
        let isn = backend_isn(segment.src, segment.dst);
        if segment.flags & (SYN | ACK) == SYN {
            self.tally.syns += 1;
            self.answer(segment, isn, SYN | ACK, &[]);
            return true;
        }
        if segment.payload.is_empty() {
            let is_last_ack =
                segment.flags & (SYN | ACK) == ACK && segment.ack == after_syn(isn, 0);
            self.tally.accepted += u32::from(is_last_ack);
            return is_last_ack;
        }

        // GRO may have merged several segments.
        let (records, rest) = segment.payload.as_chunks::<{ RECORD_LEN as usize }>();
        let is_in_place = |(index, bytes): (u32, &[u8; RECORD_LEN as usize])| {
            let seq = segment.seq.wrapping_add(index * RECORD_LEN);
            let received = segment.ack.wrapping_sub(after_syn(isn, 0));
            // A backend does not know the flow's number.
            bytes[4..] == *record(0, seq, received)[1..].as_flattened()
        };
        if !rest.is_empty() || !(0..).zip(records).all(is_in_place) {
            return false;
        }
        self.tally.requests += records.len() as u32;
        if let Some(last) = records.last().filter(|_| segment.flags & PSH != 0) {
            self.answer(segment, segment.ack, ACK | PSH, last);
        }
        true
    }

    /// Sends a backend's answer, which acknowledges all of a segment.
    fn answer(&mut self, to: &Segment<'_>, seq: u32, flags: u8, payload: &[u8]) {
        let len = to.payload.len() as u32 + u32::from(to.flags & SYN != 0);
        let answer = Segment {
            src: to.dst,
            dst: to.src,
            seq,
            ack: to.seq.wrapping_add(len),
            flags,
            timestamps: to.timestamps.map(|[value, _]| [BACKEND_TIME, value]),
            payload,
        };
        match Flow::of(answer.dst) {
            // Direct server return.
            Some(flow) => {
                let is_expected = self.at_client(flow, &answer);
                self.tally.strays += u32::from(!is_expected);
            }
            None => self.send(Side::Backends, &answer),
        }
    }

    fn send_syn(&mut self, flow: Flow) {
        let syn = Segment {
            src: flow.client(self.network.frontend.is_ipv4()),
            dst: self.network.frontend,
            seq: flow.isn(),
            ack: 0,
            flags: SYN,
            timestamps: Some([CLIENT_TIME, 0]),
            payload: &[],
        };
        self.send(Side::Clients, &syn);
    }

    fn send_connected(&mut self, number: u32, flags: u8, has_data: bool) {
        let flow = Flow::real(number);
        let client = &mut self.clients[number as usize];
        let Some(server) = client.server else { return };

        let seq = after_syn(flow.isn(), client.sent);
        let data = record(number, seq, client.received);
        let segment = Segment {
            src: flow.client(self.network.frontend.is_ipv4()),
            dst: self.network.frontend,
            seq,
            ack: after_syn(server.isn, client.received),
            flags,
            timestamps: server.time.map(|time| [CLIENT_TIME, time]),
            payload: if has_data { data.as_flattened() } else { &[] },
        };
        client.sent += segment.payload.len() as u32;
        self.send(Side::Clients, &segment);
    }

    fn send(&mut self, side: Side, segment: &Segment<'_>) {
        let from = match side {
            Side::Clients => self.network.gateway_mac,
            Side::Backends => self.network.backend_mac,
        };
        segment.encode([from, self.network.balancer_mac], &mut self.frame);
        enqueue(&mut self.queues[side as usize], &self.frame);
    }
}

/// The sequence number that follows a SYN and some bytes of data.
fn after_syn(isn: u32, bytes: u32) -> u32 {
    isn.wrapping_add(1).wrapping_add(bytes)
}

fn record(flow: u32, seq: u32, received: u32) -> Record {
    [flow, seq, received, 0].map(u32::to_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: Mac = [2, 0, 0, 0, 0, 1];
    const BACKEND: Mac = [2, 0, 0, 0, 0, 2];

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    /// Masquerades the flow with the number N behind port N.
    fn translate(segment: &mut Segment<'_>) -> Mac {
        if let Some(flow) = Flow::of(segment.src) {
            segment.src = address(&format!("192.0.2.1:{}", flow.number));
            segment.dst = address("10.0.0.1:8080");
            return BACKEND;
        }
        segment.src = address("203.0.113.1:80");
        segment.dst = Flow::real(segment.dst.port().into()).client(true);
        GATEWAY
    }

    /// Sends all queued frames through a correct balancer, and then through `bug`.
    fn exchange(peers: &mut Peers, bug: fn(&mut Segment<'_>, &mut Mac)) -> Result<Tally, Fault> {
        for side in [Side::Clients, Side::Backends] {
            for batch in peers.take_frames(side) {
                for frame in batch.bytes.chunks(batch.frame_len) {
                    let mut segment = Segment::decode(frame, false)?.unwrap();
                    let mut next_hop = translate(&mut segment);
                    bug(&mut segment, &mut next_hop);
                    let mut forwarded = Vec::new();
                    segment.encode([[0; 6], next_hop], &mut forwarded);
                    peers.receive(&forwarded, false)?;
                }
            }
        }
        Ok(peers.take_tally())
    }

    /// Opens two connections, and sends a request of three segments on each.
    fn requests(bug: fn(&mut Segment<'_>, &mut Mac)) -> Result<[u32; 3], Fault> {
        let network = Network {
            frontend: address("203.0.113.1:80"),
            backends: vec![address("10.0.0.1:8080"), address("10.0.0.2:8080")],
            has_direct_return: false,
            balancer_mac: [2, 0, 0, 0, 0, 3],
            gateway_mac: GATEWAY,
            backend_mac: BACKEND,
        };
        let mut peers = Peers::new(network, 2);
        peers.connect(0..2);
        assert_eq!(exchange(&mut peers, |_, _| {})?.syns, 2);
        peers.acknowledge(0..2);
        assert_eq!(exchange(&mut peers, |_, _| {})?.accepted, 2);

        (0..2).for_each(|flow| peers.request(flow, 3));
        let tally = exchange(&mut peers, bug)?;
        Ok([tally.requests, tally.replies, tally.strays])
    }

    #[test]
    fn segments_count_only_at_their_own_connection() {
        assert_eq!(requests(|_, _| {}), Ok([6, 2, 0]));

        let other_backend = requests(|segment, _| segment.dst = address("10.0.0.2:8080"));
        assert_eq!(other_backend, Ok([0, 0, 6]));
        let shared_port = requests(|segment, next_hop| {
            if *next_hop == BACKEND {
                segment.src.set_port(0);
            }
        });
        assert_eq!(shared_port, Ok([3, 1, 3]));
        let other_client = requests(|segment, next_hop| {
            if *next_hop == GATEWAY {
                segment.dst = Flow::real(0).client(true);
            }
        });
        assert_eq!(other_client, Ok([6, 1, 1]));
        let shifted = requests(|segment, next_hop| segment.seq += u32::from(*next_hop == GATEWAY));
        assert_eq!(shifted, Ok([6, 0, 2]));
        let old_timestamp = requests(|segment, _| segment.timestamps = Some([BACKEND_TIME - 1, 0]));
        assert_eq!(old_timestamp, Ok([6, 0, 2]));
        assert_eq!(requests(|segment, _| segment.flags |= RST), Ok([0, 0, 6]));
    }

    #[test]
    fn misdirected_frames_are_faults() {
        let wrong_hop = requests(|_, next_hop| *next_hop = GATEWAY);
        assert!(matches!(wrong_hop, Err(Fault::NextHop(..))));
        let no_snat = requests(|segment, _| segment.src = Flow::real(0).client(true));
        assert!(matches!(no_snat, Err(Fault::Translation(..))));
        let no_dnat = requests(|segment, _| segment.dst = address("203.0.113.1:80"));
        assert!(matches!(no_dnat, Err(Fault::Translation(..))));
    }
}
