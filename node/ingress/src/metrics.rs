//! Exports the counters of the proxy's process with the node's metrics.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Once;

use parking_lot::{Mutex, MutexGuard};
use skep_proxy::{DURATION_BOUNDS_MS, REFUSALS, RouteStats, Stats};
use skep_telemetry::{Component, Sample, labels, write_metric};

const DURATION: &str = "skep_ingress_request_duration_seconds";

/// `None` while the node runs no proxy.
static EXPORTED: Mutex<Option<Exported>> = Mutex::new(None);

#[derive(Default)]
struct Exported {
    /// By Secret name, each with its labels.
    routes: BTreeMap<String, (String, RouteStats)>,
    /// Without routes.
    totals: Stats,
}

/// The metrics are exported until it is dropped.
pub(crate) struct Metrics(());

fn exported() -> MutexGuard<'static, Option<Exported>> {
    EXPORTED.lock()
}

impl Metrics {
    pub(crate) fn new() -> Self {
        static REGISTER: Once = Once::new();
        REGISTER.call_once(|| Component::Node.registry().add_source(write));
        Self(())
    }

    /// `object` gives the kind, the namespace and the name for a Secret, or `None` if it is
    /// unknown.
    pub(crate) fn update<'a>(
        &self,
        mut stats: Stats,
        object: impl Fn(&str) -> Option<[&'a str; 3]>,
    ) {
        let mut exported = exported();
        let exported = exported.get_or_insert_default();
        for (name, counters) in stats.routes.drain(..) {
            // Requests that match no route are counted under the empty name.
            let values = if name.is_empty() {
                Some([""; 3])
            } else {
                object(&name)
            };
            // The part was removed, and its series must not return.
            let Some(values) = values else {
                continue;
            };
            let labels = labels(["kind", "namespace", "name"].into_iter().zip(values));
            exported.routes.insert(name, (labels, counters));
        }
        exported.totals = stats;
    }

    pub(crate) fn remove(&self, secret: &str) {
        if let Some(exported) = &mut *exported() {
            exported.routes.remove(secret);
        }
    }
}

impl Drop for Metrics {
    fn drop(&mut self) {
        *exported() = None;
    }
}

fn write(text: &mut String) {
    let Some(Exported { routes, totals }) = &*exported() else {
        return;
    };

    let help = "Open client connections of the ingress proxy";
    write_metric(
        text,
        "skep_ingress_connections",
        "gauge",
        help,
        [Sample::new("", totals.connections as f64)],
    );

    let refusals = REFUSALS
        .iter()
        .zip(totals.refusals)
        .map(|((limit, reason), count)| {
            Sample::new(
                labels([
                    ("limit", limit.trim_start_matches("ingress_")),
                    ("reason", reason),
                ]),
                count as f64,
            )
        });
    write_metric(
        text,
        "skep_ingress_refusals_total",
        "counter",
        "What the ingress proxy refused at a limit",
        refusals,
    );

    let requests = routes.values().flat_map(|(labels, stats)| {
        let used = (1..).zip(stats.statuses).filter(|(_, count)| *count > 0);
        used.map(move |(class, count)| {
            Sample::new(format!("{labels},code=\"{class}xx\""), count as f64)
        })
    });
    write_metric(
        text,
        "skep_ingress_requests_total",
        "counter",
        "Finished requests of each route",
        requests,
    );

    write_durations(text, routes);
}

fn write_durations(text: &mut String, routes: &BTreeMap<String, (String, RouteStats)>) {
    if !routes.is_empty() {
        let _ = writeln!(
            text,
            "# HELP {DURATION} Duration of each route's requests.\n# TYPE {DURATION} histogram"
        );
    }

    for (labels, stats) in routes.values() {
        let mut passed = 0_u64;
        for (bound_ms, count) in DURATION_BOUNDS_MS.into_iter().zip(stats.durations) {
            passed = passed.saturating_add(count);
            let _ = writeln!(
                text,
                "{DURATION}_bucket{{{labels},le=\"{}\"}} {passed}",
                bound_ms as f64 / 1e3
            );
        }

        // The last bucket of a histogram must be at least as large as all others.
        let total = stats
            .statuses
            .into_iter()
            .fold(0, u64::saturating_add)
            .max(passed);
        let _ = writeln!(text, "{DURATION}_bucket{{{labels},le=\"+Inf\"}} {total}");
        let _ = writeln!(
            text,
            "{DURATION}_sum{{{labels}}} {}",
            stats.duration_us as f64 / 1e6
        );
        let _ = writeln!(text, "{DURATION}_count{{{labels}}} {total}");
    }
}
