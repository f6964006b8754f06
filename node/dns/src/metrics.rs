//! The server's metrics, named after those of CoreDNS. No label has a value that a pod chooses.

use std::sync::atomic::{AtomicU64, Ordering};

use hickory_proto::rr::RecordType;
use skep_netreport::dns::bound_us;
use skep_telemetry::{Sample, labels, write_histograms, write_metric};

use crate::health::{self, Health};
use crate::query_log::{Sums, TYPES};
use crate::tally::{CODES, Tally};

pub(crate) static CACHE_HITS: AtomicU64 = AtomicU64::new(0);
pub(crate) static CACHE_MISSES: AtomicU64 = AtomicU64::new(0);
pub(crate) static REJECTS: AtomicU64 = AtomicU64::new(0);
pub(crate) static IGNORED: AtomicU64 = AtomicU64::new(0);

pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn encode(sums: &Sums, cache_entries: usize) -> String {
    let mut text = String::new();
    write_queries(&mut text, sums);
    write_counters(&mut text);

    let entries = [Sample::new("", cache_entries as f64)];
    write_metric(
        &mut text,
        "skep_dns_cache_entries",
        "gauge",
        "Cached answers of upstream servers",
        entries,
    );

    write_upstreams(&mut text);
    text
}

fn write_queries(text: &mut String, sums: &Sums) {
    let requests = ["udp", "tcp"]
        .into_iter()
        .zip(sums.requests)
        .flat_map(|(proto, counts)| {
            let kinds = TYPES
                .into_iter()
                .map(|kind| <&str>::from(RecordType::from(kind)))
                .chain(["other"]);
            kinds.zip(counts).map(move |(kind, count)| {
                Sample::new(labels([("proto", proto), ("type", kind)]), count as f64)
            })
        });
    write_metric(
        text,
        "skep_dns_requests_total",
        "counter",
        "Answered DNS queries",
        requests,
    );

    write_metric(
        text,
        "skep_dns_responses_total",
        "counter",
        "DNS responses",
        by_code(None, &sums.responses),
    );

    let help = "Time from reading a DNS query until its answer is ready";
    write_durations(
        text,
        "skep_dns_request_duration_seconds",
        help,
        &[(String::new(), &sums.responses)],
    );
}

fn write_counters(text: &mut String) {
    for (name, help, counter) in [
        (
            "skep_dns_cache_hits_total",
            "Lookups of external names that a cache answered",
            &CACHE_HITS,
        ),
        (
            "skep_dns_cache_misses_total",
            "Lookups of external names that no cache answered",
            &CACHE_MISSES,
        ),
        (
            "skep_dns_forward_rejects_total",
            "Queries not forwarded because too many were waiting",
            &REJECTS,
        ),
        (
            "skep_dns_ignored_messages_total",
            "Messages that were not queries, and got no response",
            &IGNORED,
        ),
    ] {
        let value = Sample::new("", counter.load(Ordering::Relaxed) as f64);
        write_metric(text, name, "counter", help, [value]);
    }
}

fn write_upstreams(text: &mut String) {
    let servers: Vec<_> = health::servers()
        .into_iter()
        .map(|(to, health)| (to.to_string(), health))
        .collect();
    let each = |of: fn(&Health) -> Option<u64>| {
        servers.iter().filter_map(move |(to, health)| {
            Some(Sample::new(
                labels([("to", to.as_str())]),
                of(health)? as f64,
            ))
        })
    };

    let help = "Queries sent to an upstream server";
    write_metric(
        text,
        "skep_dns_forward_requests_total",
        "counter",
        help,
        each(|it| Some(it.requests)),
    );

    let help = "Health checks that an upstream server did not answer";
    write_metric(
        text,
        "skep_dns_forward_healthcheck_failures_total",
        "counter",
        help,
        each(|it| Some(it.failed_checks)),
    );

    let help = "Whether an upstream server responds";
    write_metric(
        text,
        "skep_dns_forward_healthy",
        "gauge",
        help,
        each(|it| it.is_up.map(u64::from)),
    );

    let responses = servers
        .iter()
        .flat_map(|(to, health)| by_code(Some(to), &health.responses));
    write_metric(
        text,
        "skep_dns_forward_responses_total",
        "counter",
        "Responses of an upstream server",
        responses,
    );

    let all: Vec<_> = servers
        .iter()
        .map(|(to, health)| (labels([("to", to.as_str())]), &health.responses))
        .collect();
    write_durations(
        text,
        "skep_dns_forward_request_duration_seconds",
        "Response time of an upstream server",
        &all,
    );
}

fn by_code(to: Option<&str>, tally: &Tally) -> Vec<Sample> {
    let names = |code| labels(to.map(|to| ("to", to)).into_iter().chain([("rcode", code)]));
    CODES
        .into_iter()
        .zip(tally.codes)
        .map(|(code, count)| Sample::new(names(code), count as f64))
        .collect()
}

fn write_durations(text: &mut String, name: &str, help: &str, all: &[(String, &Tally)]) {
    let buckets = |tally: &Tally| -> Vec<(f64, u64)> {
        let bound = |at| bound_us(at).map_or(f64::INFINITY, |bound| bound as f64 / 1e6);
        // Prometheus' buckets are cumulative.
        (0..tally.latency.len())
            .map(|at| (bound(at), tally.latency.iter().take(at + 1).sum()))
            .collect()
    };
    let histograms: Vec<_> = all
        .iter()
        .map(|(labels, tally)| (labels.clone(), buckets(tally)))
        .collect();
    write_histograms(text, name, help, &histograms);

    for (labels, tally) in all {
        text.push_str(&format!(
            "{name}_sum{{{labels}}} {}\n",
            tally.latency_sum_us as f64 / 1e6
        ));
    }
}
