//! Compares the service tables with the desired services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_abi::{SvcFlags, SvcKey};
use skep_netmodel::sleep::Phase;
use skep_netmodel::{Algorithm, Backend, BackendState, FrontendAddress, Scope, ServiceSpec};

use crate::service_map::SERVICE_MAPS;
use crate::show::Show as _;
use crate::{Difference, Dump, ServiceRow, decode_services};

/// Text of an entry for a whole address.
const WHOLE: &str = "rejects unknown ports";

/// Text of an address of the node.
const OWN: &str = "the node's own";

/// All addresses of services whose backends differ.
pub fn verify_services<'a>(
    specs: impl IntoIterator<Item = &'a ServiceSpec>,
    actual: &Dump,
) -> Vec<Difference> {
    let mut wanted: BTreeMap<String, String> = BTreeMap::new();
    let specs = Vec::from_iter(specs);
    for spec in &specs {
        for (frontend, slots) in spec.frontends.iter().zip(spec.slots()) {
            let any: IpAddr = if spec.name.v6 {
                Ipv6Addr::UNSPECIFIED.into()
            } else {
                Ipv4Addr::UNSPECIFIED.into()
            };
            let address = frontend.address.ip().unwrap_or(any);
            let scope = if frontend.scope == Scope::Internal {
                "internal"
            } else {
                "external"
            };
            let key = format!("{address} {}/{} {scope}", frontend.port, spec.protocol);
            let list = list(
                spec.backends.iter().map(|backend| (*backend, "")).collect(),
                spec.options.algorithm,
            );
            let closed = matches!(frontend.address, FrontendAddress::Balancer(_));
            let mut sources: Vec<String> = spec
                .sources
                .iter()
                .filter(|_| closed)
                .map(ToString::to_string)
                .collect();
            sources.sort_unstable();
            let rest = format!(
                "{}{}{}",
                only_from(&sources),
                with(
                    spec.options.algorithm,
                    spec.options.sleep.map(|it| it.phase)
                ),
                by_table(spec.options.algorithm, slots, true)
            );
            wanted.insert(key, format!("{} to [{list}]{rest}", spec.name));
            let wildcard = if frontend.address.is_internal() {
                SvcKey::address
            } else {
                SvcKey::external_address
            };
            wanted.extend(
                frontend
                    .address
                    .ip()
                    .map(|ip| (wildcard(ip.into()).show(), WHOLE.to_owned())),
            );
        }
    }
    let rows = decode_services(actual, |_| None);
    let whole = actual
        .frontends
        .iter()
        .filter(|(_, frontend)| frontend.flags.contains(SvcFlags::ADDRESS));
    let whole = whole.map(|(key, _)| (key.show(), WHOLE.to_owned()));
    let found: BTreeMap<String, String> = rows.iter().map(row).chain(whole).collect();
    let mut differences: Vec<Difference> = SERVICE_MAPS
        .iter()
        .flat_map(|map| map.verify(&specs, actual))
        .collect();
    for (key, desired) in &wanted {
        let holds = found.get(key).cloned().unwrap_or_default();
        if holds != *desired {
            differences.push(Difference {
                table: "SVC",
                key: key.clone(),
                desired: desired.clone(),
                actual: holds,
            });
        }
    }
    for (key, holds) in found.iter().filter(|(key, _)| !wanted.contains_key(*key)) {
        differences.push(Difference {
            table: "SVC",
            key: key.clone(),
            desired: String::new(),
            actual: holds.clone(),
        });
    }
    differences
}

/// Addresses that are only in one of the lists.
pub fn verify_node_addresses(wanted: &[IpAddr], actual: &[IpAddr]) -> Vec<Difference> {
    let differs = |table: &[IpAddr], other: &[IpAddr]| -> BTreeSet<IpAddr> {
        table
            .iter()
            .copied()
            .filter(|address| !other.contains(address))
            .collect()
    };
    let one = |address: IpAddr, desired: &str, actual: &str| Difference {
        table: "NODE_ADDRS",
        key: address.to_string(),
        desired: desired.to_owned(),
        actual: actual.to_owned(),
    };
    let missing = differs(wanted, actual)
        .into_iter()
        .map(|address| one(address, OWN, ""));
    let stale = differs(actual, wanted)
        .into_iter()
        .map(|address| one(address, "", OWN));
    missing.chain(stale).collect()
}

/// Backends with remarks. Without a hash, it only matters that the active ones come first.
fn list(mut backends: Vec<(Backend, &str)>, algorithm: Algorithm) -> String {
    if !algorithm.is_hashed() {
        let is_active = |backend: Backend| backend.state == BackendState::Active;
        backends
            .chunk_by_mut(|a, b| is_active(a.0) == is_active(b.0))
            .for_each(<[_]>::sort_unstable);
    }
    Vec::from_iter(
        backends
            .iter()
            .map(|(backend, remark)| format!("{backend}{remark}")),
    )
    .join(", ")
}

fn only_from(sources: &[String]) -> String {
    if sources.is_empty() {
        String::new()
    } else {
        format!(" only from {}", sources.join(", "))
    }
}

fn by_table(algorithm: Algorithm, slots: u32, right: bool) -> String {
    match (slots, right) {
        (0, _) => String::new(),
        // The size of an edited table depends on its history.
        (_, true) if !algorithm.is_hashed() => " by weight".to_owned(),
        (slots, true) => format!(" by {slots} slots"),
        (slots, false) => format!(" by {slots} slots of another list"),
    }
}

fn with(algorithm: Algorithm, sleep: Option<Phase>) -> String {
    let phase = sleep
        .map(|phase| format!(" while {}", phase.name()))
        .unwrap_or_default();
    if algorithm == Algorithm::Random {
        phase
    } else {
        format!(" with {}{phase}", algorithm.name())
    }
}

fn row(row: &ServiceRow) -> (String, String) {
    let backends = row.backends.iter().map(|one| {
        // A row of another service is a difference, even with the same address.
        let strange = if one.service_id == row.id {
            ""
        } else {
            " of another service"
        };
        (
            Backend {
                cluster: skep_netmodel::slice::ClusterId::LOCAL,
                state: one.state,
                address: one.address,
                port: one.port,
                weight: one.weight,
                tier: one.tier,
            },
            strange,
        )
    });
    let list = list(backends.collect(), row.algorithm);
    let key = format!(
        "{} {}/{} {}",
        row.address, row.port, row.protocol, row.scope
    );
    let rest = format!(
        "{}{}{}",
        only_from(&row.sources),
        with(row.algorithm, row.sleep),
        by_table(row.algorithm, row.maglev_slots, row.maglev_valid)
    );
    (key, format!("{} to [{list}]{rest}", row.name))
}
