//! Each pod's totals and recent queries. Pods share no table, so none can displace another's rows.
//!
//! Recording a query for a known name allocates and decodes nothing. The reader does that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use hickory_proto::op::Query;
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use parking_lot::Mutex;
use skep_netreport::dns as report;

use crate::message::Transport;
use crate::tally::{CODES, Tally, add_each, increment, micros};

/// The names for which a node counts one pod's DNS queries. Beyond this, the less frequent half is
/// added to a row for other names.
#[doc(alias = "limit")]
const POD_NAMES_MAX: usize = 192;
/// The recent DNS queries that a node keeps for one pod. `skep net dns queries` reports how many it
/// missed.
#[doc(alias = "limit")]
const POD_QUERIES_MAX: usize = 256;
/// The deleted pods of one namespace whose DNS queries a node keeps, for five minutes. Older ones
/// remain only in the metrics.
#[doc(alias = "limit")]
const DELETED_PODS_MAX: usize = 16;
const DELETED_AGE_MAX: Duration = Duration::from_secs(300);
/// The part of an answer that is kept. It has room for the longest question.
const ANSWER_LEN_MAX: usize = 320;
/// The addresses that are shown for an answer.
const ADDRESSES_MAX: usize = 8;
const HEADER_LEN: usize = 12;
/// Offsets in the header (RFC 1035, 4.1.1).
const FLAGS_AT: usize = 2;
const QUESTION_COUNT_AT: usize = 4;
const ANSWER_COUNT_AT: usize = 6;
/// The record types that metrics distinguish: A, AAAA, SRV, PTR, TXT, CNAME, MX, NS, SOA, HTTPS.
pub(crate) const TYPES: [u16; 10] = [1, 28, 33, 12, 16, 5, 15, 2, 6, 65];

/// The logs of all pods.
pub(crate) struct QueryLogs {
    started: Instant,
    /// The origin of cursors, which therefore keep rising when a new server takes over.
    started_unix_us: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By `namespace/name`.
    pods: BTreeMap<String, Pod>,
    /// The sums of the removed logs.
    removed: Sums,
}

struct Pod {
    log: Arc<PodLog>,
    /// Since when the pod has no interface.
    deleted_at: Option<Instant>,
}

/// The counters behind the metrics.
#[derive(Clone, Default)]
pub(crate) struct Sums {
    /// For UDP and TCP, by the position in [`TYPES`]. The last counts all other types.
    pub(crate) requests: [[u64; TYPES.len() + 1]; 2],
    pub(crate) responses: Tally,
}

/// The log of one pod, or of the node's own processes.
#[derive(Default)]
pub(crate) struct PodLog {
    namespace: String,
    pod: String,
    tables: Mutex<Tables>,
}

#[derive(Default)]
struct Tables {
    /// All requests, and the responses that are not in `names`.
    rest: Sums,
    /// By the name in wire format and lower case. The table is too small for collisions to matter.
    names: HashMap<Box<[u8]>, Tally, foldhash::fast::RandomState>,
    recent: VecDeque<Entry>,
    recorded: u64,
}

/// How a query was answered.
#[derive(Clone, Copy)]
pub(crate) struct Exchange {
    pub(crate) transport: Transport,
    pub(crate) forwarded: bool,
    pub(crate) began: Instant,
    pub(crate) took: Duration,
}

#[derive(Clone)]
struct Entry {
    number: u64,
    exchange: Exchange,
    answer: Vec<u8>,
}

impl QueryLogs {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            started_unix_us: unix_time_us(),
            state: Mutex::default(),
        }
    }

    /// The log of a pod. The pod counts as deleted when the result is dropped.
    pub(crate) fn open(&self, namespace: &str, name: &str) -> Arc<PodLog> {
        let pod = if name.is_empty() {
            String::new()
        } else {
            format!("{namespace}/{name}")
        };
        let new = PodLog {
            namespace: namespace.to_owned(),
            pod: pod.clone(),
            tables: Mutex::default(),
        };

        let mut state = self.state.lock();
        let pod = state.pods.entry(pod).or_insert(Pod {
            log: Arc::new(new),
            deleted_at: None,
        });
        // A pod that returns under its name, as in a StatefulSet, continues its log.
        pod.deleted_at = None;
        Arc::clone(&pod.log)
    }

    /// Removes the logs of pods that were deleted long ago, or before too many others.
    pub(crate) fn sweep(&self, now: Instant) {
        let State { pods, removed } = &mut *self.state.lock();
        // The tasks of an interface hold the other references.
        let unused = pods
            .values_mut()
            .filter(|pod| Arc::strong_count(&pod.log) == 1);
        let mut deleted: Vec<_> = unused
            .map(|pod| (*pod.deleted_at.get_or_insert(now), Arc::clone(&pod.log)))
            .collect();
        deleted.sort_by_key(|(since, _)| Reverse(*since));

        let mut counts = HashMap::<&str, usize>::new();
        for (since, log) in &deleted {
            let count = counts.entry(&log.namespace).or_default();
            *count += 1;
            if *count > DELETED_PODS_MAX || now - *since >= DELETED_AGE_MAX {
                // Prometheus' counters must not decrease.
                log.add_to(removed);
                pods.remove(&log.pod);
            }
        }
    }

    /// The sums of all queries since the server started.
    pub(crate) fn sums(&self) -> Sums {
        let state = self.state.lock();
        let mut sums = state.removed.clone();
        for pod in state.pods.values() {
            pod.log.add_to(&mut sums);
        }
        sums
    }

    /// The logs of one namespace, or all.
    pub(crate) fn of(&self, namespace: Option<&str>) -> Vec<Arc<PodLog>> {
        let is_wanted =
            |log: &&Arc<PodLog>| namespace.is_none_or(|namespace| log.namespace == namespace);
        let state = self.state.lock();
        let logs = state.pods.values().map(|pod| &pod.log);
        logs.filter(is_wanted).cloned().collect()
    }

    /// The recent queries after a cursor, oldest first.
    pub(crate) fn queries(&self, namespace: Option<&str>, after: u64) -> Vec<report::Query> {
        let started = self.started;
        let origin = self.started_unix_us;
        let now_us = unix_time_us();
        let cursor = |entry: &Entry| {
            origin + micros((entry.exchange.began - started).saturating_add(entry.exchange.took))
        };
        // A later query of a pod that is read last would move the cursor past those of other pods.
        let until = origin + micros(started.elapsed());
        // The clock was set back between two servers.
        let after = if after > until { 0 } else { after };

        let mut rows = Vec::new();
        for log in self.of(namespace) {
            let is_new = |entry: &&Entry| (after + 1..=until).contains(&cursor(entry));
            // Copied, so that the pod's queries do not wait while the answers are decoded.
            let tables = log.tables.lock();
            let entries: Vec<Entry> = tables.recent.iter().filter(is_new).cloned().collect();
            drop(tables);

            rows.extend(entries.iter().map(|entry| report::Query {
                time_us: now_us.saturating_sub(until - cursor(entry)),
                cursor: cursor(entry),
                number: entry.number,
                namespace: log.namespace.clone(),
                pod: log.pod.clone(),
                protocol: match entry.exchange.transport {
                    Transport::Udp => "UDP".to_owned(),
                    Transport::Tcp => "TCP".to_owned(),
                },
                forwarded: entry.exchange.forwarded,
                latency_us: micros(entry.exchange.took),
                answer: decode(&entry.answer),
            }));
        }

        rows.sort_by_key(|row| row.cursor);
        rows
    }
}

impl PodLog {
    /// Records an encoded answer of this server.
    pub(crate) fn record(&self, answer: &[u8], exchange: Exchange) {
        let tables = &mut *self.tables.lock();
        // Reusing the oldest entry's buffer saves an allocation.
        let oldest = if tables.recent.len() == POD_QUERIES_MAX {
            tables.recent.pop_front()
        } else {
            None
        };
        let mut kept = oldest.map(|entry| entry.answer).unwrap_or_default();
        kept.clear();
        kept.extend_from_slice(answer.get(..ANSWER_LEN_MAX).unwrap_or(answer));

        // A rejection has no question.
        let (end, kind) = question(answer).unwrap_or((HEADER_LEN, 0));
        let [udp, tcp] = &mut tables.rest.requests;
        let requests = match exchange.transport {
            Transport::Udp => udp,
            Transport::Tcp => tcp,
        };
        let position = TYPES.iter().position(|known| *known == kind);
        increment(requests, position.unwrap_or(TYPES.len()));

        // The lengths of labels are below 64, so they are not letters.
        let name = kept.get_mut(HEADER_LEN..end).unwrap_or_default();
        name.make_ascii_lowercase();
        let count = |tally: &mut Tally| {
            tally.count(code(answer), micros(exchange.took), exchange.forwarded);
        };
        match tables.names.get_mut(&*name) {
            Some(tally) => count(tally),
            None => count(tables.insert(name)),
        }

        tables.recorded += 1;
        tables.recent.push_back(Entry {
            number: tables.recorded,
            exchange,
            answer: kept,
        });
    }

    /// The pod's total, if it has sent a query.
    pub(crate) fn total(&self) -> Option<report::Total> {
        let mut sums = Sums::default();
        self.add_to(&mut sums);
        self.row(&[], &sums.responses)
    }

    /// The pod's totals by name.
    pub(crate) fn names(&self) -> Vec<report::Total> {
        let tables = self.tables.lock();
        let names = tables.names.clone();
        let rest = tables.rest.responses.clone();
        drop(tables);
        names
            .iter()
            .filter_map(|(name, tally)| self.row(name, tally))
            .chain(self.row(&[], &rest))
            .collect()
    }

    fn row(&self, name: &[u8], tally: &Tally) -> Option<report::Total> {
        (tally.queries() > 0).then(|| report::Total {
            namespace: self.namespace.clone(),
            pod: self.pod.clone(),
            domain: Name::from_bytes(name)
                .map(|name| name.to_ascii())
                .unwrap_or_default(),
            counts: tally.report(),
        })
    }

    fn add_to(&self, sums: &mut Sums) {
        let tables = self.tables.lock();
        add_each(
            sums.requests.as_flattened_mut(),
            tables.rest.requests.as_flattened(),
        );
        for tally in tables.names.values().chain([&tables.rest.responses]) {
            sums.responses.add(tally);
        }
    }
}

impl Tables {
    fn insert(&mut self, name: &[u8]) -> &mut Tally {
        if name.is_empty() {
            return &mut self.rest.responses;
        }

        // Evicting half at once spreads the cost of the scan over many queries.
        if self.names.len() == POD_NAMES_MAX {
            let mut counts: Vec<u64> = self.names.values().map(Tally::queries).collect();
            let median = *counts.select_nth_unstable(POD_NAMES_MAX / 2).1;
            for (_, tally) in self.names.extract_if(|_, tally| tally.queries() <= median) {
                self.rest.responses.add(&tally);
            }
        }
        self.names.entry(name.into()).or_default()
    }
}

pub(crate) fn describe(
    name: &Name,
    kind: RecordType,
    code: u16,
    records: &[Record],
) -> report::Answer {
    report::Answer {
        domain: name.to_lowercase().to_ascii(),
        kind: if let RecordType::Unknown(number) = kind {
            format!("TYPE{number}")
        } else {
            kind.to_string()
        },
        code: code_name(code),
        addresses: records
            .iter()
            .filter_map(|record| record.data.ip_addr())
            .take(ADDRESSES_MAX)
            .collect(),
    }
}

/// Decodes an answer as far as it was kept.
fn decode(answer: &[u8]) -> report::Answer {
    let mut decoder = BinDecoder::new(answer);
    let query = question(answer).and_then(|_| {
        decoder.read_slice(HEADER_LEN).ok()?;
        Query::read(&mut decoder).ok()
    });
    let Some(query) = query else {
        return report::Answer {
            code: code_name(code(answer)),
            ..Default::default()
        };
    };

    // The kept part may end in the middle of a record.
    let records: Vec<Record> = (0..word(answer, ANSWER_COUNT_AT).unwrap_or(0))
        .map_while(|_| Record::read(&mut decoder).ok())
        .collect();
    describe(query.name(), query.query_type(), code(answer), &records)
}

/// The end of the question's name, which is never compressed, and its type.
fn question(answer: &[u8]) -> Option<(usize, u16)> {
    word(answer, QUESTION_COUNT_AT).filter(|questions| *questions > 0)?;
    let mut at = HEADER_LEN;
    loop {
        let len = usize::from(*answer.get(at)?);
        at += len + 1;
        if len == 0 {
            return Some((at, word(answer, at)?));
        }
    }
}

fn code(answer: &[u8]) -> u16 {
    const BADVERS: u16 = 16;
    match word(answer, FLAGS_AT).unwrap_or(0) & 0xf {
        // The only rejection whose code does not fit into the header.
        0 if word(answer, QUESTION_COUNT_AT) == Some(0) => BADVERS,
        code => code,
    }
}

fn code_name(code: u16) -> String {
    CODES
        .get(usize::from(code))
        .or(CODES.last())
        .copied()
        .unwrap_or_default()
        .to_owned()
}

fn word(message: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*message.get(at..)?.first_chunk()?))
}

fn unix_time_us() -> u64 {
    micros(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Message;
    use hickory_proto::rr::RData;
    use hickory_proto::rr::rdata::A;

    use super::*;

    fn ask(log: &PodLog, label: &str) {
        let mut message = Message::query();
        let name = Name::from_labels([label.as_bytes()]).unwrap();
        message.add_answers(
            (0..40)
                .map(|last| Record::from_rdata(name.clone(), 5, RData::A(A::new(10, 0, 0, last)))),
        );
        let answer = message
            .add_query(Query::query(name, RecordType::A))
            .to_vec()
            .unwrap();
        let began = Instant::now();
        let took = Duration::ZERO;
        log.record(
            &answer,
            Exchange {
                transport: Transport::Udp,
                forwarded: false,
                began,
                took,
            },
        );
    }

    #[test]
    fn a_flood_of_names_displaces_neither_frequent_ones_nor_another_pod() {
        let logs = QueryLogs::new();
        let noisy = logs.open("a", "noisy");
        let quiet = logs.open("b", "quiet");
        ask(&quiet, "x\x1b");
        ["web", "WEB"]
            .into_iter()
            .for_each(|name| ask(&noisy, name));
        (0..1_000).for_each(|number| ask(&noisy, &format!("n{number}")));
        let names = noisy.names();
        assert!(names.len() <= POD_NAMES_MAX + 1);
        assert_eq!(
            names.iter().map(|row| row.counts.queries).sum::<u64>(),
            1_002
        );
        assert_eq!(
            names
                .iter()
                .find(|row| row.domain == "web.")
                .unwrap()
                .counts
                .queries,
            2
        );
        assert_eq!(quiet.names()[0].domain, "x\\033.");

        let all = logs.queries(None, 0);
        assert_eq!(
            (all.len(), &*all[0].pod, all[0].answer.addresses.len()),
            (POD_QUERIES_MAX + 1, "b/quiet", 8)
        );
        assert_eq!(logs.queries(Some("b"), 0).len(), 1);
        assert!(logs.queries(None, all.last().unwrap().cursor).is_empty());
    }

    #[test]
    fn deleted_pods_are_removed_by_namespace_and_stay_in_the_sums() {
        let logs = QueryLogs::new();
        let now = Instant::now();
        let _running = logs.open("a", "running");
        ask(&logs.open("b", "job"), "web");
        (0..50).for_each(|number| ask(&logs.open("a", &format!("job-{number}")), "web"));
        logs.sweep(now);
        assert_eq!(
            ["a", "b"].map(|namespace| logs.of(Some(namespace)).len()),
            [DELETED_PODS_MAX + 1, 1]
        );
        logs.sweep(now.checked_add(DELETED_AGE_MAX).unwrap());
        assert_eq!(
            (
                logs.of(None).len(),
                logs.sums().responses.queries(),
                logs.sums().requests[0][0]
            ),
            (1, 51, 51)
        );
    }
}
