//! cAdvisor's metrics of the machine, and of the scrape itself.

use std::collections::BTreeSet;
use std::fs;

use skep_telemetry::{Sample, labels, write_metric};

use crate::node::MachineInfo;
use crate::stats::snapshot::Snapshot;

pub(super) fn write(text: &mut String, machine: &MachineInfo, snapshot: &Snapshot) {
    let mut gauge = |name: &str, help: &str, samples: &[(&str, f64)]| {
        let samples = samples
            .iter()
            .map(|(labels, value)| Sample::new(*labels, *value));
        write_metric(text, name, "gauge", help, samples);
    };

    let version = labels([
        ("cadvisorRevision", ""),
        ("cadvisorVersion", ""),
        ("dockerVersion", ""),
        ("kernelVersion", &machine.kernel),
        ("osVersion", &machine.os_image),
    ]);
    let help = "Versions of the kernel and the operating system, as labels";
    gauge("cadvisor_version_info", help, &[(&version, 1.0)]);
    let help = "1 if collecting stats failed, else 0";
    let failed = snapshot.root.stats.cpu.is_none();
    gauge("container_scrape_error", help, &[("", failed.into())]);
    gauge("machine_scrape_error", help, &[("", 0.0)]);

    let ids = labels([
        ("boot_id", machine.boot_id.as_str()),
        ("machine_id", &machine.machine_id),
        ("system_uuid", &machine.system_uuid),
    ]);
    let [cpus, cores, sockets] = topology().map(|count| count as f64);
    for (name, help, value) in [
        ("machine_cpu_cores", "Number of logical CPUs", cpus),
        ("machine_cpu_physical_cores", "Number of CPU cores", cores),
        ("machine_cpu_sockets", "Number of CPU sockets", sockets),
        (
            "machine_memory_bytes",
            "Installed memory",
            machine.memory_bytes as f64,
        ),
        (
            "machine_swap_bytes",
            "Swap space",
            machine.swap_bytes as f64,
        ),
        (
            "machine_nvm_avg_power_budget_watts",
            "Always 0, as in the kubelet",
            0.0,
        ),
    ] {
        gauge(name, help, &[(&ids, value)]);
    }
    let modes = ["app_direct_mode", "memory_mode"].map(|mode| format!("{ids},mode=\"{mode}\""));
    let samples = modes.each_ref().map(|labels| (labels.as_str(), 0.0));
    gauge(
        "machine_nvm_capacity",
        "Always 0, as in the kubelet",
        &samples,
    );
}

/// The numbers of online CPUs, of their cores, and of their sockets.
fn topology() -> [usize; 3] {
    let entries = fs::read_dir("/sys/devices/system/cpu")
        .into_iter()
        .flatten();
    let cpus = entries.flatten().filter_map(|entry| {
        let read = |name| fs::read_to_string(entry.path().join("topology").join(name)).ok();
        Some((read("physical_package_id")?, read("core_id")?))
    });
    let cpus: Vec<_> = cpus.collect();
    let cores = BTreeSet::from_iter(&cpus);
    let sockets = BTreeSet::from_iter(cpus.iter().map(|(socket, _)| socket));
    [cpus.len(), cores.len(), sockets.len()]
}
