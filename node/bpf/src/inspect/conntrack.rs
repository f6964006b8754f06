//! Reads the connection table (ADR 327).

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{Ordering, fence};

use skep_abi::{
    Be16, CONNTRACK, CT_BUCKETS, CT_COUNTS, CT_TICK_BITS, CtEntry, CtKind, CtRow, CtSlot, CtStatus,
    CtStatusFlags, CtVerdict, Ip, NAME_SERVICE, NAMES, NameKey, RemoteFlags, Tuple, ZONE_NODE,
};
use skep_logic::ticks_left;

use crate::error::Error;
use crate::inspect::Inspector;
use crate::kernel::clock::{now_ns, ticks};
use crate::kernel::mapped::MappedRows;
use crate::maps::is_row_of;

/// A tracked connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionRow {
    /// IANA protocol number.
    pub proto: u8,
    /// Client and server, as the client addresses them.
    pub before: [SocketAddr; 2],
    /// The same after translation.
    pub after: [SocketAddr; 2],
    /// Why it is tracked: a [`skep_abi::CtKind::name`], or `node-policy`.
    pub kind: &'static str,
    /// The service's name; empty if it has none.
    pub service: String,
    /// A [`skep_abi::CtState::name`], or `ended` if its backend was removed.
    pub state: &'static str,
    /// `allowed` or `denied`; empty if no policy has decided.
    pub verdict: &'static str,
    /// Seconds until it expires, if no packet comes.
    pub expires_s: u32,
    pub(crate) entry: CtEntry,
}

/// How full the connection table is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionCounts {
    /// Connections that are not closed.
    pub open: u32,
    /// Rows in use. Those of closed connections are reused when needed.
    pub used: u32,
    /// All rows.
    pub rows: u32,
}

/// The unprivileged SNAT ports towards one destination.
#[derive(Clone, Copy, Debug)]
pub struct SnatPorts {
    /// The destination, after translation.
    pub destination: SocketAddr,
    /// IANA protocol number.
    pub proto: u8,
    /// Ports in use.
    pub used: u32,
    /// Ports in the range, at all addresses that the node may use for this destination.
    pub max: u32,
}

impl SnatPorts {
    /// The fraction in use.
    pub fn pressure(&self) -> f64 {
        f64::from(self.used) / f64::from(self.max)
    }
}

impl ConnectionRow {
    /// Whether `target` is the address or `ADDRESS:PORT` of an end, or the Service with or without
    /// its port.
    pub fn matches(&self, target: &str) -> bool {
        let mut ends = self.before.iter().chain(&self.after);
        match (target.parse::<IpAddr>(), target.parse::<SocketAddr>()) {
            (Ok(address), _) => ends.any(|end| end.ip() == address),
            (_, Ok(wanted)) => ends.any(|end| *end == wanted),
            _ => self.service.strip_prefix(target).is_some_and(|rest| {
                !target.is_empty() && (rest.is_empty() || rest.starts_with([':', ' ']))
            }),
        }
    }
}

impl Inspector {
    /// The tracked connections, sorted by destination.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn connections(&self) -> Result<Vec<ConnectionRow>, Error> {
        self.find_connections(|_| true)
    }

    /// The wanted connections, sorted by destination.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn find_connections(
        &self,
        is_wanted: impl Fn(&ConnectionRow) -> bool,
    ) -> Result<Vec<ConnectionRow>, Error> {
        let mut rows = Vec::new();
        self.scan_connections(0, usize::MAX, |row| {
            rows.extend(Some(row).filter(&is_wanted));
        })?;
        rows.sort_unstable_by_key(|row| (row.before[1], row.before[0]));
        Ok(rows)
    }

    /// Visits the connections of whole buckets from one on, until it has seen `count`. Returns the
    /// next bucket, or `None` at the end of the table.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn scan_connections(
        &self,
        bucket: u32,
        count: usize,
        visit: impl FnMut(ConnectionRow),
    ) -> Result<Option<u32>, Error> {
        self.scan_connections_of(bucket, count, |_| true, visit)
    }

    /// The same for the connections whose real client or server has a wanted address. Others count
    /// too, but are not decoded.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn scan_connections_of(
        &self,
        bucket: u32,
        count: usize,
        is_wanted: impl Fn(IpAddr) -> bool,
        mut visit: impl FnMut(ConnectionRow),
    ) -> Result<Option<u32>, Error> {
        let mut names = HashMap::new();
        let mut name_of = |id: u32| -> String {
            let read = || {
                let kind = NAME_SERVICE;
                match self.maps[NAMES].get(&NameKey { kind, id }) {
                    Ok(Some(name)) => name.as_str().to_owned(),
                    _ => format!("id {id}"),
                }
            };
            names.entry(id).or_insert_with(read).clone()
        };
        let ends = |it: &Tuple| {
            [(it.src, it.src_port), (it.dst, it.dst_port)]
                .map(|(ip, port)| SocketAddr::new(ip.into(), port.get()))
        };

        self.visit_buckets(bucket, count, |row, entry, left| {
            if !is_wanted(row.original.src.into()) && !is_wanted(entry.to.dst.into()) {
                return;
            }
            visit(ConnectionRow {
                proto: row.original.proto,
                before: ends(&row.original),
                after: ends(&entry.to),
                kind: if row.original.zone == ZONE_NODE {
                    "node-policy"
                } else {
                    entry.kind.name()
                },
                service: match entry.service {
                    0 => String::new(),
                    id => name_of(id),
                },
                state: if !row.status.flags.contains(CtStatusFlags::ENDED) {
                    row.status.state.name()
                } else {
                    "ended"
                },
                verdict: match row.verdict & (CtVerdict::ALLOWED | CtVerdict::DENIED) {
                    CtVerdict::ALLOWED => "allowed",
                    CtVerdict::DENIED => "denied",
                    _ => "",
                },
                expires_s: ((u64::from(left) << CT_TICK_BITS) / 1_000_000_000) as u32,
                entry: *entry,
            });
        })
    }

    /// The table's counters. They include expired connections that were not removed yet.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn connection_counts(&self) -> Result<ConnectionCounts, Error> {
        let both = MappedRows::open(&self.pins, &CT_COUNTS, false)?
            .get(0)
            .map(|it| [it.charged, it.used]);
        // Programs update the counters without a lock, so one may be negative for a moment.
        let [open, used] = both
            .unwrap_or_default()
            .map(|count| count.max(0).cast_unsigned());
        Ok(ConnectionCounts {
            open,
            used,
            rows: self.config()?.ct_rows,
        })
    }

    /// The SNAT ports in use towards each destination, the fullest first.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn snat_ports(&self) -> Result<Vec<SnatPorts>, Error> {
        let config = self.config()?;
        let range = config.nat_port_min..=config.nat_port_max;
        let mut used = HashMap::<_, u32>::new();
        self.visit_connections(|row, CtEntry { to, kind, .. }, _| {
            // A flow that keeps its client's address shares no ports with others.
            if to.src == row.original.src || !range.contains(&to.src_port.get()) {
                return;
            }
            // A Service's connections to a backend share the ports of all their source addresses.
            let src = if *kind == CtKind::SERVICE {
                Ip::NONE
            } else {
                to.src
            };
            let destination = Tuple {
                src,
                src_port: Be16::new(0),
                ..*to
            };
            *used.entry(destination).or_default() += 1;
        })?;

        let in_cluster = RemoteFlags::PODS | RemoteFlags::NODE;
        let mut all = Vec::new();
        for (to, used) in used {
            let mut addresses = 1;
            if to.src.is_none() && self.maps.remote_flags(to.dst)?.intersects(in_cluster) {
                addresses += config.snat_addrs_len[usize::from(!to.dst.is_v4())];
            }
            all.push(SnatPorts {
                destination: SocketAddr::new(to.dst.into(), to.dst_port.get()),
                proto: to.proto,
                used,
                max: addresses * range.len() as u32,
            });
        }
        all.sort_by(|a, b| {
            b.pressure()
                .total_cmp(&a.pressure())
                .then(a.destination.cmp(&b.destination))
        });
        Ok(all)
    }

    /// Calls `visit` with each connection's row, the entry of its client, and its remaining ticks.
    pub(crate) fn visit_connections(
        &self,
        visit: impl FnMut(&CtRow, &CtEntry, u32),
    ) -> Result<(), Error> {
        self.visit_buckets(0, usize::MAX, visit).map(drop)
    }

    fn visit_buckets(
        &self,
        first: u32,
        mut count: usize,
        mut visit: impl FnMut(&CtRow, &CtEntry, u32),
    ) -> Result<Option<u32>, Error> {
        let used = self.connection_counts()?.used;

        if used == 0 {
            return Ok(None);
        }
        let rows = MappedRows::open(&self.pins, &CONNTRACK, false)?;

        // Most pages will be read, and one call is cheaper than a page fault for each.
        if used > rows.len() / 4 {
            rows.populate();
        }

        let timeouts = self.config()?.ct_timeouts;
        let now = ticks(now_ns());
        let buckets = MappedRows::open(&self.pins, &CT_BUCKETS, false)?;
        buckets.populate();

        for number in first..buckets.len() {
            if count == 0 {
                return Ok(Some(number));
            }
            // Each connection has two slots, and is reported for the first.
            let slots = buckets.get(number).unwrap_or_default().slots.into_iter();
            for slot in slots.filter(|slot| *slot != CtSlot::FREE && !slot.is_reply()) {
                count = count.saturating_sub(1);
                if let Some(row) = read_connection(&rows, slot.row())
                    && let Ok(left) = ticks_left(row.status, &timeouts, now).try_into()
                {
                    visit(&row, &row.entry, left);
                }
            }
        }
        Ok(None)
    }
}

/// A copy of a row; `None` unless it had one connection before and after the copy.
fn read_connection(rows: &MappedRows<CtRow>, number: u32) -> Option<CtRow> {
    let status = || CtStatus::from_bits(rows.word(number, 0).load(Ordering::Relaxed));
    let before = (number < rows.len()).then(status)?;
    fence(Ordering::Acquire);
    let row = rows.get(number)?;
    fence(Ordering::Acquire);
    (is_row_of(before, &row.entry) && is_row_of(status(), &row.entry)).then_some(row)
}
