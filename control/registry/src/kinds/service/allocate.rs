//! Allocation of cluster IPs and node ports.
//!
//! Automatic allocation begins in the upper part of a range. The lower part stays free for values
//! that users choose (KEP-3070 for addresses, KEP-3668 for node ports).

mod families;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ServiceSpec;

use self::families::family;
use super::{
    gets_node_ports, has_cluster_ips, has_health_check_port, is_external, is_headless, kind,
    may_have_node_ports,
};
use crate::field::{Errors, Path};
use crate::strategy::{Allocated, CLUSTER_IPS, Claim, Pools};

const NODE_PORTS: &str = "nodeports";

/// An address is one claim, regardless of its notation.
fn ip_claim(ip: &str) -> Claim {
    let canonical = ip.parse::<IpAddr>().map(|ip| ip.to_string());
    Claim {
        pool: CLUSTER_IPS,
        value: canonical.unwrap_or_else(|_| ip.to_owned()),
    }
}

/// A port number is one claim for all protocols, so only one Service can have it.
fn port_claim(port: i32) -> Claim {
    Claim {
        pool: NODE_PORTS,
        value: port.to_string(),
    }
}

pub(super) fn claims(spec: &ServiceSpec) -> Vec<Claim> {
    let mut claims = BTreeSet::new();
    if has_cluster_ips(spec) && !is_headless(spec) {
        claims.extend(
            spec.cluster_ips
                .iter()
                .flatten()
                .filter(|ip| !ip.is_empty())
                .map(|ip| ip_claim(ip)),
        );
    }
    if may_have_node_ports(spec) {
        claims.extend(
            spec.ports
                .iter()
                .flatten()
                .filter_map(|port| port.node_port)
                .filter(|p| *p != 0)
                .map(port_claim),
        );
    }
    if has_health_check_port(spec) {
        claims.extend(
            spec.health_check_node_port
                .filter(|port| *port != 0)
                .map(port_claim),
        );
    }
    claims.into_iter().collect()
}

/// Restores allocated values that the client left out, and drops those that the new type does not
/// have, unless the client set them.
pub(super) fn patch_allocated_values(new: &mut ServiceSpec, old: &ServiceSpec) {
    if has_cluster_ips(new) && has_cluster_ips(old) {
        let empty = |ip: &Option<String>| ip.as_deref().unwrap_or_default().is_empty();
        if empty(&new.cluster_ip) && new.cluster_ips.as_deref().unwrap_or_default().is_empty() {
            new.cluster_ip.clone_from(&old.cluster_ip);
            new.cluster_ips.clone_from(&old.cluster_ips);
        } else if new.cluster_ip != old.cluster_ip && new.cluster_ips == old.cluster_ips {
            new.cluster_ips = new.cluster_ip.clone().map(|ip| vec![ip]);
        } else if new.cluster_ips.as_deref().unwrap_or_default().is_empty() {
            new.cluster_ips = new.cluster_ip.clone().map(|ip| vec![ip]);
        }
        if new.ip_families.as_deref().unwrap_or_default().is_empty() {
            new.ip_families.clone_from(&old.ip_families);
        }
        if new.ip_family_policy.is_none() {
            new.ip_family_policy.clone_from(&old.ip_family_policy);
        }
    } else if kind(new) == "ExternalName"
        && new.cluster_ip == old.cluster_ip
        && new.cluster_ips == old.cluster_ips
    {
        (
            new.cluster_ip,
            new.cluster_ips,
            new.ip_families,
            new.ip_family_policy,
        ) = (None, None, None, None);
    }
    patch_allocated_ports(new, old);
    if kind(new) != "LoadBalancer" && kind(old) == "LoadBalancer" {
        if new.allocate_load_balancer_node_ports == old.allocate_load_balancer_node_ports {
            new.allocate_load_balancer_node_ports = None;
        }
        if new.load_balancer_class == old.load_balancer_class {
            new.load_balancer_class = None;
        }
    }
    if !is_external(new)
        && is_external(old)
        && new.external_traffic_policy == old.external_traffic_policy
    {
        new.external_traffic_policy = None;
    }
    if !has_cluster_ips(new)
        && has_cluster_ips(old)
        && new.internal_traffic_policy == old.internal_traffic_policy
    {
        new.internal_traffic_policy = None;
    }
}

fn patch_allocated_ports(new: &mut ServiceSpec, old: &ServiceSpec) {
    let node_ports = |spec: &ServiceSpec| -> BTreeSet<i32> {
        spec.ports
            .iter()
            .flatten()
            .filter_map(|port| port.node_port)
            .filter(|port| *port != 0)
            .collect()
    };
    if gets_node_ports(new) && may_have_node_ports(old) {
        let taken = node_ports(new);
        let had: BTreeMap<_, _> = old
            .ports
            .iter()
            .flatten()
            .rev()
            .map(|was| (was.name.as_deref(), was.node_port))
            .collect();
        for port in new
            .ports
            .iter_mut()
            .flatten()
            .filter(|port| port.node_port.unwrap_or(0) == 0)
        {
            let given = had.get(&port.name.as_deref()).copied().flatten();
            port.node_port = given
                .filter(|given| !taken.contains(given))
                .or(port.node_port);
        }
    } else if !may_have_node_ports(new)
        && may_have_node_ports(old)
        && node_ports(new).is_subset(&node_ports(old))
    {
        new.ports
            .iter_mut()
            .flatten()
            .for_each(|port| port.node_port = None);
    }
    match (has_health_check_port(new), has_health_check_port(old)) {
        (true, true) if new.health_check_node_port.unwrap_or(0) == 0 => {
            new.health_check_node_port = old.health_check_node_port;
        }
        (false, true) if new.health_check_node_port == old.health_check_node_port => {
            new.health_check_node_port = None;
        }
        _ => {}
    }
}

/// Allocates missing values and checks those that the client chose. The values of `old`, the stored
/// spec, need no check.
pub(super) fn allocate(
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
    pools: &dyn Pools,
) -> Allocated {
    let mut errors = Errors::new();
    let owned: BTreeSet<Claim> = old.map(claims).unwrap_or_default().into_iter().collect();
    if has_cluster_ips(spec) {
        allocate_addresses(&mut errors, spec, old, &owned, pools);
    }
    if may_have_node_ports(spec) {
        allocate_node_ports(&mut errors, spec, &owned, pools);
    }
    if has_health_check_port(spec) {
        allocate_health_check_port(&mut errors, spec, &owned, pools);
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors.into_vec())
    }
}

fn allocate_addresses(
    errors: &mut Errors,
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
    owned: &BTreeSet<Claim>,
    pools: &dyn Pools,
) {
    let cluster_ip = spec.cluster_ip.clone().filter(|ip| !ip.is_empty());
    let asked = spec.cluster_ips.get_or_insert_default();
    if asked.is_empty() {
        asked.extend(cluster_ip);
    }
    if !families::init_ip_families(errors, spec, old, &pools.ip_families()) || is_headless(spec) {
        return;
    }
    let asked = spec.cluster_ips.clone().unwrap_or_default();
    let ranges = pools.service_cidrs();
    let mut ips = asked.clone();
    for wanted in spec.ip_families.iter().flatten().skip(asked.len()) {
        let ranges = ranges
            .iter()
            .filter(|range| family(range.addr().is_ipv4()) == wanted);
        let search = |tries| {
            ranges
                .clone()
                .find_map(|range| free_address(range, tries, pools))
        };
        match search(FIRST_TRIES).or_else(|| search(usize::MAX)) {
            Some(ip) => ips.push(ip.to_string()),
            None => {
                errors.internal(
                    &Path::root("spec.clusterIPs"),
                    "failed to allocate a serviceIP: range is full",
                );
                return;
            }
        }
    }
    for ip in asked.iter().filter(|ip| !owned.contains(&ip_claim(ip))) {
        check_address(errors, ip, &asked, &ranges, pools);
    }
    spec.cluster_ip = ips.first().cloned();
    spec.cluster_ips = Some(ips);
}

/// Checks an address that the client chose. `all` are all of the Service's addresses.
fn check_address(
    errors: &mut Errors,
    text: &str,
    all: &[String],
    ranges: &[IpNet],
    pools: &dyn Pools,
) {
    // Validation reports an address that does not parse.
    let Ok(ip) = text.parse::<IpAddr>() else {
        return;
    };
    let path = Path::root("spec.clusterIPs");
    if !ranges.iter().any(|range| is_usable(range, ip)) {
        let detail = format!(
            "failed to allocate IP {text}: the provided network does not match the current range"
        );
        errors.invalid(&path, all.to_vec(), &detail);
    } else if pools.is_claimed(&ip_claim(text)) {
        let detail = format!("failed to allocate IP {text}: provided IP is already allocated");
        errors.invalid(&path, all.to_vec(), &detail);
    }
}

fn allocate_node_ports(
    errors: &mut Errors,
    spec: &mut ServiceSpec,
    owned: &BTreeSet<Claim>,
    pools: &dyn Pools,
) {
    let fills = gets_node_ports(spec);
    let list = Path::root("spec.ports");
    let ports = spec.ports.as_deref_mut().unwrap_or_default();
    let mut taken = BTreeSet::new();
    // The node ports of each port number by protocol, and those of each protocol.
    let mut by_number: BTreeMap<i32, BTreeMap<Option<String>, i32>> = BTreeMap::new();
    let mut by_protocol = BTreeSet::new();
    for port in ports.iter() {
        let Some(asked) = port.node_port.filter(|asked| *asked != 0) else {
            continue;
        };
        taken.insert(asked);
        by_number
            .entry(port.port)
            .or_default()
            .entry(port.protocol.clone())
            .or_insert(asked);
        by_protocol.insert((port.protocol.clone(), asked));
    }
    let mut is_full = false;
    for (i, port) in ports.iter_mut().enumerate() {
        let path = list.index(i);
        if let Some(asked) = port.node_port.filter(|asked| *asked != 0) {
            check_port(errors, &path.child("nodePort"), asked, "", owned, pools);
            continue;
        }
        if !fills || is_full {
            continue;
        }
        // A TCP and a UDP port with the same number share a node port.
        let twins = by_number.entry(port.port).or_default();
        let shared = twins
            .iter()
            .find(|(protocol, _)| **protocol != port.protocol)
            .map(|(_, shared)| *shared);
        let shared =
            shared.filter(|shared| !by_protocol.contains(&(port.protocol.clone(), *shared)));
        let Some(given) = shared.or_else(|| free_port(&taken, pools)) else {
            errors.internal(
                &path.child("nodePort"),
                "failed to allocate a nodePort: range is full",
            );
            is_full = true;
            continue;
        };
        taken.insert(given);
        twins.entry(port.protocol.clone()).or_insert(given);
        by_protocol.insert((port.protocol.clone(), given));
        port.node_port = Some(given);
    }
}

fn allocate_health_check_port(
    errors: &mut Errors,
    spec: &mut ServiceSpec,
    owned: &BTreeSet<Claim>,
    pools: &dyn Pools,
) {
    let path = Path::root("spec.healthCheckNodePort");
    let taken: BTreeSet<i32> = spec
        .ports
        .iter()
        .flatten()
        .filter_map(|port| port.node_port)
        .collect();
    match spec.health_check_node_port.unwrap_or(0) {
        0 => match free_port(&taken, pools) {
            Some(port) => spec.health_check_node_port = Some(port),
            None => errors.internal(
                &path,
                "failed to allocate a HealthCheck NodePort: range is full",
            ),
        },
        port => {
            let what = format!("failed to allocate requested HealthCheck NodePort {port}: ");
            check_port(errors, &path, port, &what, owned, pools);
        }
    }
}

fn check_port(
    errors: &mut Errors,
    path: &Path<'_>,
    port: i32,
    what: &str,
    owned: &BTreeSet<Claim>,
    pools: &dyn Pools,
) {
    let claim = port_claim(port);
    if owned.contains(&claim) {
        return;
    }
    let range = pools.node_ports();
    if !u16::try_from(port).is_ok_and(|port| range.contains(&port)) {
        let first = range.start();
        let last = range.end();
        let detail = format!(
            "{what}provided port is not in the valid range. The range of valid ports is {first}-{last}"
        );
        errors.invalid(path, port, &detail);
    } else if pools.is_claimed(&claim) {
        errors.invalid(
            path,
            port,
            &format!("{what}provided port is already allocated"),
        );
    }
}

/// The offsets of a range in the order in which they are tried: the upper part from a position that
/// the seed gives, `step` apart, then the lower part.
fn offsets(size: u128, lower: u128, seed: u64, step: usize) -> impl Iterator<Item = u128> {
    let upper = size.saturating_sub(lower);
    let start = if upper == 0 {
        0
    } else {
        u128::from(seed) % upper
    };
    let above = (0..upper)
        .step_by(step)
        .map(move |i| lower + (start + i) % upper.max(1));
    above.chain(0..lower.min(size))
}

fn free_port(taken: &BTreeSet<i32>, pools: &dyn Pools) -> Option<i32> {
    let range = pools.node_ports();
    let first = i32::from(*range.start());
    let size = u128::try_from(range.len()).ok()?;
    let lower = (size / 32).clamp(16, 128).min(size);
    let mut ports = offsets(size, lower, pools.seed(), 1)
        .filter_map(|offset| i32::try_from(offset).ok())
        .map(|o| first + o);
    ports.find(|port| !taken.contains(port) && !pools.is_claimed(&port_claim(*port)))
}

/// The number of usable addresses: excludes the network and the IPv4 broadcast address.
fn size_of(range: &IpNet) -> u128 {
    let host_bits = u32::from(range.max_prefix_len() - range.prefix_len());
    let all = 1_u128.checked_shl(host_bits).unwrap_or(u128::MAX);
    all.saturating_sub(if range.addr().is_ipv4() { 2 } else { 1 })
}

fn is_usable(range: &IpNet, ip: IpAddr) -> bool {
    range.contains(&ip) && ip != range.network() && (ip.is_ipv6() || ip != range.broadcast())
}

/// Addresses that are tried in each range before any is searched whole, so that a full ServiceCIDR
/// does not slow down the allocation from later ones.
const FIRST_TRIES: usize = 256;

fn free_address(range: &IpNet, tries: usize, pools: &dyn Pools) -> Option<IpAddr> {
    // Upstream has the same cap for large IPv6 ranges.
    const TRIED_MAX: u128 = 1 << 20;
    let size = size_of(range).min(TRIED_MAX);
    let lower = (size / 16).clamp(16, 256).min(size);
    // The tries are spread over the range, because it may contain a smaller one that is full.
    let step = usize::try_from(size - lower).map_or(1, |upper| (upper / tries).max(1));
    // The first address is reserved for the `kubernetes` Service, which requests it.
    let offsets = offsets(size, lower, pools.seed(), step)
        .filter(|offset| *offset != 0)
        .take(tries);
    offsets
        .map(|offset| nth(range, offset))
        .find(|ip| !pools.is_claimed(&ip_claim(&ip.to_string())))
}

/// The usable address at an offset.
fn nth(range: &IpNet, offset: u128) -> IpAddr {
    match range.network() {
        IpAddr::V4(base) => {
            let offset = u32::try_from(offset).unwrap_or(u32::MAX - 1);
            IpAddr::V4(Ipv4Addr::from(
                u32::from(base).saturating_add(1).saturating_add(offset),
            ))
        }
        IpAddr::V6(base) => IpAddr::V6(Ipv6Addr::from(
            u128::from(base).saturating_add(1).saturating_add(offset),
        )),
    }
}

#[cfg(test)]
mod tests;
