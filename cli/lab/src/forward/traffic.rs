//! The loads of one node, and the time that it takes for them.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use skep_benchmark::Unit;
use skep_lab_traffic::{BATCH_FRAMES, Peers, Side, Tally};

use super::node::Node;
use crate::load::Measurement;

/// Handshakes that are under way at once.
const HANDSHAKES_AT_ONCE: u32 = 256;
/// Packets or SYNs that a turn times.
const TURN_PACKETS: u32 = 4_096;
/// Real clients that connect during a flood.
const FLOOD_CLIENTS: u32 = 1_024;
/// A prime above the number of flows. Steps of this size visit all flows, and not in the order in
/// which they were opened, which is often that of their entries in memory.
const STRIDE: u64 = 1_000_003;
/// A batch that takes this many times the median was interrupted, as by a hypervisor.
const INTERRUPTED: f64 = 8.0;
/// The share of a load that must arrive, except in a flood.
const DELIVERED_MIN: f64 = 0.9;

/// A node with its clients and backends.
pub(super) struct Traffic {
    node: Node,
    peers: Peers,
    /// The connections to open. Those of the clients in a flood come after them.
    flows: u32,
    /// Requests so far.
    requests: u64,
}

/// The result of sending what the clients had queued, and the backends' answers.
struct Exchange {
    /// The node's time for the frames of the clients, and for those of the backends.
    clients_ns: f64,
    backends_ns: f64,
    tally: Tally,
}

impl Traffic {
    pub(super) fn new(node: Node, flows: u32) -> Self {
        Self {
            peers: Peers::new(node.network.clone(), flows + FLOOD_CLIENTS),
            node,
            flows,
            requests: 0,
        }
    }

    /// Opens connections. The time is for all packets of a handshake.
    pub(super) fn handshakes(&mut self, flows: Range<u32>) -> Result<Vec<Measurement>> {
        let mut total_ns = 0.0;
        let mut forwarded = 0;
        let mut accepted = 0;
        for first in flows.clone().step_by(HANDSHAKES_AT_ONCE as usize) {
            let some = first..flows.end.min(first + HANDSHAKES_AT_ONCE);
            self.peers.connect(some.clone());
            let syns = self.exchange_without_strays()?;
            self.peers.acknowledge(some);
            let acks = self.exchange_without_strays()?;

            total_ns += syns.total_ns() + acks.total_ns();
            forwarded += syns.tally.syns;
            accepted += acks.tally.accepted;
        }

        let count = flows.end - flows.start;
        Ok(vec![
            time_each("handshake", total_ns, accepted, count)?,
            share("handshakes_completed", accepted, count),
            share("handshake_syns_forwarded", forwarded, count),
        ])
    }

    /// Sends one segment on each of the next flows, and its reply.
    pub(super) fn packets(&mut self) -> Result<Vec<Measurement>> {
        let flows = self.next_flows(TURN_PACKETS);
        let count = flows.len() as u32;
        let sent = self.request(&flows, 1)?;
        let Tally {
            requests, replies, ..
        } = sent.tally;
        Ok(vec![
            time_each("packet", sent.clients_ns, requests, count)?,
            time_each("reply", sent.backends_ns, replies, count)?,
        ])
    }

    /// Sends batches of consecutive segments, which GRO can merge.
    pub(super) fn bulk(&mut self) -> Result<Vec<Measurement>> {
        let segments = BATCH_FRAMES as u32;
        let flows = self.next_flows(TURN_PACKETS / segments);
        // A bulk flow is never idle, so its entries are in the CPU's caches.
        self.request(&flows, 1)?;
        let sent = self.request(&flows, segments)?;

        let count = flows.len() as u32 * segments;
        let time = time_each("bulk_segment", sent.clients_ns, sent.tally.requests, count)?;
        Ok(vec![time])
    }

    /// Starts a flood. When it has as many SYNs as there are connections, real clients connect,
    /// with as many SYNs again before their last ACK. Then some earlier connections are used.
    pub(super) fn connect_in_flood(&mut self) -> Result<Vec<Measurement>> {
        let clients = self.flows..self.flows + FLOOD_CLIENTS;
        self.send_syns(self.flows)?;
        self.peers.connect(clients.clone());
        self.exchange()?;
        self.send_syns(self.flows)?;
        self.peers.acknowledge(clients.clone());
        self.exchange()?;

        let spacing = self.flows / FLOOD_CLIENTS;
        let mut answered = |flows: Vec<u32>| {
            flows.iter().for_each(|flow| self.peers.request(*flow, 1));
            self.exchange().map(|sent| sent.tally.replies)
        };
        let connected = answered(clients.collect())?;
        let kept = answered((0..FLOOD_CLIENTS).map(|index| index * spacing).collect())?;
        Ok(vec![
            share("flood_connected", connected, FLOOD_CLIENTS),
            share("flood_kept", kept, FLOOD_CLIENTS),
        ])
    }

    /// Continues the flood. The time is for a SYN and for the backend's answer, if it gets one.
    pub(super) fn flood(&mut self) -> Result<Vec<Measurement>> {
        // The flood has paused during the turns of others, and the node must notice it again.
        self.send_syns(TURN_PACKETS)?;
        self.peers.flood(TURN_PACKETS);
        let sent = self.exchange()?;

        let each_ns = sent.total_ns() / f64::from(TURN_PACKETS);
        Ok(vec![
            ("flood_syn", Unit::Nanoseconds, each_ns),
            share("flood_syns_forwarded", sent.tally.syns, TURN_PACKETS),
        ])
    }

    /// Sends forged SYNs, without timing them.
    fn send_syns(&mut self, count: u32) -> Result<()> {
        for sent in (0..count).step_by(TURN_PACKETS as usize) {
            self.peers.flood(TURN_PACKETS.min(count - sent));
            self.exchange()?;
        }
        Ok(())
    }

    /// Up to `count` different flows: those that have not been used for the longest time.
    fn next_flows(&mut self, count: u32) -> Vec<u32> {
        let first = self.requests;
        self.requests += u64::from(count.min(self.flows));
        let flow = |request| (request * STRIDE % u64::from(self.flows)) as u32;
        (first..self.requests).map(flow).collect()
    }

    fn request(&mut self, flows: &[u32], segments: u32) -> Result<Exchange> {
        for flow in flows {
            self.peers.request(*flow, segments);
        }
        self.exchange_without_strays()
    }

    fn exchange_without_strays(&mut self) -> Result<Exchange> {
        let exchange = self.exchange()?;
        let strays = exchange.tally.strays;
        ensure!(
            strays == 0,
            "{strays} segments were resets, or had the numbers of another connection"
        );
        Ok(exchange)
    }

    fn exchange(&mut self) -> Result<Exchange> {
        Ok(Exchange {
            clients_ns: self.transmit(Side::Clients)?,
            backends_ns: self.transmit(Side::Backends)?,
            tally: self.peers.take_tally(),
        })
    }

    /// Sends the frames that a side has queued, and delivers what the node sends. Returns the
    /// node's time in nanoseconds.
    fn transmit(&mut self, side: Side) -> Result<f64> {
        let batches = self.peers.take_frames(side);
        if batches.is_empty() {
            return Ok(0.0);
        }

        let mut timed = Vec::new();
        for batch in &batches {
            let took = self.node.wire.send(&batch.bytes, batch.frame_len)?;
            timed.extend(took.map(|took| (took, batch.frames())));
            self.deliver()?;
        }
        self.node.wire.flush()?;
        self.deliver()?;

        let frames: usize = batches.iter().map(|batch| batch.frames()).sum();
        Ok(frame_ns(&timed) * frames as f64)
    }

    fn deliver(&mut self) -> Result<()> {
        while let Some(received) = self.node.wire.receive()? {
            self.peers.receive(received.frame, received.is_partial)?;
        }
        Ok(())
    }
}

impl Exchange {
    fn total_ns(&self) -> f64 {
        self.clients_ns + self.backends_ns
    }
}

/// The mean time for a frame, from the times and sizes of the batches that were not interrupted. It
/// is NaN without batches.
fn frame_ns(batches: &[(Duration, usize)]) -> f64 {
    let each_ns = |(took, frames): &(Duration, usize)| took.as_nanos() as f64 / *frames as f64;
    let mut sorted = batches.to_vec();
    sorted.sort_by(|a, b| each_ns(a).total_cmp(&each_ns(b)));
    if let Some(median) = sorted.get(sorted.len() / 2).map(each_ns) {
        sorted.retain(|batch| each_ns(batch) <= INTERRUPTED * median);
    }

    let took: Duration = sorted.iter().map(|(took, _)| took).sum();
    let frames: usize = sorted.iter().map(|(_, frames)| frames).sum();
    took.as_nanos() as f64 / frames as f64
}

/// The time for each operation that has succeeded, so that dropping packets gains nothing.
fn time_each(metric: &'static str, total_ns: f64, done: u32, tried: u32) -> Result<Measurement> {
    ensure!(
        f64::from(done) >= DELIVERED_MIN * f64::from(tried),
        "{metric}: only {done} of {tried} arrived"
    );
    Ok((metric, Unit::Nanoseconds, total_ns / f64::from(done)))
}

fn share(metric: &'static str, part: u32, all: u32) -> Measurement {
    (metric, Unit::Ratio, f64::from(part) / f64::from(all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_batches_count_unless_they_were_interrupted() {
        let batches = [(100, 10), (100, 10), (100, 10), (500, 10), (90_000, 10)];
        let batches = batches.map(|(ns, frames)| (Duration::from_nanos(ns), frames));
        assert_eq!(frame_ns(&batches), 20.0);
        assert!(frame_ns(&[]).is_nan());
    }

    #[test]
    fn lost_packets_make_a_node_slower() {
        assert_eq!(time_each("packet", 950.0, 95, 100).unwrap().2, 10.0);
        let error = time_each("packet", 950.0, 89, 100).unwrap_err();
        assert_eq!(error.to_string(), "packet: only 89 of 100 arrived");
    }
}
