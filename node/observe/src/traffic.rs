//! Bytes and RTT by connection, Service, workload and zone (ADR 344).

mod ledger;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use skep_abi::{ConfigFlags, Ip, TrafficKey};
use skep_bpf::{Error, Inspector, MeteredConnection, TrafficMeter};
use skep_inspect::{TrafficRow, Usage};
use skep_netmodel::workload;
use skep_telemetry::{Sample, labels, write_metric};
use tonic::Status;

use self::ledger::{Grouping, Labels, Ledger, OTHER};
use crate::nouns::Query;
use crate::status::failed;

/// Connections that a node lists with their bytes. Those with the fewest bytes are left out.
#[doc(alias = "limit")]
const TRAFFIC_LISTED_MAX: usize = 10_000;
/// Requests reuse a reading for this many times its duration.
const READING_TTL_FACTOR: u32 = 10;
/// How long the name of another node's pod is used before it is looked up again.
const NAME_TTL: Duration = Duration::from_mins(1);
/// How long the name of a pod that is gone is kept for its last bytes.
const NAME_RETENTION: Duration = Duration::from_mins(3);

const NODE: &str = "node";
const OUTSIDE: &str = "outside";
const UNKNOWN: &str = "unknown";

/// The source of pods for traffic accounting. The methods may block.
pub trait TrafficPods: Send + Sync {
    /// The network namespaces of the node's pods.
    fn netns(&self) -> Vec<PathBuf>;
    /// The pod of any node that has an address, as `namespace/name`.
    fn pod_at(&self, address: IpAddr) -> Option<String>;
    /// As [`crate::Verify::backend_pod`].
    fn backend_pod(&self, service: &str, address: IpAddr) -> Option<String>;
}

/// A node's totals since its daemon started. Methods that take the kernel block.
pub struct Traffic {
    node: String,
    started: Instant,
    pods: Box<dyn TrafficPods>,
    /// Locked before the others.
    reader: Mutex<Reader>,
    ledger: Mutex<Ledger>,
    zones: Mutex<BTreeMap<String, String>>,
}

#[derive(Default)]
struct Reader {
    meter: TrafficMeter,
    /// Pods, and when each was last known to have the address.
    names: HashMap<Ip, (String, Instant)>,
    /// The end and the duration of the last reading.
    last: Option<(Instant, Duration)>,
    /// The connections of the last reading, most bytes first, and their labels.
    open: Vec<MeteredConnection>,
    labels: HashMap<TrafficKey, Labels>,
}

impl std::fmt::Debug for Traffic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Traffic")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl Traffic {
    /// Empty totals.
    pub fn new(node: &str, pods: Box<dyn TrafficPods>) -> Self {
        Self {
            node: node.to_owned(),
            started: Instant::now(),
            pods,
            reader: Mutex::default(),
            ledger: Mutex::default(),
            zones: Mutex::default(),
        }
    }

    /// The zones of nodes by their names, for the caller to keep current.
    pub fn zones(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.zones.lock()
    }

    /// Learns the names of the node's pods, which may be gone by the next reading.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn note_pods(&self, kernel: &Inspector) -> Result<(), Error> {
        self.reader
            .lock()
            .note_pods(kernel, &*self.pods, Instant::now())
    }

    /// Brings the totals up to date, unless they are recent. Returns how long reading has taken.
    ///
    /// # Errors
    /// A map or the sockets cannot be read.
    pub fn update(&self, kernel: &Inspector) -> Result<Duration, Error> {
        let mut reader = self.reader.lock();
        let now = Instant::now();
        // A reading walks all sockets. Reusing it bounds the CPU time that requests can cause.
        if let Some((_, duration)) = reader
            .last
            .filter(|(end, duration)| end.elapsed() < duration.saturating_mul(READING_TTL_FACTOR))
        {
            return Ok(duration);
        }

        reader.note_pods(kernel, &*self.pods, now)?;
        let mut reading = reader.meter.read(kernel, &self.pods.netns(), now)?;
        let mut usages = HashMap::<TrafficKey, Usage>::new();
        for (key, bytes) in reading.added {
            usages.insert(
                key,
                Usage {
                    sent: bytes.sent,
                    received: bytes.received,
                    ..Usage::default()
                },
            );
        }

        for MeteredConnection { key, rtt_us, .. } in &reading.open {
            let rtt_sum_us = rtt_us.unwrap_or(0).into();
            let rtt_count = rtt_us.is_some().into();
            usages.entry(*key).or_default().add(Usage {
                open: 1,
                rtt_sum_us,
                rtt_count,
                ..Usage::default()
            });
        }

        reading
            .open
            .sort_unstable_by_key(|it| Reverse(it.bytes.sent.saturating_add(it.bytes.received)));
        reader.open = reading.open;
        reader.labels = HashMap::new();

        // The duration excludes the name lookups below, which only wait for a server.
        let duration = now.elapsed();
        let mut named = Vec::new();
        for (key, usage) in usages {
            let Some(pods) = self.label(kernel, &mut reader, &key)? else {
                continue;
            };
            // Totals are by workload, so that they outlive pods. Connections keep the pods' names.
            let workloads = Labels {
                ends: pods.ends.each_ref().map(|pod| workload(pod)),
                ..pods.clone()
            };
            named.push((workloads, usage));
            reader.labels.insert(key, pods);
        }

        self.ledger.lock().record(&named, now);
        reader.last = Some((Instant::now(), duration));
        Ok(duration)
    }

    /// Answers the noun `traffic`.
    pub(crate) fn rows(
        &self,
        kernel: &Inspector,
        query: &Query,
    ) -> Result<Vec<TrafficRow>, Status> {
        let by = match query.get("by").map_or("service", String::as_str) {
            "service" => Some(Grouping::Service),
            "workload" => Some(Grouping::Workload),
            "zone" => Some(Grouping::Zone),
            "pair" => Some(Grouping::Pair),
            "connection" => None,
            _ => {
                return Err(Status::invalid_argument(
                    "by: expected service, workload, zone, pair or connection",
                ));
            }
        };

        let limit = query
            .get("limit")
            .map_or(Ok(usize::MAX), |text| text.parse());
        let limit = limit
            .map_err(|_| Status::invalid_argument("limit: expected a number"))?
            .min(TRAFFIC_LISTED_MAX);
        let namespace = query.get("namespace").map(String::as_str);
        self.update(kernel).map_err(|error| failed(&error))?;
        let reader = self.reader.lock();
        let read_ms = reader.last.map_or(0, |(end, _)| {
            end.duration_since(self.started).as_millis() as u64
        });
        let rows: Box<dyn Iterator<Item = TrafficRow>> = match by {
            Some(by) => Box::new(self.ledger.lock().rows(by, namespace).into_iter()),
            None => Box::new(
                reader
                    .open
                    .iter()
                    .filter_map(|connection| reader.row(connection, namespace)),
            ),
        };

        let is_wanted = |row: &TrafficRow| {
            query.get("service").is_none_or(|name| {
                row.service == *name || row.service.split(':').next() == Some(name.as_str())
            })
        };

        Ok(rows
            .filter(is_wanted)
            .take(limit)
            .map(|row| TrafficRow { read_ms, ..row })
            .collect())
    }

    /// Writes the totals of the last reading as metrics.
    pub fn write_metrics(&self, text: &mut String) {
        for (by, bytes, rtt) in [
            (
                Grouping::Service,
                "skep_service_bytes_total",
                "skep_service_rtt_seconds",
            ),
            (
                Grouping::Workload,
                "skep_workload_bytes_total",
                "skep_workload_rtt_seconds",
            ),
            (
                Grouping::Zone,
                "skep_zone_bytes_total",
                "skep_zone_rtt_seconds",
            ),
        ] {
            let rows = self.ledger.lock().rows(by, None);
            let counters = rows.iter().flat_map(|row| {
                [
                    sample(row, "sent", row.sent_bytes as f64),
                    sample(row, "received", row.received_bytes as f64),
                ]
            });
            write_metric(
                text,
                bytes,
                "counter",
                "Payload of connections that begin or enter at this node",
                counters,
            );
            let rtts = rows
                .iter()
                .filter_map(|row| Some(sample(row, "", f64::from(row.rtt_us?) / 1e6)));
            write_metric(
                text,
                rtt,
                "gauge",
                "Mean round-trip time of open TCP connections",
                rtts,
            );
        }
    }

    /// `None` for the host's other containers, unless they use a Service.
    fn label(
        &self,
        kernel: &Inspector,
        reader: &mut Reader,
        key: &TrafficKey,
    ) -> Result<Option<Labels>, Error> {
        let (client, client_node) = self.locate(kernel, reader, key.client)?;
        if client == UNKNOWN && key.service == 0 {
            return Ok(None);
        }

        let service = kernel.service_port_name(key.service)?;
        let (mut server, server_node) = self.locate(kernel, reader, key.server)?;
        // Beside another CNI plugin, a node cannot tell the pods of other nodes from other hosts.
        let is_foreign = kernel.config()?.flags.contains(ConfigFlags::FOREIGN);
        let nowhere = if is_foreign { UNKNOWN } else { OUTSIDE };
        if server_node.is_none() && is_foreign {
            let backend = self.pods.backend_pod(&service, key.server.into());
            server = backend.unwrap_or_else(|| UNKNOWN.to_owned());
        }

        let zone = |node: &str| {
            self.zones()
                .get(node)
                .map_or(UNKNOWN, String::as_str)
                .to_owned()
        };

        // Traffic from outside crosses zones from the node at which it enters.
        let from = zone(client_node.as_deref().unwrap_or(&self.node));
        let zones = [
            from,
            server_node
                .as_deref()
                .map_or_else(|| nowhere.to_owned(), zone),
        ];
        Ok(Some(Labels {
            ends: [client, server],
            service,
            zones,
        }))
    }

    /// The name of an end, and its node.
    fn locate(
        &self,
        kernel: &Inspector,
        reader: &mut Reader,
        end: Ip,
    ) -> Result<(String, Option<String>), Error> {
        let node = kernel.node_at(end.into())?;
        let is_pod_ip = matches!(node, Some((_, true)));
        let is_stale = reader
            .names
            .get(&end)
            .is_none_or(|(_, seen)| seen.elapsed() > NAME_TTL);
        if is_pod_ip
            && is_stale
            && let Some(pod) = self.pods.pod_at(end.into())
        {
            reader.names.insert(end, (pod, Instant::now()));
        }

        Ok(match (reader.names.get(&end), node) {
            (Some((name, _)), node) => (
                name.clone(),
                Some(node.map_or_else(|| self.node.clone(), |(node, _)| node)),
            ),
            (None, Some((node, is_pod))) => {
                (if is_pod { UNKNOWN } else { NODE }.to_owned(), Some(node))
            }
            // The cookies of network namespaces are multicast addresses.
            (None, None) => (
                if end.is_multicast() { UNKNOWN } else { OUTSIDE }.to_owned(),
                None,
            ),
        })
    }
}

impl Reader {
    fn note_pods(
        &mut self,
        kernel: &Inspector,
        pods: &dyn TrafficPods,
        now: Instant,
    ) -> Result<(), Error> {
        let host = (
            Ip::of_cookie(kernel.config()?.netns_cookie),
            NODE.to_owned(),
        );
        let foreign = kernel.foreign_namespaces()?.into_iter();
        let foreign = foreign.filter_map(|(address, cookie)| {
            let name = pods.pod_at(address)?;
            Some([
                (address.into(), name.clone()),
                (Ip::of_cookie(cookie), name),
            ])
        });
        let clients = kernel
            .local_clients()?
            .into_iter()
            .chain(foreign.flatten())
            .chain([host])
            .filter(|(_, name)| !name.is_empty());
        self.names
            .retain(|_, (_, seen)| now.duration_since(*seen) < NAME_RETENTION);
        self.names
            .extend(clients.map(|(client, name)| (client, (name, now))));
        Ok(())
    }

    fn row(&self, connection: &MeteredConnection, namespace: Option<&str>) -> Option<TrafficRow> {
        let labels = self
            .labels
            .get(&connection.key)
            .filter(|it| namespace.is_none_or(|own| it.concerns(own)))?;
        let Labels { ends, service, .. } =
            namespace.map_or_else(|| labels.clone(), |own| labels.seen_from(own));
        let [source, destination] = [0, 1].map(|end: usize| match ends[end].as_str() {
            // The address of another namespace's pod is hidden like its name.
            OTHER => format!(":{}", connection.ends[end].port()),
            _ => connection.ends[end].to_string(),
        });
        let [client, server] = ends;
        Some(TrafficRow {
            service,
            client,
            server,
            protocol: crate::nouns::protocol(connection.proto),
            source,
            destination,
            sent_bytes: connection.bytes.sent,
            received_bytes: connection.bytes.received,
            open: 1,
            rtt_us: connection.rtt_us,
            ..TrafficRow::default()
        })
    }
}

fn sample(row: &TrafficRow, direction: &str, value: f64) -> Sample {
    let names = [
        "service",
        "workload",
        "client_zone",
        "server_zone",
        "direction",
    ];
    let values: [&str; 5] = [
        &row.service,
        &row.workload,
        &row.client,
        &row.server,
        direction,
    ];
    let pairs = names
        .into_iter()
        .zip(values)
        .filter(|(_, value)| !value.is_empty());
    Sample::new(labels(pairs), value)
}
