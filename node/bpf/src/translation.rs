//! NAT entries and session affinity entries.

use std::collections::HashMap;
use std::net::SocketAddr;

use skep_abi::{Be16, Ip, NAME_SERVICE, NAT_ENDED, NAT_FORWARD, NAT_REVERSE, NatFlow, NatKey};
use skep_tables::client;

use crate::explain::now_ns;
use crate::{Error, Inspector};

const NS_PER_S: u64 = 1_000_000_000;

/// A client of a service with session affinity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AffinityRow {
    /// The address, or `netns COOKIE` inside the cluster.
    pub client: String,
    /// The service's name; empty if it has none.
    pub service: String,
    /// The service's id.
    pub service_id: u32,
    /// The client's last backend.
    pub backend: SocketAddr,
    /// Seconds until the affinity expires; 0 if it has.
    pub expires_s: u32,
}

/// A translated flow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TranslationRow {
    /// IANA protocol number.
    pub proto: u8,
    /// Source and destination before the translation.
    pub before: [SocketAddr; 2],
    /// Source and destination after it.
    pub after: [SocketAddr; 2],
    /// The service's name; empty for a pod's flow that leaves the cluster.
    pub service: String,
    /// `opening`, `open`, `closing`, `closed`, or `ended` if its backend was removed.
    pub state: &'static str,
}

impl Inspector {
    /// Session affinity entries, sorted by service.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn affinity(&self) -> Result<Vec<AffinityRow>, Error> {
        let names = self.names(NAME_SERVICE)?;
        let frontends = self.maps.services.dump()?.into_iter();
        let timeouts: HashMap<u32, u32> =
            frontends.map(|(_, frontend)| (frontend.service, frontend.affinity_timeout_s)).collect();
        let now = now_ns();
        let rows = self.maps.affinity.dump()?.into_iter().map(|(key, held)| {
            let timeout = u64::from(timeouts.get(&key.service).copied().unwrap_or(0));
            let silent = now.saturating_sub(held.used_ns) / NS_PER_S;
            AffinityRow {
                client: client(&key.client),
                service: names.get(&key.service).cloned().unwrap_or_default(),
                service_id: key.service,
                backend: end(&held.addr, held.port),
                expires_s: timeout.saturating_sub(silent) as u32,
            }
        });
        let mut rows: Vec<AffinityRow> = rows.collect();
        rows.sort_unstable_by(|a, b| (&a.service, &a.client).cmp(&(&b.service, &b.client)));
        Ok(rows)
    }

    /// Translated flows, sorted by destination.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn translations(&self) -> Result<Vec<TranslationRow>, Error> {
        let names = self.names(NAME_SERVICE)?;
        let (forward, replies): (Vec<_>, Vec<_>) =
            self.maps.nat.dump()?.into_iter().partition(|(key, _)| key.dir == NAT_FORWARD);
        let replies: HashMap<NatKey, NatFlow> = replies.into_iter().collect();
        let row = |(key, flow): (NatKey, NatFlow)| TranslationRow {
            proto: key.proto,
            before: [end(&key.src, key.src_port), end(&key.dst, key.dst_port)],
            after: [end(&flow.src, flow.src_port), end(&flow.dst, flow.dst_port)],
            service: match flow.service {
                0 => String::new(),
                id => names.get(&id).cloned().unwrap_or_else(|| format!("id {id}")),
            },
            state: state(&flow, replies.get(&reply_key(&key, &flow))),
        };
        let mut rows: Vec<TranslationRow> = forward.into_iter().map(row).collect();
        rows.sort_unstable_by_key(|row| (row.before[1], row.before[0], row.proto));
        Ok(rows)
    }
}

/// The key of a flow's entry for replies, which has its state.
fn reply_key(key: &NatKey, flow: &NatFlow) -> NatKey {
    NatKey {
        src: flow.dst,
        dst: flow.src,
        src_port: flow.dst_port,
        dst_port: flow.src_port,
        proto: key.proto,
        dir: NAT_REVERSE,
        pad: [0; 2],
    }
}

fn state(flow: &NatFlow, reply: Option<&NatFlow>) -> &'static str {
    match reply {
        _ if flow.row == NAT_ENDED => "ended",
        _ if flow.is_direct != 0 => "direct",
        Some(reply) if reply.is_reset != 0 => "closed",
        Some(reply) => match (reply.client_closed + reply.server_closed, reply.is_opening) {
            (2.., _) => "closed",
            (1, _) => "closing",
            (0, 0) => "open",
            (0, _) => "opening",
        },
        None => "open",
    }
}

fn end(address: &Ip, port: Be16) -> SocketAddr {
    SocketAddr::new((*address).into(), port.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_for_replies_has_the_state() {
        let open = NatFlow::default();
        assert_eq!(state(&open, None), "open");
        for (reply, expected) in [
            (NatFlow { is_opening: 1, ..open }, "opening"),
            (NatFlow { client_closed: 1, ..open }, "closing"),
            (NatFlow { client_closed: 1, server_closed: 1, ..open }, "closed"),
            (NatFlow { is_reset: 1, ..open }, "closed"),
        ] {
            assert_eq!(state(&open, Some(&reply)), expected);
        }
        assert_eq!(state(&NatFlow { row: NAT_ENDED, ..open }, Some(&open)), "ended");
    }
}
