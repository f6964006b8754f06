//! Compares the service tables with the desired services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_abi::{SVC, SvcFlags, SvcKey};
use skep_netmodel::sleep::Phase;
use skep_netmodel::{Algorithm, Backend, BackendState, FrontendAddress, Scope, ServiceSpec};

use crate::difference::compare;
use crate::service_map::SERVICE_MAPS;
use crate::show::Show as _;
use crate::{Difference, Dump, ServiceRow, decode_services};

/// Text of a wildcard entry.
const WILDCARD: &str = "rejects unknown ports";

/// Text of an address of the node.
const OWN: &str = "the node's own";

/// The frontends, and the entries of maps filled from Services, that differ from `specs`.
pub fn verify_services<'a>(
    specs: impl IntoIterator<Item = &'a ServiceSpec>,
    actual: &Dump,
) -> Vec<Difference> {
    let specs = Vec::from_iter(specs);
    let mut differences: Vec<Difference> = SERVICE_MAPS
        .iter()
        .flat_map(|map| map.verify(&specs, actual))
        .collect();

    // Ids and rows depend on the node's history, so frontends are compared by their texts.
    let desired: BTreeMap<String, String> =
        specs.iter().flat_map(|spec| spec_texts(spec)).collect();
    let wildcards = actual
        .frontends
        .iter()
        .filter(|(_, frontend)| frontend.flags.contains(SvcFlags::ADDRESS))
        .map(|(key, _)| (key.show(), WILDCARD.to_owned()));
    let rows = decode_services(actual, |_| None);
    let found: BTreeMap<String, String> = rows.iter().map(row_text).chain(wildcards).collect();

    let show = |key: &String, text: &String| (key.clone(), text.clone());
    compare(SVC.name, &desired, &found, show, &mut differences);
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

/// The key and the value of each entry that a service needs in `SVC`, as text.
fn spec_texts(spec: &ServiceSpec) -> Vec<(String, String)> {
    let algorithm = spec.options.algorithm;
    let backends = list(
        spec.backends.iter().map(|backend| (*backend, "")).collect(),
        algorithm,
    );
    let options = with(algorithm, spec.options.sleep.map(|sleep| sleep.phase));
    let mut sources: Vec<String> = spec.sources.iter().map(ToString::to_string).collect();
    sources.sort_unstable();
    let any: IpAddr = if spec.name.v6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };

    let mut texts = Vec::new();
    for (frontend, slots) in spec.frontends.iter().zip(spec.slots()) {
        let address = frontend.address.ip().unwrap_or(any);
        let scope = match frontend.scope {
            Scope::Internal => "internal",
            Scope::External => "external",
        };
        let clients = match frontend.address {
            FrontendAddress::Balancer(_) => only_from(&sources),
            _ => String::new(),
        };
        let table = by_table(algorithm, slots, true);
        texts.push((
            format!("{address} {}/{} {scope}", frontend.port, spec.protocol),
            format!("{} to [{backends}]{clients}{options}{table}", spec.name),
        ));

        // A node port has no address, and so no wildcard entry.
        if let Some(ip) = frontend.address.ip() {
            let key = if frontend.address.is_internal() {
                SvcKey::address(ip.into())
            } else {
                SvcKey::external_address(ip.into())
            };
            texts.push((key.show(), WILDCARD.to_owned()));
        }
    }
    texts
}

/// The text of backends, each with a remark.
fn list(mut backends: Vec<(Backend, &str)>, algorithm: Algorithm) -> String {
    // Edits reorder a list. Without a hash, it only matters that active backends come first.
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

fn by_table(algorithm: Algorithm, slots: u32, is_valid: bool) -> String {
    match (slots, is_valid) {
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

/// The key and the value of an entry of `SVC`, as text.
fn row_text(row: &ServiceRow) -> (String, String) {
    let backends = row.backends.iter().map(|one| {
        // A row of another service is a difference, even with the same address.
        let remark = if one.service_id == row.id {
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
            remark,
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
