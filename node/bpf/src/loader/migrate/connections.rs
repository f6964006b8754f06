//! Moves connections into a new table: from one of another size or layout, or from the maps
//! `NAT`, `CT` and `CT_CACHE` of layout versions up to 14.

use std::collections::BTreeMap;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd as _, OwnedFd};

use skep_abi::{
    Be16, CONFIG, CONNTRACK, CtCache, CtEntry, CtEntryFlags, CtKind, CtRow, CtState, CtStatus,
    CtStatusFlags, CtVerdict, CtWindows, Ip, Metric, PROTO_SCTP, PROTO_TCP, PROTO_UDP, Tuple,
};
use skep_logic::{is_closed, ticks_left};

use super::pause::with_pause;
use crate::error::{Context as _, Error};
use crate::kernel::clock::{now_ns, ticks};
use crate::kernel::pin::Pins;
use crate::kernel::sys;
use crate::kernel::table::Table;
use crate::loader::load::{Programs, run};
use crate::maps::{awaits_backend, is_row_of};

/// The maps that the old programs use, by name.
#[derive(Debug)]
pub(super) struct FormerTable(BTreeMap<&'static str, OwnedFd>);

/// A row of `CONNTRACK` in the layout versions 15 to 17, which had no windows.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct ShortRow {
    status: CtStatus,
    original: Tuple,
    verdict: CtVerdict,
    cache: CtCache,
}

/// Value of `NAT`. Its key is a [`Tuple`] whose zone is 1 for replies.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct NatFlow {
    checked_ns: u64,
    addresses: [Ip; 2],
    ports: [Be16; 2],
    service: u32,
    backend: u32,
    ifindex: u32,
    /// Opening, closed by the client, closed by the server, reset. Only kept for replies.
    tcp: [u8; 4],
    is_direct: u8,
}

/// Value of `CT`: the second of the last packet, generation, owner and flags.
type PolicyFlow = [u32; 4];

/// Value of `CT_CACHE`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Bucket {
    tags_and_times: [u32; 8],
    flows: [PolicyFlow; 4],
    keys: [Tuple; 4],
}

impl FormerTable {
    pub(super) fn open(pins: &Pins) -> Result<Self, Error> {
        let mut maps = BTreeMap::new();
        for name in [
            CONFIG.name,
            CONNTRACK.name,
            "CT_INDEX",
            "NAT",
            "CT",
            "CT_CACHE",
        ] {
            let map = sys::open_pin(&pins.former(&CONFIG).with_file_name(name));
            maps.extend(
                map.context(|| format!("open the former map {name}"))?
                    .map(|map| (name, map)),
            );
        }
        Ok(Self(maps))
    }

    /// Copies the connections, and lets `attach` replace the programs. Meanwhile, old and new
    /// programs translate no new connection, because the others would reset it. Its client tries
    /// again.
    pub(super) fn hand_over(
        &self,
        pins: &Pins,
        programs: &Programs,
        attach: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let config = Table::open(pins, CONFIG)?.get(&0)?.unwrap_or_default();
        let current = pins.require_map(&CONFIG)?;
        let configs: Vec<_> = [&current]
            .into_iter()
            .chain(self.0.get(CONFIG.name))
            .collect();

        let began = ticks(now_ns()).saturating_sub(1);
        let copy = |since| -> Result<(), Error> {
            let mut all = self
                .read(since)
                .context(|| "read the former connection table".to_owned())?;
            // Closed connections only matter if they replace an earlier copy.
            all.retain(|one| {
                ticks_left(one.status, &config.ct_timeouts, began) >= 0
                    && (since != 0 || !is_closed(one.status.state))
            });
            let mut lost = 0;
            for connection in &all {
                lost += usize::from(
                    run(programs, "ct_import", connection)? == Metric::DropTableFull as i32,
                );
            }
            if lost > 0 {
                tracing::warn!(
                    lost,
                    "connections do not fit into the new connection table; raise --conntrack-max"
                );
            }
            Ok(())
        };

        // The first pass copies most connections while new ones are still accepted. The second,
        // with new ones stopped, copies only those that have had a packet since.
        copy(0)?;
        with_pause(&configs, config.nat_port_max, || {
            sys::grace_period().context(|| "wait for a grace period".to_owned())?;
            copy(began)?;
            attach()
        })
    }

    /// The connections that had a packet since a tick. A later one replaces an earlier one.
    fn read(&self, since: u32) -> io::Result<Vec<CtRow>> {
        let mut all = self.rows()?;
        all.retain(|row| {
            row.entry.kind != CtKind::NONE
                && is_row_of(row.status, &row.entry)
                && row.status.seen >= since
        });
        // A proxied handshake needs its windows. The client's next probe begins it again.
        all.retain(|row| !awaits_backend(row));
        for row in &mut all {
            // The new table may not see the SYN-ACK.
            if row.status.state == CtState::SYN_SENT {
                row.status.state = CtState::UNACKNOWLEDGED;
            }
            row.verdict = row
                .verdict
                .intersection(CtVerdict::ALLOWED | CtVerdict::DENIED);
            // The old programs go on after this copy, so the numbers are picked up anew.
            row.windows = CtWindows::default();
        }

        // Either entry of a flow may have been evicted. The one for replies knows more.
        let has_reply = |tuple: &Tuple| {
            sys::lookup(
                self.0["NAT"].as_fd(),
                &Tuple {
                    zone: 1,
                    ..tuple.reversed()
                },
                &mut [0; 256],
            )
        };

        for (key, flow) in self
            .dump::<Tuple, NatFlow>("NAT")?
            .iter()
            .filter(|(_, flow)| ticks(flow.checked_ns) >= since)
        {
            let mut connection = translated(key, flow);
            if connection.entry.kind == CtKind::MASQUERADE && has_reply(&connection.original)? {
                connection.entry.flags |= CtEntryFlags::CHAINED;
            }
            if key.zone == 1 || !has_reply(&connection.entry.to)? {
                all.push(connection);
            }
        }

        let cached = self
            .dump::<u32, Bucket>("CT_CACHE")?
            .into_iter()
            .filter(|(_, it)| it.tags_and_times != [0; 8]);
        let enforced = cached
            .flat_map(|(_, it)| it.keys.into_iter().zip(it.flows))
            .chain(self.dump("CT")?);
        all.extend(
            enforced
                .filter_map(untranslated)
                .filter(|connection| connection.status.seen >= since),
        );
        Ok(all)
    }

    /// The rows of `CONNTRACK`, in this version's layout.
    fn rows(&self) -> io::Result<Vec<CtRow>> {
        let Some(map) = self.0.get(CONNTRACK.name) else {
            return Ok(Vec::new());
        };
        // Up to layout version 18, this hash map had the entries.
        let entries = self.dump::<Tuple, CtEntry>("CT_INDEX")?;

        let extend = |(_, row): (u32, ShortRow)| CtRow {
            status: row.status,
            original: row.original,
            verdict: row.verdict,
            cache: row.cache,
            ..CtRow::default()
        };
        let info: sys::MapInfo = sys::info(map.as_fd())?;
        let mut rows: Vec<CtRow> = if info.value_size as usize >= offset_of!(CtRow, entry) {
            let rows = self.dump::<u32, CtRow>(CONNTRACK.name)?;
            rows.into_iter().map(|(_, row)| row).collect()
        } else {
            self.dump(CONNTRACK.name)?.into_iter().map(extend).collect()
        };

        for (_, entry) in entries {
            if !entry.flags.contains(CtEntryFlags::REPLY)
                && let Some(row) = rows.get_mut(entry.row as usize)
                && is_row_of(row.status, &entry)
            {
                row.entry = entry;
            }
        }
        Ok(rows)
    }

    /// The elements of a map, as integers that are cut or padded with zeros.
    fn dump<K: Copy + Default, V: Copy + Default>(&self, name: &str) -> io::Result<Vec<(K, V)>> {
        fn decode<T: Copy + Default>(bytes: &[u8]) -> T {
            let mut value = T::default();

            // SAFETY: the length fits both, and all callers' types are made of integers.
            unsafe {
                bytes
                    .as_ptr()
                    .copy_to((&raw mut value).cast(), bytes.len().min(size_of::<T>()));
            };
            value
        }

        let Some(map) = self.0.get(name) else {
            return Ok(Vec::new());
        };
        let info: sys::MapInfo = sys::info(map.as_fd())?;
        let (keys, values) = sys::dump(map.as_fd(), &info)?;
        Ok(keys
            .chunks(info.key_size as usize)
            .map(decode)
            .zip(values.chunks(info.value_size as usize).map(decode))
            .collect())
    }
}

fn translated(key: &Tuple, flow: &NatFlow) -> CtRow {
    let [src, dst] = flow.addresses;
    let [src_port, dst_port] = flow.ports;
    let own = Tuple { zone: 0, ..*key };
    let other = Tuple {
        src,
        dst,
        src_port,
        dst_port,
        ..own
    };

    let (original, to) = if key.zone == 0 {
        (own, other)
    } else {
        (other.reversed(), own.reversed())
    };
    let (kind, flags) = match (flow.service, to.src == original.src) {
        _ if flow.is_direct != 0 => (CtKind::DSR, CtEntryFlags::ONE_WAY),
        (0, true) => (CtKind::REMAPPED, CtEntryFlags::empty()),
        (0, false) => (CtKind::MASQUERADE, CtEntryFlags::SNAT),
        (_, keeps_address) => (CtKind::SERVICE, CtEntryFlags::SNAT.when(!keeps_address)),
    };

    let state = match flow.tcp {
        [_, _, _, 1] => CtState::CLOSE,
        [_, 1, 1, _] => CtState::TIME_WAIT,
        [_, 0, ..] if kind == CtKind::DSR => CtState::ONE_WAY,
        _ if kind == CtKind::DSR => CtState::TIME_WAIT,
        [0, 0, 0, _] => CtState::ESTABLISHED,
        // The handshake may end before the new programs see it.
        [1, ..] => CtState::UNACKNOWLEDGED,
        _ => CtState::CLOSE_WAIT,
    };

    let entry = CtEntry {
        to,
        kind,
        flags,
        service: flow.service,
        ifindex: flow.ifindex,
        ..CtEntry::default()
    };

    CtRow {
        cache: CtCache::of_backend(flow.backend),
        entry,
        ..allowed(original, state, flow.checked_ns)
    }
}

/// `None` unless the flow is allowed and open.
fn untranslated((key, [seen_s, _, _, flags]): (Tuple, PolicyFlow)) -> Option<CtRow> {
    const PRESENT: u32 = 1;
    const OPENED_BY_FIRST: u32 = 2;
    const REPLIED: u32 = 4;
    let original = if flags & OPENED_BY_FIRST == 0 {
        key.reversed()
    } else {
        key
    };

    let state = if flags & REPLIED == 0 {
        CtState::UNACKNOWLEDGED
    } else {
        CtState::ESTABLISHED
    };
    let row = allowed(original, state, (u64::from(seen_s) + 1) * 1_000_000_000);
    let entry = CtEntry {
        to: original,
        kind: CtKind::PLAIN,
        ..CtEntry::default()
    };
    (flags & !(OPENED_BY_FIRST | REPLIED) == PRESENT).then_some(CtRow { entry, ..row })
}

fn allowed(original: Tuple, tcp_state: CtState, seen_ns: u64) -> CtRow {
    let state = match original.proto {
        PROTO_TCP | PROTO_SCTP => tcp_state,
        PROTO_UDP => CtState::STREAM,
        _ => CtState::ICMP,
    };
    let status = CtStatus {
        seen: ticks(seen_ns),
        serial: 0,
        state,
        flags: CtStatusFlags::CHARGED.when(!is_closed(state)),
    };

    CtRow {
        status,
        original,
        verdict: CtVerdict::ALLOWED,
        ..CtRow::default()
    }
}
