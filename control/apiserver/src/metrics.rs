//! Request metrics with upstream's names.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use http::StatusCode;
use skep_fairness::Flow;
use skep_registry::Resource;
use skep_telemetry::{
    Buckets, Component, Counter, Family, Gauge, Histogram, Histograms, Labels, SeriesCache,
};

use crate::request::info::{RequestInfo, Verb};

/// Upstream's buckets for latencies, in seconds.
const LATENCY_BOUNDS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0,
    10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];

static REQUESTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    let requests = Component::ApiServer.registry().counters(
        "apiserver_request",
        "Requests by verb, resource and response code",
    );
    // The burn rates of kube-prometheus add errors to slow requests, and are empty without a series
    // of errors.
    for verb in [Verb::Get, Verb::Create] {
        let mut labels = RequestMetrics::new(
            &RequestInfo {
                verb,
                ..RequestInfo::default()
            },
            false,
            false,
        )
        .labels();
        labels.push(("code", "500".to_owned()));
        requests.get_or_create(&labels).inc_by(0);
    }
    requests
});
static DURATION: LazyLock<Histograms> = LazyLock::new(|| {
    histograms(
        "apiserver_request_duration_seconds",
        "Request latency, excluding streams",
        &LATENCY_BOUNDS,
    )
});
static SLI_DURATION: LazyLock<Histograms> = LazyLock::new(|| {
    let help = "Request latency, excluding the time in queues and webhooks";
    histograms(
        "apiserver_request_sli_duration_seconds",
        help,
        &LATENCY_BOUNDS[2..],
    )
});
static TERMINATIONS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    let help = "Requests that timed out, or that priority and fairness rejected";
    Component::ApiServer
        .registry()
        .counters("apiserver_request_terminations", help)
});
static CERTIFICATES: LazyLock<Histogram> = LazyLock::new(|| {
    let half_hours = [
        0_u32, 1, 2, 4, 12, 24, 48, 96, 192, 336, 1440, 4320, 8640, 17280,
    ];
    let buckets = Buckets::of(half_hours.map(|count| f64::from(count * 1800)));
    let help = "Remaining lifetime of the client certificates of requests";
    Component::ApiServer.registry().histogram(
        "apiserver_client_certificate_expiration_seconds",
        help,
        &buckets,
    )
});
static UNAVAILABLE: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    let help = "How often an APIService became unavailable";
    Component::ApiServer
        .registry()
        .counters("aggregator_unavailable_apiservice", help)
});
static OPEN: LazyLock<Family<Labels, Gauge>> = LazyLock::new(|| {
    Component::ApiServer
        .registry()
        .gauges("apiserver_longrunning_requests", "Open watches")
});
static INFLIGHT: LazyLock<Family<Labels, Gauge>> = LazyLock::new(|| {
    Component::ApiServer
        .registry()
        .gauges("apiserver_current_inflight_requests", "Requests in flight")
});
static SEATS: LazyLock<Family<Labels, Gauge>> = LazyLock::new(|| {
    Component::ApiServer.registry().gauges(
        "apiserver_flowcontrol_nominal_limit_seats",
        "Nominal seats of each priority level",
    )
});
static WAITED: LazyLock<Histograms> = LazyLock::new(|| {
    let bounds = [
        0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0,
    ];
    histograms(
        "apiserver_flowcontrol_request_wait_duration_seconds",
        "Time that requests spent queued",
        &bounds,
    )
});
static REFUSED: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::ApiServer.registry().counters(
        "apiserver_flowcontrol_rejected_requests",
        "Requests rejected by priority and fairness",
    )
});
static EVENTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::ApiServer
        .registry()
        .counters("apiserver_watch_events", "Events sent to watches")
});
static STORED: LazyLock<Histograms> = LazyLock::new(|| {
    histograms(
        "etcd_request_duration_seconds",
        "Store write latency",
        &LATENCY_BOUNDS,
    )
});
static WEBHOOKS: LazyLock<Histograms> = LazyLock::new(|| {
    let bounds = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];
    histograms(
        "apiserver_admission_webhook_admission_duration_seconds",
        "Admission webhook latency",
        &bounds,
    )
});

tokio::task_local! {
    /// How long the current request has waited for admission webhooks.
    static WEBHOOK_WAIT: Cell<Duration>;
}

fn histograms(name: &str, help: &str, bounds: &[f64]) -> Histograms {
    Component::ApiServer
        .registry()
        .histograms(name, help, Buckets::of(bounds.iter().copied()))
}

/// Handles a request, and returns how long it has waited for admission webhooks.
pub(crate) async fn with_webhook_wait<T>(handle: impl Future<Output = T>) -> (T, Duration) {
    WEBHOOK_WAIT
        .scope(Cell::default(), async {
            (handle.await, WEBHOOK_WAIT.with(Cell::get))
        })
        .await
}

/// Adds to the current request's wait for webhooks.
pub(crate) fn add_webhook_wait(waited: Duration) {
    // The server's own writes belong to no request.
    let _ = WEBHOOK_WAIT.try_with(|sum| sum.set(sum.get().saturating_add(waited)));
}

/// Records the expiry of a request's client certificate, in seconds since the Unix epoch.
pub(crate) fn observe_certificate(not_after_s: i64) {
    CERTIFICATES.observe(not_after_s.saturating_sub(jiff::Timestamp::now().as_second()) as f64);
}

/// Counts an APIService that was available until now.
pub(crate) fn count_unavailable(name: &str, reason: &str) {
    UNAVAILABLE
        .get_or_create(&vec![
            ("name", name.to_owned()),
            ("reason", reason.to_owned()),
        ])
        .inc();
}

/// Metrics of a request to a served resource.
pub(crate) struct RequestMetrics<'a> {
    /// The values of the labels that all metrics of a request have.
    values: [&'a str; 6],
    dry_run: bool,
}

impl<'a> RequestMetrics<'a> {
    pub(crate) fn new(path: &'a RequestInfo, apply: bool, dry_run: bool) -> Self {
        let method = match path.verb {
            Verb::Watch => "WATCH",
            _ if path.is_long_running() => "CONNECT",
            Verb::Create => "POST",
            Verb::Update => "PUT",
            Verb::Patch if apply => "APPLY",
            Verb::Patch => "PATCH",
            Verb::Get => "GET",
            Verb::List => "LIST",
            Verb::Delete | Verb::DeleteCollection => "DELETE",
            Verb::Other => "OTHER",
        };
        let scope = match (&path.name, &path.namespace) {
            (Some(_), _) => "resource",
            (None, _) if path.verb == Verb::Create => "resource",
            (None, Some(_)) => "namespace",
            (None, None) => "cluster",
        };
        let subresource = path.subresource.as_deref().unwrap_or_default();
        Self {
            values: [
                method,
                &path.group,
                &path.version,
                &path.resource,
                subresource,
                scope,
            ],
            dry_run,
        }
    }

    fn labels(&self) -> Labels {
        let names = [
            "verb",
            "group",
            "version",
            "resource",
            "subresource",
            "scope",
            "component",
        ];
        names
            .into_iter()
            .zip(
                self.values
                    .into_iter()
                    .chain(["apiserver"])
                    .map(str::to_owned),
            )
            .collect()
    }

    /// Counts a request that the server ended to protect itself.
    pub(crate) fn terminate(&self, code: StatusCode) {
        let labels = [self.labels(), vec![("code", code.as_u16().to_string())]].concat();
        TERMINATIONS.get_or_create(&labels).inc();
    }

    /// Records the response. Streams have no duration. `waited` is the part of the duration that
    /// the request spent in queues and webhooks.
    pub(crate) fn observe(self, code: StatusCode, took: Option<Duration>, waited: Duration) {
        static SERIES: SeriesCache<(Counter, Option<Histogram>, Option<Histogram>)> =
            SeriesCache::new();
        let dry_run = if self.dry_run { "All" } else { "" };
        let find = || {
            let mut labels = self.labels();
            let sli = took
                .filter(|_| !self.dry_run)
                .map(|_| SLI_DURATION.get_or_create(&labels).clone());
            labels.insert(1, ("dry_run", dry_run.to_owned()));
            let duration = took.map(|_| DURATION.get_or_create(&labels).clone());
            labels.push(("code", code.as_str().to_owned()));
            (REQUESTS.get_or_create(&labels).clone(), duration, sli)
        };
        let [verb, group, version, resource, subresource, scope] = self.values;
        let values = [
            resource,
            verb,
            group,
            version,
            subresource,
            scope,
            dry_run,
            code.as_str(),
        ];
        SERIES.record(&values, find, |(requests, duration, sli)| {
            let took = took.unwrap_or_default();
            requests.inc();
            duration
                .iter()
                .for_each(|series| series.observe(took.as_secs_f64()));
            sli.iter()
                .for_each(|series| series.observe(took.saturating_sub(waited).as_secs_f64()));
        });
    }
}

/// Increments a gauge until it is dropped.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Counts a request in flight.
    pub(crate) fn inflight(verb: Verb) -> Self {
        static KINDS: LazyLock<[Gauge; 2]> = LazyLock::new(|| {
            ["mutating", "readOnly"].map(|kind| {
                INFLIGHT
                    .get_or_create(&vec![("request_kind", kind.to_owned())])
                    .clone()
            })
        });
        Self::one(KINDS[usize::from(verb.is_read())].clone())
    }

    fn one(gauge: Gauge) -> Self {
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
    vec![
        ("priority_level", flow.level.to_string()),
        ("flow_schema", flow.schema.to_string()),
    ]
}

/// Records how long a request was queued.
pub(crate) fn observe_wait(flow: &Flow, waited: Duration) {
    static SERIES: SeriesCache<Histogram> = SeriesCache::new();
    let find = || {
        WAITED
            .get_or_create(&[flow_labels(flow), vec![("execute", "true".to_owned())]].concat())
            .clone()
    };
    SERIES.record(&[&flow.level, &flow.schema], find, |series| {
        series.observe(waited.as_secs_f64());
    });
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
        SEATS
            .get_or_create(&vec![("priority_level", level.to_owned())])
            .set(seats.into());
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
        let labels = [
            vec![named("verb", "WATCH")],
            what,
            vec![named("component", "apiserver")],
        ]
        .concat();
        Self {
            events,
            _open: GaugeGuard::one(OPEN.get_or_create(&labels).clone()),
        }
    }

    pub(crate) fn sent(&self) {
        self.events.inc();
    }
}

/// Records how long the store took for a write.
pub(crate) fn observe_store_write(operation: &str, resource: &Resource, took: Duration) {
    static SERIES: SeriesCache<Histogram> = SeriesCache::new();
    let values = [operation, &resource.group, &resource.plural];
    let labels = || {
        ["operation", "group", "resource"]
            .into_iter()
            .zip(values.map(str::to_owned))
            .collect::<Labels>()
    };
    SERIES.record(
        &values,
        || STORED.get_or_create(&labels()).clone(),
        |series| series.observe(took.as_secs_f64()),
    );
}

/// Records how long an admission webhook took, and whether the request was refused.
pub(crate) fn observe_webhook(
    name: &str,
    phase: &str,
    operation: &str,
    rejected: bool,
    took: Duration,
) {
    let labels = vec![
        ("name", name.to_owned()),
        ("type", phase.to_owned()),
        ("operation", operation.to_owned()),
        ("rejected", rejected.to_string()),
    ];
    WEBHOOKS.get_or_create(&labels).observe(took.as_secs_f64());
}
