//! `/metrics/cadvisor`: container stats, with the names and labels of cAdvisor.

mod families;
mod machine;

use std::fmt::Write as _;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use skep_telemetry::labels;

use self::families::{FAMILIES, Values};
use super::cgroup::Io;
use super::disk::{DiskIo, Disks};
use super::runtime::{self, Storage};
use super::snapshot::{Cgroup, Snapshot};
use super::{Detail, blocking};
use crate::context::SharedContext;
use crate::volume::{Amounts, Usage, file_system_usage};

/// The series of one cgroup.
struct Row<'a> {
    labels: String,
    cgroup: &'a Cgroup,
    /// The label of each of the cgroup's interfaces.
    interfaces: Vec<String>,
    devices: Vec<Device<'a>>,
}

/// What a cgroup uses of a block device or a file system.
struct Device<'a> {
    label: String,
    io: Option<&'a Io>,
    usage: Option<Usage>,
    /// Only the root has the counters of whole disks.
    disk: Option<DiskIo>,
}

/// Writes the samples of one family. A scrape has tens of thousands, so none is allocated.
struct Writer<'a> {
    text: &'a mut String,
    name: &'static str,
    /// The comments before the first sample.
    header: Option<String>,
    now_s: f64,
}

/// The metrics of all containers, of their pods, and of the machine.
pub(crate) async fn cadvisor_metrics(context: &SharedContext, pods: Vec<Arc<Pod>>) -> String {
    let mut snapshot = Snapshot::take(context, pods, Detail::All).await;
    runtime::add_sandbox_images(context, &mut snapshot).await;
    let storage = runtime::storage(context, &snapshot).await;
    blocking(context, move |context| {
        let disks = Disks::read();
        let mut text = String::new();
        write_families(&mut text, &rows(&snapshot, &disks, &storage), &snapshot);
        machine::write(&mut text, &context.stats.machine, &snapshot);
        text
    })
    .await
}

fn rows<'a>(snapshot: &'a Snapshot, disks: &Disks, storage: &Storage) -> Vec<Row<'a>> {
    let mut root = Row::new(&snapshot.root, disks, [""; 5]);
    for file_system in &disks.file_systems {
        let device = root.device(&file_system.device);
        device.usage = Some(file_system.usage);
        device.disk = Some(file_system.io);
    }
    let mut rows = vec![root];

    let system = snapshot.system.iter().map(|(_, cgroup)| cgroup);
    let groups = system.chain(&snapshot.classes);
    rows.extend(groups.map(|cgroup| Row::new(cgroup, disks, [""; 5])));

    let dir = storage.dir.as_deref();
    let layers_device = dir.and_then(|dir| disks.device_of(dir)).unwrap_or_default();
    let layers_usage = dir.and_then(file_system_usage).unwrap_or_default();
    for pod in &snapshot.pods {
        let namespace = &pod.key.namespace;
        let name = &pod.key.name;
        rows.push(Row::new(&pod.cgroup, disks, ["", "", "", namespace, name]));
        for it in [&pod.sandbox].into_iter().chain(&pod.containers) {
            let values = [&it.name, &it.image, &it.id, namespace, name];
            let mut row = Row::new(&it.cgroup, disks, values.map(String::as_str));
            if let Some(layer) = storage.layers.get(&it.id) {
                row.device(layers_device).usage = Some(Usage {
                    bytes: Amounts {
                        used: Some(layer.bytes),
                        ..layers_usage.bytes
                    },
                    inodes: None,
                });
            }
            rows.push(row);
        }
    }
    rows
}

fn write_families(text: &mut String, rows: &[Row<'_>], snapshot: &Snapshot) {
    for family in FAMILIES {
        let name = family.name;
        let header = format!(
            "# HELP {name} {}.\n# TYPE {name} {}\n",
            family.help, family.kind
        );
        let mut writer = Writer {
            text,
            name,
            header: Some(header),
            now_s: snapshot.at.as_second() as f64,
        };
        for row in rows {
            writer.row(row, &family.values);
        }
    }
}

impl<'a> Row<'a> {
    /// `values` are those of the labels `container`, `image`, `name`, `namespace` and `pod`.
    fn new(cgroup: &'a Cgroup, disks: &Disks, values: [&str; 5]) -> Self {
        let [container, image, name, namespace, pod] = values;
        let interfaces = cgroup.interfaces.iter();
        let devices = cgroup.stats.io.iter().filter_map(|io| {
            Some(Device {
                label: label("device", disks.devices.get(&io.device)?),
                io: Some(io),
                usage: None,
                disk: None,
            })
        });
        Self {
            labels: labels([
                ("container", container),
                ("id", &cgroup.path),
                ("image", image),
                ("name", name),
                ("namespace", namespace),
                ("pod", pod),
            ]),
            cgroup,
            interfaces: interfaces.map(|it| label("interface", &it.name)).collect(),
            devices: devices.collect(),
        }
    }

    /// A device has one entry, because Prometheus rejects a series that occurs twice.
    fn device(&mut self, name: &str) -> &mut Device<'a> {
        let label = label("device", name);
        match self.devices.iter().position(|it| it.label == label) {
            Some(index) => &mut self.devices[index],
            None => self.devices.push_mut(Device {
                label,
                io: None,
                usage: None,
                disk: None,
            }),
        }
    }
}

/// A label that follows others.
fn label(name: &str, value: &str) -> String {
    format!(",{}", labels([(name, value)]))
}

impl Writer<'_> {
    fn row(&mut self, row: &Row<'_>, values: &Values) {
        let cgroup = row.cgroup;
        let stats = &cgroup.stats;
        // The cgroup is gone, or is that of a sandbox without a process. That still has a network.
        if stats.cpu.is_none() && !matches!(values, Values::Interface(_)) {
            return;
        }
        match values {
            Values::Now => self.sample(row, "", Some(self.now_s)),
            Values::Cgroup(value) => self.sample(row, "", value(cgroup)),
            Values::Memory(value) => {
                self.sample(row, "", stats.memory.as_ref().map(|it| value(it) as f64));
            }
            Values::Reclaim(value) => {
                let reclaim = stats.memory.as_ref().and_then(|it| it.reclaim.as_ref());
                self.sample(row, "", reclaim.map(|it| value(it) as f64));
            }
            Values::Labeled(series) => {
                for (labels, value) in *series {
                    self.sample(row, labels, value(cgroup));
                }
            }
            Values::Interface(value) => {
                for (label, interface) in row.interfaces.iter().zip(&cgroup.interfaces) {
                    self.sample(row, label, Some(value(interface) as f64));
                }
            }
            Values::Device(value) => {
                for device in &row.devices {
                    self.sample(row, &device.label, value(device));
                }
            }
            Values::Operations => row.devices.iter().for_each(|it| self.operations(row, it)),
        }
    }

    fn operations(&mut self, row: &Row<'_>, device: &Device<'_>) {
        let Some(io) = device.io else {
            return;
        };
        let (major, minor) = io.device.split_once(':').unwrap_or_default();
        for (operation, bytes) in &io.bytes {
            let labels = format!(
                "{},major=\"{major}\",minor=\"{minor}\",operation=\"{operation}\"",
                device.label
            );
            self.sample(row, &labels, Some(*bytes as f64));
        }
    }

    fn sample(&mut self, row: &Row<'_>, more_labels: &str, value: Option<f64>) {
        let Some(value) = value else {
            return;
        };
        if let Some(header) = self.header.take() {
            self.text.push_str(&header);
        }
        writeln!(
            self.text,
            "{}{{{}{more_labels}}} {value}",
            self.name, row.labels
        )
        .expect("writing to a String does not fail");
    }
}
