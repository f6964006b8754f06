//! Converts the kernel's tables to messages of the protocol.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use skep_bpf::{
    EndpointRow, Error, Inspector, Isolation, KernelDrops, MapRow, OpenConnections, ProgramRow,
    RemoteRow,
};
use skep_netmodel::{BackendState, Hop, RouteSpec};
use skep_tables::{BackendRow, IdentityEntry, PolicyEntry, ServiceRow};

use crate::{stats, v1};

/// The peer of the row that stands for a pod's isolation.
pub(crate) const ISOLATION_PEER: &str = "anything else";

/// Services with their backends, and with the `open` connections of those, if they were counted.
///
/// # Errors
/// A map cannot be read.
pub fn services(
    kernel: &Inspector,
    open: Option<&OpenConnections>,
) -> Result<Vec<v1::Service>, Error> {
    Ok(kernel
        .services()?
        .into_iter()
        .map(|row| service(row, open))
        .collect())
}

/// As [`services`], without their backends.
///
/// # Errors
/// A map cannot be read.
pub fn services_briefly(kernel: &Inspector) -> Result<Vec<v1::Service>, Error> {
    Ok(kernel
        .services_briefly()?
        .into_iter()
        .map(|row| service(row, None))
        .collect())
}

/// The counters of drops.
#[must_use]
pub fn drops(status: v1::Status) -> Vec<v1::Counter> {
    status.counters.into_iter().filter(|one| one.drop).collect()
}

/// Endpoints. Names of interfaces are from the caller's network namespace, and are left out if
/// `with_ifnames` is false.
///
/// # Errors
/// A map cannot be read.
pub fn endpoints(kernel: &Inspector, with_ifnames: bool) -> Result<Vec<v1::Endpoint>, Error> {
    Ok(kernel
        .endpoints()?
        .into_iter()
        .map(|row| endpoint(row, with_ifnames))
        .collect())
}

/// The rules of policies, for each subject, peer and block of ports. A subject's isolation follows
/// its rules. `policies_of` is as [`crate::Verify::policies_of`].
///
/// # Errors
/// A map cannot be read.
pub fn policy(
    kernel: &Inspector,
    policies_of: &dyn Fn(IpAddr, bool) -> Vec<String>,
) -> Result<Vec<v1::PolicyRow>, Error> {
    let rules = kernel.policy()?.into_iter().map(policy_row);
    let isolation = kernel.isolation(&|_| true)?.into_iter();
    let isolation = isolation.map(|row| isolation_row(row, policies_of));

    let mut rows: Vec<_> = rules.chain(isolation).collect();
    rows.sort_by(|a, b| (&a.subject, &a.direction).cmp(&(&b.subject, &b.direction)));
    Ok(rows)
}

/// Stats of the services that had clients on this node.
///
/// # Errors
/// A map cannot be read.
pub fn service_stats(
    kernel: &Inspector,
    open: Option<&OpenConnections>,
) -> Result<Vec<v1::ServiceStats>, Error> {
    Ok(kernel
        .service_stats()?
        .into_iter()
        .map(|row| stats::service_stats(row, open))
        .collect())
}

/// Pods of the cluster and address blocks, with their ids.
///
/// # Errors
/// A map cannot be read.
pub fn identities(kernel: &Inspector) -> Result<Vec<v1::Identity>, Error> {
    Ok(kernel.identities()?.into_iter().map(identity).collect())
}

/// Prefixes of the cluster.
///
/// # Errors
/// A map cannot be read.
pub fn remotes(kernel: &Inspector) -> Result<Vec<v1::Remote>, Error> {
    Ok(kernel.remotes()?.into_iter().map(remote).collect())
}

/// Routes of the host stack, with the names of nodes from the programs' prefixes.
///
/// # Errors
/// A map cannot be read.
pub fn routes(kernel: &Inspector, routes: Vec<RouteSpec>) -> Result<Vec<v1::Route>, Error> {
    let remotes = kernel.remotes()?;
    let route = |route: RouteSpec| {
        let known = remotes.iter().find(|row| row.prefix == route.prefix);
        let (hop, address) = match route.hop {
            Hop::Via(node) => ("via", node.to_string()),
            Hop::Tunnel(node) => ("tunnel", node.to_string()),
            Hop::Unreachable => ("unreachable", String::new()),
        };
        let node = known.map(|row| row.name.clone()).unwrap_or_default();
        v1::Route {
            prefix: route.prefix.to_string(),
            hop: hop.to_owned(),
            address,
            node,
        }
    };
    Ok(routes.into_iter().map(route).collect())
}

/// The maps.
///
/// # Errors
/// A map cannot be read.
pub fn maps(kernel: &Inspector) -> Result<Vec<v1::Map>, Error> {
    Ok(kernel.maps()?.into_iter().map(map).collect())
}

/// The attached programs; `with_ifnames` as for [`endpoints`].
///
/// # Errors
/// A pin cannot be read.
pub fn programs(kernel: &Inspector, with_ifnames: bool) -> Result<Vec<v1::Program>, Error> {
    Ok(program_rows(kernel.programs()?, with_ifnames))
}

pub(crate) fn program_rows(rows: Vec<ProgramRow>, with_ifnames: bool) -> Vec<v1::Program> {
    rows.into_iter()
        .map(|row| program(row, with_ifnames))
        .collect()
}

/// Counters and sizes. Fields that only the daemon knows are empty.
///
/// # Errors
/// A map cannot be read.
pub fn status(kernel: &Inspector) -> Result<v1::Status, Error> {
    // The frontends of one Service port share a name, and count once.
    let names: std::collections::BTreeSet<String> = kernel
        .services_briefly()?
        .into_iter()
        .map(|row| row.name)
        .collect();
    let counters = kernel.counters()?.into_iter().map(|row| v1::Counter {
        name: row.metric.name().to_owned(),
        packets: row.packets,
        bytes: row.bytes,
        drop: row.metric.is_drop(),
        unavailable: String::new(),
    });
    let floods = kernel.floods()?.into_iter().map(|row| v1::Flood {
        kind: row.kind().to_owned(),
        service: row.service,
        duration_s: row.duration.as_secs(),
        cookies_sent: row.cookies_sent,
        cookies_accepted: row.cookies_accepted,
    });
    Ok(v1::Status {
        floods: floods.collect(),
        services: count(names.len()),
        endpoints: count(kernel.endpoints()?.len()),
        counters: counters.chain(kernel_drops(kernel)?).collect(),
        ..v1::Status::default()
    })
}

fn kernel_drops(kernel: &Inspector) -> Result<Vec<v1::Counter>, Error> {
    let named = |name: &str| v1::Counter {
        name: name.to_owned(),
        drop: true,
        ..v1::Counter::default()
    };

    let row = |(name, skep_abi::Counter { packets, bytes })| v1::Counter {
        packets,
        bytes,
        ..named(name)
    };

    Ok(match kernel.kernel_drops()? {
        KernelDrops::Traced(rows) => rows.into_iter().map(row).collect(),
        // A placeholder row says why, because no rows would read as no drops.
        KernelDrops::Untraced(cause) => vec![v1::Counter {
            unavailable: cause,
            ..named("kernel")
        }],
    })
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

pub(crate) fn policy_row(row: PolicyEntry) -> v1::PolicyRow {
    v1::PolicyRow {
        subject_id: row.subject_id,
        subject: row.subject,
        direction: row.direction.to_owned(),
        peer_id: row.peer_id,
        peer: row.peer,
        ports: row.ports,
        verdict: row.verdict.to_owned(),
        rule: row.rule,
        hits: row.hits,
    }
}

pub(crate) fn isolation_row(
    row: Isolation,
    policies_of: &dyn Fn(IpAddr, bool) -> Vec<String>,
) -> v1::PolicyRow {
    let direction = if row.is_ingress { "ingress" } else { "egress" };
    v1::PolicyRow {
        subject_id: row.subject_id,
        subject: row.subject,
        direction: direction.to_owned(),
        peer_id: 0,
        peer: ISOLATION_PEER.to_owned(),
        ports: "any".to_owned(),
        verdict: "deny".to_owned(),
        rule: policies_of(row.pod, row.is_ingress).join(","),
        hits: row.dropped,
    }
}

pub(crate) fn identity(row: IdentityEntry) -> v1::Identity {
    v1::Identity {
        address: row.address,
        id: row.id,
        labels: row.labels,
        namespace_id: row.namespace_id,
        enforced: row.enforced,
    }
}

pub(crate) fn service(mut row: ServiceRow, open: Option<&OpenConnections>) -> v1::Service {
    let backends = std::mem::take(&mut row.backends)
        .into_iter()
        .map(|one| backend(row.destinations(&one), one, open))
        .collect();

    // A cluster IP has one entry, under the key that is looked up first for every client.
    let scope = if row.kind == "ClusterIP" {
        "internal"
    } else {
        row.scope
    };

    v1::Service {
        name: row.name,
        id: row.id,
        address: row.address.to_string(),
        port: u32::from(row.port),
        protocol: row.protocol,
        properties: row
            .properties
            .into_iter()
            .map(|(name, text)| (name.to_owned(), text))
            .collect(),
        scope: scope.to_owned(),
        kind: row.kind.to_owned(),
        base: row.base,
        active: row.active,
        standby: row.standby,
        ejected: row.ejected,
        terminating: row.terminating,
        algorithm: row.algorithm.name().to_owned(),
        sleep: row.sleep.map_or("", |phase| phase.name()).to_owned(),
        affinity_timeout_s: row.affinity_timeout_s,
        maglev_slots: row.maglev_slots,
        sources: row.sources,
        backends,
    }
}

fn backend(
    destinations: RangeInclusive<SocketAddr>,
    row: BackendRow,
    open: Option<&OpenConnections>,
) -> v1::Backend {
    let (state, reason) = match row.state {
        BackendState::Active => ("active", ""),
        BackendState::Standby => ("standby", ""),
        BackendState::Ejected(reason) => ("ejected", reason.name()),
        BackendState::Terminating => ("terminating", ""),
    };

    let count = |all: &OpenConnections| {
        let backends = all.get(&row.service_id)?.range(destinations);
        Some(backends.map(|(_, it)| it.all).sum::<u32>())
    };

    // Only TCP connections are counted, so other protocols have no number rather than 0.
    let open = open
        .filter(|_| row.protocol == "TCP")
        .map(|all| count(all).unwrap_or(0));

    v1::Backend {
        row: row.row,
        service_id: row.service_id,
        service: row.service,
        address: row.address.to_string(),
        port: u32::from(row.port),
        protocol: row.protocol,
        state: state.to_owned(),
        reason: reason.to_owned(),
        weight: row.weight.into(),
        tier: row.tier.map_or("", |tier| tier.name()).to_owned(),
        open,
        pod: row.pod,
        cluster: String::new(),
    }
}

fn endpoint(row: EndpointRow, with_ifnames: bool) -> v1::Endpoint {
    v1::Endpoint {
        address: row.address.to_string(),
        pod: row.pod,
        id: row.id,
        ifindex: row.ifindex,
        interface: if with_ifnames {
            interface_name(row.ifindex).unwrap_or_default()
        } else {
            String::new()
        },
        host_mac: mac(row.host_mac),
        pod_mac: mac(row.pod_mac),
        translation: row.translation.to_string(),
    }
}

fn remote(row: RemoteRow) -> v1::Remote {
    let kind = match (row.pods, row.is_node) {
        (true, _) => "pods",
        (false, true) => "node",
        (false, false) if row.is_linked => "linked",
        (false, false) => "listed",
    };
    v1::Remote {
        prefix: row.prefix.to_string(),
        kind: kind.to_owned(),
        node: row.name,
        address: row.node.map(|node| node.to_string()).unwrap_or_default(),
        tunnel: row.tunnel,
    }
}

fn map(row: MapRow) -> v1::Map {
    v1::Map {
        name: row.name.to_owned(),
        id: row.id,
        kind: row.kind.to_owned(),
        key_size: row.key_size,
        value_size: row.value_size,
        entries_max: row.max_entries,
        entries: row.entries,
        memory_bytes: row.memory_bytes,
    }
}

fn program(row: ProgramRow, with_ifnames: bool) -> v1::Program {
    let (kind, _) = row.attach.split_once(' ').unwrap_or((&row.attach, ""));
    v1::Program {
        kind: kind.to_owned(),
        attached: attached(&row, with_ifnames),
        name: row.name,
        id: row.id,
        verified_instructions: row.verified_insns,
        jited_bytes: row.jited_bytes,
        run_count: row.run_count,
        run_time_ns: row.run_time_ns,
    }
}

fn attached(row: &ProgramRow, with_ifnames: bool) -> String {
    let place = match (row.ifindex, row.cgroup_id) {
        (Some(index), _) => interface_name(index)
            .filter(|_| with_ifnames)
            .unwrap_or_else(|| format!("ifindex {index}")),
        (None, Some(id)) => cgroup_path(id).unwrap_or_else(|| format!("cgroup {id}")),
        (None, None) => String::new(),
    };
    format!("{} {place}", row.attach).trim_end().to_owned()
}

pub(crate) fn interface_name(index: u32) -> Option<String> {
    nix::net::if_::if_indextoname(index)
        .ok()
        .and_then(|name| name.into_string().ok())
}

/// The path of a cgroup, whose ID is the inode number of its directory. A node's cgroup is directly
/// below the root.
fn cgroup_path(id: u64) -> Option<String> {
    use std::os::unix::fs::MetadataExt as _;
    // With hybrid cgroups, cgroup2 is mounted at `unified`.
    let roots = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(PathBuf::from);
    let root = roots
        .into_iter()
        .find(|root| root.join("cgroup.procs").exists())?;
    let below = std::fs::read_dir(&root)
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let found = below
        .into_iter()
        .find(|path| path.metadata().is_ok_and(|it| it.ino() == id))?;
    Some(format!("/{}", found.strip_prefix(&root).ok()?.display()))
}

pub(crate) fn mac([a, b, c, d, e, f]: [u8; 6]) -> String {
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}
