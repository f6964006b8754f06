//! Datapath metrics, read from the kernel on each scrape.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use ipnet::IpNet;
use skep_bpf::{Error, KernelDrops, ServiceStatsRow};
use skep_netmodel::{
    Backend, BackendState, BackendTier, Ejection, PortName, ServiceSpec, WEIGHT_DEFAULT,
};
use skep_observe::{Inspector, Verify as _};
use skep_telemetry::{Component, Sample, labels, write_histograms, write_metric, write_pressure};

use crate::services::ServiceTables;

/// Counters up to this number are drops.
const DROPS: std::ops::Range<u32> = 1..32;

/// Bucket bounds of connection latency, in microseconds: a subset of the kernel's finer bounds.
const LATENCIES_US: [u32; 6] = [64, 256, 1 << 10, 1 << 13, 1 << 16, 1 << 20];

/// Samples of each metric of single backends, on one node. Further ones are left out.
#[doc(alias = "limit")]
const BACKEND_SAMPLES_MAX: usize = 4_096;

/// Registers the metrics of the datapath that is pinned in a directory.
pub(crate) fn register(pin_dir: PathBuf, tables: Weak<ServiceTables>, pod_cidrs: Vec<IpNet>) {
    Component::Node.registry().add_source(move |text| {
        // The datapath may have ended.
        let (Ok(inspector), Some(tables)) = (Inspector::open(&pin_dir), tables.upgrade()) else {
            return;
        };
        write_backends(text, &tables);
        if let Err(error) = write(text, &inspector, &tables)
            .and_then(|()| write_allocators(text, &inspector, &pod_cidrs))
        {
            tracing::warn!(error = %error, "failed to read datapath metrics");
        }
    });
}

fn write_allocators(
    text: &mut String,
    inspector: &Inspector,
    pod_cidrs: &[IpNet],
) -> Result<(), Error> {
    let pods = inspector.endpoints()?;
    let snat_addrs_len = inspector.config()?.snat_addrs_len;
    let pod_ips = pod_cidrs.iter().map(|range| {
        let used = pods
            .iter()
            .filter(|pod| range.contains(&pod.address))
            .count();
        // Unlike for IPv4, `hosts` includes the network address, which no pod gets.
        let size = range.hosts().size_hint().0
            - usize::from(range.addr().is_ipv6() && range.prefix_len() < 127);
        // The last SNAT address of IPv4 is the broadcast address, which `hosts` leaves out.
        let reserved = match range {
            IpNet::V4(_) => snat_addrs_len[0].saturating_sub(1),
            IpNet::V6(_) => snat_addrs_len[1],
        };
        let size = size.saturating_sub(reserved as usize);
        (
            if range.addr().is_ipv4() {
                "pod_ipv4"
            } else {
                "pod_ipv6"
            },
            used as f64 / size as f64,
        )
    });

    let snat_ports = inspector
        .snat_ports()?
        .first()
        .map_or(0.0, skep_bpf::SnatPorts::pressure);
    let buffers = skep_dns::cache_pressure().chain(inspector.buffer_pressure()?);
    write_pressure(
        text,
        pod_ips.chain([("snat_ports", snat_ports)]).chain(buffers),
    );
    Ok(())
}

fn write_kernel_drops(text: &mut String, drops: KernelDrops) {
    let is_traced = Sample::new("", f64::from(matches!(drops, KernelDrops::Traced(_))));
    write_metric(
        text,
        "skep_kernel_drops_traced",
        "gauge",
        "1 if the kernel's drops are traced",
        [is_traced],
    );
    if let KernelDrops::Traced(rows) = drops {
        let samples = rows
            .into_iter()
            .map(|(name, row)| Sample::new(labels([("reason", name)]), row.packets as f64));
        let help = "Packets of pods and Services that the kernel dropped";
        write_metric(text, "skep_kernel_drops_total", "counter", help, samples);
    }
}

fn write_tiers(text: &mut String, specs: &[Arc<ServiceSpec>]) {
    let samples = specs
        .iter()
        .filter(|spec| spec.tiers.is_some())
        .flat_map(|spec| {
            let service = spec.name.to_string();
            let shares = BackendTier::shares(spec.backends.iter().copied());
            let names = move |tier: BackendTier| {
                labels([("service", service.as_str()), ("tier", tier.name())])
            };
            shares
                .into_iter()
                .map(move |(tier, share)| Sample::new(names(tier), share))
        });
    let help = "Fraction of this node's new connections that a tier of backends gets";
    write_metric(
        text,
        "skep_service_tier_share",
        "gauge",
        help,
        samples.take(BACKEND_SAMPLES_MAX),
    );
}

/// The same label for the internal and external lists of a port, and for both families.
fn service_label(port: &PortName) -> String {
    let port = PortName {
        external: false,
        v6: false,
        ..port.clone()
    };
    port.to_string()
}

/// Only unusual backends have samples, because there may be a million others.
fn write_backends(text: &mut String, tables: &ServiceTables) {
    let specs = tables.written();
    write_tiers(text, &specs);
    let all = || {
        specs
            .iter()
            .flat_map(|spec| spec.backends.iter().map(|backend| (&spec.name, backend)))
    };
    let names = |port: &PortName, backend: &Backend, reason: Option<Ejection>| {
        let service = service_label(port);
        let end = backend.end().to_string();
        let reason = reason.map(|reason| ("reason", reason.name()));
        labels(
            [("service", service.as_str()), ("backend", end.as_str())]
                .into_iter()
                .chain(reason),
        )
    };

    let weighted = all()
        .filter(|(_, backend)| backend.weight != WEIGHT_DEFAULT)
        .take(BACKEND_SAMPLES_MAX);
    let weights = weighted
        .map(|(port, backend)| (names(port, backend, None), backend.weight))
        .collect();
    let ejected = all().filter_map(|(port, backend)| match backend.state {
        BackendState::Ejected(reason) => Some((names(port, backend, Some(reason)), 1)),
        BackendState::Active | BackendState::Standby | BackendState::Terminating => None,
    });
    let ejected = ejected.take(BACKEND_SAMPLES_MAX).collect();
    // The two lists of a port may have the same backend.
    let samples = |all: BTreeMap<String, u16>| {
        all.into_iter()
            .map(|(names, value)| Sample::new(names, value.into()))
    };

    let help = "Current weight of a backend, unless it is the default of 100";
    write_metric(
        text,
        "skep_service_backend_weight",
        "gauge",
        help,
        samples(weights),
    );
    write_metric(
        text,
        "skep_service_backend_ejected",
        "gauge",
        "1 while this node avoids a backend",
        samples(ejected),
    );

    let ranges = specs.iter().filter_map(|spec| {
        let range = spec.options.port_range?;
        let service = service_label(&spec.name);
        Some((
            labels([("service", service.as_str())]),
            range.last - range.first + 1,
        ))
    });
    let ranges = samples(ranges.take(BACKEND_SAMPLES_MAX).collect());
    write_metric(
        text,
        "skep_service_range_ports",
        "gauge",
        "Ports in the range of a Service's port",
        ranges,
    );
}

fn write(text: &mut String, inspector: &Inspector, tables: &ServiceTables) -> Result<(), Error> {
    write_kernel_drops(text, inspector.kernel_drops()?);
    write_counters(text, inspector)?;
    write_services(text, inspector, tables)?;
    write_maps(text, inspector)?;
    write_programs(text, inspector)
}

fn write_counters(text: &mut String, inspector: &Inspector) -> Result<(), Error> {
    let counters = inspector.counters()?;
    let count = |drops: bool, label: &'static str| {
        let rows = counters
            .iter()
            .filter(move |row| DROPS.contains(&(row.metric as u32)) == drops);
        rows.map(move |row| Sample::new(labels([(label, row.metric.name())]), row.packets as f64))
    };
    write_metric(
        text,
        "skep_drops_total",
        "counter",
        "Dropped packets and refused connections",
        count(true, "reason"),
    );
    write_metric(
        text,
        "skep_datapath_events_total",
        "counter",
        "Packets and socket calls handled by the datapath",
        count(false, "event"),
    );
    Ok(())
}

fn write_services(
    text: &mut String,
    inspector: &Inspector,
    tables: &ServiceTables,
) -> Result<(), Error> {
    let services: Vec<_> = inspector
        .service_stats()?
        .into_iter()
        .map(|row| (labels([("service", row.service.as_str())]), row))
        .collect();
    let stats = |of: fn(&ServiceStatsRow) -> u64| {
        services
            .iter()
            .map(move |(name, row)| Sample::new(name.as_str(), of(row) as f64))
    };
    let help = "Connections from local clients, and flows from outside";
    write_metric(
        text,
        "skep_service_connections_total",
        "counter",
        help,
        stats(|row| row.connections),
    );
    let help = "Socket calls and flows refused because the Service had no backend";
    write_metric(
        text,
        "skep_service_refused_total",
        "counter",
        help,
        stats(|row| row.refused),
    );
    let help = "TCP segments retransmitted by local clients";
    write_metric(
        text,
        "skep_service_retransmits_total",
        "counter",
        help,
        stats(|row| row.retransmits),
    );

    if let Some(open) = tables.open_connections() {
        let samples = services
            .iter()
            .map(|(name, row)| Sample::new(name.as_str(), row.open(&open) as f64));
        write_metric(
            text,
            "skep_service_open_connections",
            "gauge",
            "Open TCP connections through this node",
            samples,
        );
    }

    let latencies: Vec<_> = services
        .iter()
        .map(|(name, row)| (name.clone(), buckets(&row.latency)))
        .collect();
    let help = "TCP connect latency of local clients";
    write_histograms(
        text,
        "skep_service_connect_duration_seconds",
        help,
        &latencies,
    );
    Ok(())
}

fn write_maps(text: &mut String, inspector: &Inspector) -> Result<(), Error> {
    let maps: Vec<_> = inspector
        .maps()?
        .into_iter()
        .map(|map| (labels([("map", map.name)]), map))
        .collect();
    let entries = maps
        .iter()
        .filter_map(|(name, map)| Some(Sample::new(name.as_str(), map.entries?.into())));
    write_metric(
        text,
        "skep_bpf_map_entries",
        "gauge",
        "Entries in use",
        entries,
    );

    let counted = || {
        maps.iter()
            .filter(|(_, map)| map.entries.is_some() && map.max_entries > 0)
    };
    let limits = counted().map(|(name, map)| Sample::new(name.as_str(), map.max_entries.into()));
    write_metric(
        text,
        "skep_bpf_map_max_entries",
        "gauge",
        "Maximum number of entries in the map",
        limits,
    );
    let pressure = counted().map(|(name, map)| {
        Sample::new(
            name.as_str(),
            f64::from(map.entries.unwrap_or(0)) / f64::from(map.max_entries),
        )
    });
    write_metric(
        text,
        "skep_bpf_map_pressure",
        "gauge",
        "Entries in use, as a fraction of the map's size",
        pressure,
    );
    let memory = maps
        .iter()
        .map(|(name, map)| Sample::new(name.as_str(), map.memory_bytes as f64));
    write_metric(
        text,
        "skep_bpf_map_memory_bytes",
        "gauge",
        "Memory used by the map",
        memory,
    );
    Ok(())
}

fn write_programs(text: &mut String, inspector: &Inspector) -> Result<(), Error> {
    // Programs of the same name, such as those of all pods, are added up.
    let mut programs = BTreeMap::<String, (u64, u64)>::new();
    for row in inspector.programs()? {
        let (runs, time_ns) = programs
            .entry(labels([("program", row.name.as_str())]))
            .or_default();
        *runs += row.run_count;
        *time_ns += row.run_time_ns;
    }
    let runs = programs
        .iter()
        .map(|(name, (runs, _))| Sample::new(name.as_str(), *runs as f64));
    write_metric(
        text,
        "skep_bpf_program_runs_total",
        "counter",
        "Program runs, if kernel.bpf_stats_enabled is set",
        runs,
    );
    let times = programs
        .iter()
        .map(|(name, (_, time_ns))| Sample::new(name.as_str(), *time_ns as f64 / 1e9));
    write_metric(
        text,
        "skep_bpf_program_run_seconds_total",
        "counter",
        "Total program run time",
        times,
    );
    Ok(())
}

/// Converts per-bucket counts to cumulative counts at each bound.
fn buckets(latency: &[(u32, u64)]) -> Vec<(f64, u64)> {
    let up_to = |bound: u32| -> u64 {
        latency
            .iter()
            .filter(|(floor, _)| *floor < bound)
            .map(|(_, count)| count)
            .sum()
    };
    let bounds = LATENCIES_US.map(|bound| (f64::from(bound) / 1e6, up_to(bound)));
    bounds
        .into_iter()
        .chain([(f64::INFINITY, up_to(u32::MAX))])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_counted_up_to_each_bound() {
        let latency = [(0, 1), (48, 1), (64, 1), (1 << 10, 1), (1 << 21, 1)];
        let counts: Vec<u64> = buckets(&latency)
            .into_iter()
            .map(|(_, count)| count)
            .collect();
        assert_eq!(counts, [2, 3, 3, 4, 4, 4, 5]);
    }
}
