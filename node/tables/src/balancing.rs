//! Algorithms and states of backends as flags, and the tables of slots.

use std::net::SocketAddr;

use skep_abi::{Backend, BackendFlags, MaglevRow, Svc, SvcFlags};
use skep_netmodel::sleep::{Phase, Sleep};
use skep_netmodel::{
    Algorithm, BackendState, BackendTier, Ejection, Options, maglev_table, round_robin_size,
    weighted_round_robin,
};

const ALGORITHMS: [(Algorithm, SvcFlags); 4] = [
    (Algorithm::Maglev, SvcFlags::MAGLEV),
    (Algorithm::SourceHash, SvcFlags::SOURCE_HASH),
    (Algorithm::RoundRobin, SvcFlags::ROUND_ROBIN),
    (Algorithm::LeastConnections, SvcFlags::LEAST_CONNECTIONS),
];
const STATES: [(BackendState, BackendFlags); 5] = [
    (BackendState::Standby, BackendFlags::STANDBY),
    (BackendState::Terminating, BackendFlags::TERMINATING),
    (
        BackendState::Ejected(Ejection::Refused),
        BackendFlags::REFUSED,
    ),
    (
        BackendState::Ejected(Ejection::Unanswered),
        BackendFlags::UNANSWERED,
    ),
    (
        BackendState::Ejected(Ejection::Unreachable),
        BackendFlags::UNREACHABLE,
    ),
];

/// How the slots of a table are assigned to backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TableKind {
    /// The schedule of weighted round robin.
    #[default]
    RoundRobin,
    /// A Maglev table.
    Maglev,
    /// A Maglev table of the backends' addresses, which is the same for all ports of a Service.
    MaglevByAddress,
}

impl TableKind {
    pub(crate) const fn of_options(options: &Options) -> Self {
        Self::new(options.algorithm, options.has_service_affinity)
    }

    pub(crate) fn of_frontend(frontend: &Svc) -> Self {
        let has_service_affinity = frontend.flags.contains(SvcFlags::SERVICE_AFFINITY);
        Self::new(decode_algorithm(frontend), has_service_affinity)
    }

    const fn new(algorithm: Algorithm, has_service_affinity: bool) -> Self {
        match (algorithm.is_hashed(), has_service_affinity) {
            (false, _) => Self::RoundRobin,
            (true, false) => Self::Maglev,
            (true, true) => Self::MaglevByAddress,
        }
    }
}

pub(crate) fn algorithm_flag(algorithm: Algorithm) -> SvcFlags {
    ALGORITHMS
        .iter()
        .find(|(known, _)| *known == algorithm)
        .map_or(SvcFlags::empty(), |(_, flag)| *flag)
}

pub(crate) fn sleep_flags(sleep: Sleep) -> SvcFlags {
    phase_flags(sleep.phase) | SvcFlags::ANSWERS_EMPTY.when(sleep.answers_empty_connections)
}

fn phase_flags(phase: Phase) -> SvcFlags {
    match phase {
        Phase::Awake => SvcFlags::SLEEPS,
        Phase::Draining => SvcFlags::SLEEPS | SvcFlags::DRAINING,
        Phase::Asleep | Phase::Waking => SvcFlags::SLEEPS | SvcFlags::ASLEEP,
    }
}

/// The phase of a frontend that scales to zero.
pub fn decode_phase(frontend: &Svc) -> Option<Phase> {
    Phase::ALL.into_iter().find(|phase| {
        phase_flags(*phase)
            == frontend.flags & (SvcFlags::SLEEPS | SvcFlags::DRAINING | SvcFlags::ASLEEP)
    })
}

/// The algorithm of a frontend.
pub fn decode_algorithm(frontend: &Svc) -> Algorithm {
    ALGORITHMS
        .iter()
        .find(|(_, flag)| frontend.flags.contains(*flag))
        .map_or(Algorithm::Random, |(algorithm, _)| *algorithm)
}

pub(crate) fn backend_flags(backend: &skep_netmodel::Backend) -> BackendFlags {
    STATES
        .iter()
        .find(|(known, _)| *known == backend.state)
        .map_or(BackendFlags::empty(), |(_, flag)| *flag)
        .with_tier(backend.tier.map_or(0, tier_number))
}

const fn tier_number(tier: BackendTier) -> u8 {
    tier as u8 + 1
}

/// The backend in a row.
pub fn decode_row(row: &Backend) -> skep_netmodel::Backend {
    let state = STATES
        .iter()
        .find(|(_, flag)| row.flags.contains(*flag))
        .map_or(BackendState::Active, |(state, _)| *state);
    let tier = BackendTier::ALL
        .into_iter()
        .find(|tier| tier_number(*tier) == row.flags.tier());
    skep_netmodel::Backend {
        cluster: skep_netmodel::slice::ClusterId::LOCAL,
        state,
        address: row.addr.into(),
        port: row.port.get(),
        weight: row.weight,
        tier,
    }
}

/// The table for the active backends of a list.
pub(crate) fn table_of(rows: &[Backend], slots: u32, kind: TableKind) -> Vec<MaglevRow> {
    let active = rows.iter().filter(|row| row.flags.is_active());
    let (mut backends, weights): (Vec<SocketAddr>, Vec<u16>) = active
        .map(|row| (decode_row(row).end(), row.weight))
        .unzip();
    if kind == TableKind::MaglevByAddress {
        backends.iter_mut().for_each(|backend| backend.set_port(0));
    }

    let table = match kind {
        TableKind::Maglev | TableKind::MaglevByAddress => maglev_table(&backends, &weights, slots),
        TableKind::RoundRobin => weighted_round_robin(&weights)
            .take(slots as usize)
            .collect(),
    };
    table_rows(&table)
}

/// Whether a table gives the active backends their shares, in any order: exactly, or rounded up if
/// it is large. Edited tables have this property.
pub(crate) fn has_shares(rows: &[Backend], table: &[MaglevRow], slots: u32) -> bool {
    let active = rows.iter().filter(|row| row.flags.is_active());
    let mut shares = Vec::from_iter(active.map(|row| (0_u64, u64::from(row.weight))));
    for slot in table.iter().flat_map(|row| row.0).take(slots as usize) {
        let Some((count, _)) = shares.get_mut(usize::from(slot)) else {
            return false;
        };
        *count += 1;
    }

    let may_round = slots >= round_robin_size(shares.len()) / 2;
    // The backend with the fewest slots for its weight was rounded up least, and gives the scale.
    let least = shares
        .iter()
        .copied()
        .min_by(|a, b| (a.0 * b.1).cmp(&(b.0 * a.1)));
    let Some((given @ 1.., per @ 1..)) = least else {
        return false;
    };

    let fits = |&(count, weight): &(u64, u64)| match may_round {
        true => count == (weight * given).div_ceil(per),
        false => count * per == weight * given,
    };
    shares.iter().all(fits)
}

pub(crate) fn table_rows(table: &[u16]) -> Vec<MaglevRow> {
    let rows = table.chunks(MaglevRow::SLOTS).map(|slots| {
        let mut row = MaglevRow::default();
        row.0[..slots.len()].copy_from_slice(slots);
        row
    });
    rows.collect()
}
