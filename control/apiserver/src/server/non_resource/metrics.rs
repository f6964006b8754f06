//! `/metrics`

use http::{Response, StatusCode};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use skep_registry::Resource;
use skep_store::Statistics;
use skep_telemetry::{CONTENT_TYPE, Component, Sample, labels, write_metric, write_pressure};

use crate::cache::{self, Cache};
use crate::discovery::version;
use crate::object::Served;
use crate::response::status::qualified;
use crate::response::{self, Body};
use crate::storage::Storage;

/// The metrics of a component. The API server's include those of its objects and its store.
pub(super) async fn exposition(storage: &Storage, component: Component) -> Response<Body> {
    let mut text = tokio::task::spawn_blocking(move || component.metrics())
        .await
        .unwrap_or_default();
    if component == Component::ApiServer {
        objects(&mut text, &storage.cache);
        api_services(&mut text, &storage.cache);
        write_pressure(&mut text, storage.pools(&[], &[]).pressure());
        if let Some(statistics) = storage.store.statistics() {
            store(&mut text, &statistics);
        }
    }
    let version = labels([
        ("git_version", version::GIT_VERSION),
        ("major", "1"),
        ("minor", version::MINOR),
    ]);
    write_metric(
        &mut text,
        "kubernetes_build_info",
        "gauge",
        "Build version, as labels",
        [Sample::new(version, 1.0)],
    );
    response::with_type(StatusCode::OK, CONTENT_TYPE, response::full(text))
}

fn objects(text: &mut String, cache: &Cache) {
    let all = cache.statistics();
    // Versions of a built-in resource share their objects.
    let counted = || {
        all.iter()
            .filter(|one| one.served.strategy.stored_api_version().is_none())
    };
    let counts = counted().map(|one| {
        let labels = labels([
            ("group", &*one.served.group),
            ("resource", &*one.served.plural),
        ]);
        Sample::new(labels, one.objects as f64)
    });
    write_metric(
        text,
        "apiserver_resource_objects",
        "gauge",
        "Stored objects",
        counts,
    );
    let counts = counted().map(|one| {
        Sample::new(
            labels([("resource", &*qualified(&one.served))]),
            one.objects as f64,
        )
    });
    write_metric(
        text,
        "apiserver_storage_objects",
        "gauge",
        "Stored objects (legacy metric name)",
        counts,
    );
    let version = |one: &cache::Statistics| {
        let Resource {
            group,
            version,
            plural,
            ..
        } = &*one.served;
        labels([
            ("group", &**group),
            ("version", &**version),
            ("resource", &**plural),
        ])
    };
    let lag = all
        .iter()
        .map(|one| Sample::new(version(one), one.lag as f64));
    write_metric(
        text,
        "skep_watch_lag_events",
        "gauge",
        "Longest backlog of any watch, in events",
        lag,
    );
    let slow = all
        .iter()
        .map(|one| Sample::new(version(one), one.slow_watches as f64));
    let help = "Watches terminated for being too slow";
    write_metric(
        text,
        "apiserver_terminated_watchers_total",
        "counter",
        help,
        slow,
    );
}

fn api_services(text: &mut String, cache: &Cache) {
    let Some(served) = Served::find(
        &cache.registry(),
        "apiregistration.k8s.io",
        "v1",
        "apiservices",
    ) else {
        return;
    };
    let all = cache.list(&served, "").items;
    let samples = all.iter().filter_map(|object| {
        let conditions = object
            .typed::<APIService>()?
            .status
            .as_ref()?
            .conditions
            .as_ref()?;
        let available = conditions
            .iter()
            .find(|condition| condition.type_ == "Available")?;
        Some(Sample::new(
            labels([("name", &*object.key)]),
            (available.status != "True").into(),
        ))
    });
    write_metric(
        text,
        "aggregator_unavailable_apiservice",
        "gauge",
        "Whether an APIService is unavailable",
        samples,
    );
}

fn store(text: &mut String, statistics: &Statistics) {
    let mut gauge = |name: &str, labels: String, help: &str, value: f64| {
        write_metric(text, name, "gauge", help, [Sample::new(labels, value)]);
    };
    let size = statistics.size_bytes as f64;
    let member = labels([("storage_cluster_id", "etcd-0")]);
    gauge(
        "apiserver_storage_size_bytes",
        member,
        "Size of the store's files",
        size,
    );
    let help = "Whether this store member has a leader";
    gauge(
        "etcd_server_has_leader",
        String::new(),
        help,
        statistics.has_leader.into(),
    );
    gauge(
        "etcd_server_is_leader",
        String::new(),
        "Whether this store member is the leader",
        statistics.is_leader.into(),
    );
    gauge(
        "skep_store_revision",
        String::new(),
        "Current revision of the store",
        statistics.revision as f64,
    );
    let help = "Oldest readable revision of the store";
    gauge(
        "skep_store_compacted_revision",
        String::new(),
        help,
        statistics.compacted as f64,
    );
    gauge(
        "skep_store_keys",
        String::new(),
        "Keys in the store",
        statistics.keys as f64,
    );
}
