//! Request metrics with upstream's names.

use std::sync::LazyLock;
use std::time::Duration;

use http::StatusCode;
use skep_fairness::Flow;
use skep_registry::Resource;
use skep_telemetry::{Counter, Family, Gauge, Histogram, Labels, Registry};

use crate::request::info::{RequestInfo, Verb};

static REQUESTS: LazyLock<Family<Labels, Counter>> =
    LazyLock::new(|| Registry::global().counters("apiserver_request", "Requests by verb, resource and response code"));
static DURATION: LazyLock<Family<Labels, Histogram>> =
    LazyLock::new(|| Registry::global().durations("apiserver_request_duration", "Request latency, excluding streams"));
static OPEN: LazyLock<Family<Labels, Gauge>> =
    LazyLock::new(|| Registry::global().gauges("apiserver_longrunning_requests", "Open watches"));
static INFLIGHT: LazyLock<Family<Labels, Gauge>> =
    LazyLock::new(|| Registry::global().gauges("apiserver_current_inflight_requests", "Requests in flight"));
static SEATS: LazyLock<Family<Labels, Gauge>> = LazyLock::new(|| {
    Registry::global().gauges("apiserver_flowcontrol_nominal_limit_seats", "Nominal seats of each priority level")
});
static WAITED: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    Registry::global().durations("apiserver_flowcontrol_request_wait_duration", "Time that requests spent queued")
});
static REFUSED: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Registry::global().counters("apiserver_flowcontrol_rejected_requests", "Requests rejected by priority and fairness")
});
static EVENTS: LazyLock<Family<Labels, Counter>> =
    LazyLock::new(|| Registry::global().counters("apiserver_watch_events", "Events sent to watches"));
static STORED: LazyLock<Family<Labels, Histogram>> =
    LazyLock::new(|| Registry::global().durations("etcd_request_duration", "Store write latency"));
static WEBHOOKS: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    Registry::global().durations("apiserver_admission_webhook_admission_duration", "Admission webhook latency")
});

/// Metrics of a request to a served resource.
pub(crate) struct RequestMetrics {
    labels: Labels,
}

impl RequestMetrics {
    pub(crate) fn new(path: &RequestInfo, apply: bool, dry_run: bool) -> Self {
        let method = match path.verb {
            Verb::Create => "POST",
            Verb::Update => "PUT",
            Verb::Patch if apply => "APPLY",
            Verb::Patch => "PATCH",
            Verb::Get => "GET",
            Verb::List => "LIST",
            Verb::Watch => "WATCH",
            Verb::Delete => "DELETE",
            Verb::DeleteCollection => "DELETECOLLECTION",
            Verb::Other => "OTHER",
        };
        let scope = match (&path.name, &path.namespace) {
            (Some(_), _) => "resource",
            (None, _) if path.verb == Verb::Create => "resource",
            (None, Some(_)) => "namespace",
            (None, None) => "cluster",
        };
        let labels = vec![
            ("verb", method.to_owned()),
            ("dry_run", if dry_run { "All" } else { "" }.to_owned()),
            ("group", path.group.clone()),
            ("version", path.version.clone()),
            ("resource", path.resource.clone()),
            ("subresource", path.subresource.clone().unwrap_or_default()),
            ("scope", scope.to_owned()),
            ("component", "apiserver".to_owned()),
        ];
        Self { labels }
    }

    /// Records the response. Streams have no duration.
    pub(crate) fn observe(mut self, code: StatusCode, took: Option<Duration>) {
        if let Some(took) = took {
            DURATION.get_or_create(&self.labels).observe(took.as_secs_f64());
        }
        self.labels.push(("code", code.as_u16().to_string()));
        REQUESTS.get_or_create(&self.labels).inc();
    }
}

/// Increments a gauge until it is dropped.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Counts a request in flight.
    pub(crate) fn inflight(verb: Verb) -> Self {
        let kind = if verb.is_read() { "readOnly" } else { "mutating" };
        Self::one(&INFLIGHT, &vec![("request_kind", kind.to_owned())])
    }

    fn one(of: &Family<Labels, Gauge>, labels: &Labels) -> Self {
        let gauge = of.get_or_create(labels).clone();
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

fn flow_labels(flow: &Flow) -> Labels {
    vec![("priority_level", flow.level.to_string()), ("flow_schema", flow.schema.to_string())]
}

/// Records how long a request was queued.
pub(crate) fn observe_wait(flow: &Flow, waited: Duration) {
    let labels = [flow_labels(flow), vec![("execute", "true".to_owned())]].concat();
    WAITED.get_or_create(&labels).observe(waited.as_secs_f64());
}

/// Records a rejected request, with upstream's reason label.
pub(crate) fn observe_refusal(flow: &Flow, why: &str) {
    let labels = [flow_labels(flow), vec![("reason", why.to_owned())]].concat();
    REFUSED.get_or_create(&labels).inc();
}

/// Sets the seats of all priority levels.
pub(crate) fn set_nominal_seats<'a>(levels: impl Iterator<Item = (&'a str, u32)>) {
    SEATS.clear();
    for (level, seats) in levels {
        SEATS.get_or_create(&vec![("priority_level", level.to_owned())]).set(seats.into());
    }
}

/// Metrics of a watch and its events.
pub(crate) struct WatchMetrics {
    events: Counter,
    _open: GaugeGuard,
}

impl WatchMetrics {
    pub(crate) fn new(resource: &Resource) -> Self {
        let named = |name: &'static str, value: &str| (name, value.to_owned());
        let what = vec![
            named("group", &resource.group),
            named("version", &resource.version),
            named("resource", &resource.plural),
        ];
        let events = EVENTS.get_or_create(&what).clone();
        let labels = [vec![named("verb", "WATCH")], what, vec![named("component", "apiserver")]].concat();
        Self { events, _open: GaugeGuard::one(&OPEN, &labels) }
    }

    pub(crate) fn sent(&self) {
        self.events.inc();
    }
}

/// Records how long the store took for a write.
pub(crate) fn observe_store_write(operation: &str, resource: &Resource, took: Duration) {
    let labels = vec![
        ("operation", operation.to_owned()),
        ("group", resource.group.to_string()),
        ("resource", resource.plural.to_string()),
    ];
    STORED.get_or_create(&labels).observe(took.as_secs_f64());
}

/// Records how long an admission webhook took, and whether the request was refused.
pub(crate) fn observe_webhook(name: &str, phase: &str, operation: &str, rejected: bool, took: Duration) {
    let labels = vec![
        ("name", name.to_owned()),
        ("type", phase.to_owned()),
        ("operation", operation.to_owned()),
        ("rejected", rejected.to_string()),
    ];
    WEBHOOKS.get_or_create(&labels).observe(took.as_secs_f64());
}
