//! The components of Kubernetes that a process contains. Each has metric endpoints of its own,
//! because queries tell them apart by the scraped target.

use std::sync::LazyLock;
use std::time::Duration;

use http::{Method, StatusCode};

use crate::metrics::{Buckets, Counter, Family, Gauge, Histogram, Histograms, Labels, Registry};
use crate::process;
use crate::series::SeriesCache;

/// A part of Skep that is a separate binary upstream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Component {
    /// kube-apiserver, with the store.
    #[default]
    ApiServer,
    /// kube-scheduler
    Scheduler,
    /// kube-controller-manager
    ControllerManager,
    /// The kubelet and kube-proxy.
    Node,
}

/// The metrics of one component.
struct Metrics {
    own: Registry,
    /// Families that every component has, so an endpoint can serve those of only one.
    client: Registry,
    requests: Family<Labels, Counter>,
    latency: Histograms,
    series: SeriesCache<(Counter, Histogram)>,
    slis: Registry,
    health: Family<Labels, Gauge>,
    checks: Family<Labels, Counter>,
}

impl Metrics {
    fn new() -> Self {
        let client = Registry::default();
        let slis = Registry::default();
        slis.add_source(process::write_start_time);
        let buckets = Buckets::of([
            0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0,
        ]);
        Self {
            own: Registry::default(),
            requests: client.counters(
                "rest_client_requests",
                "Requests to the API server, by response code",
            ),
            latency: client.histograms(
                "rest_client_request_duration_seconds",
                "Latency of API requests",
                buckets,
            ),
            health: slis.gauges(
                "kubernetes_healthcheck",
                "Last result of a health check: 1 if it passed",
            ),
            checks: slis.counters("kubernetes_healthchecks", "Health checks, by result"),
            series: SeriesCache::new(),
            client,
            slis,
        }
    }
}

impl Component {
    /// The registry for the metrics that only this component has.
    #[must_use]
    pub fn registry(self) -> &'static Registry {
        &self.state().own
    }

    /// The text of `/metrics`, including the metrics of the process. It may read from the kernel.
    ///
    /// The API server adds those of the scheduler and the controllers, whose ports may be closed.
    #[must_use]
    pub fn metrics(self) -> String {
        let mut registries = vec![self.registry(), &self.state().client, Registry::global()];
        if self == Self::ApiServer {
            registries.extend([Self::Scheduler, Self::ControllerManager].map(Self::registry));
        }
        registries.into_iter().map(Registry::encode).collect()
    }

    /// The text of `/metrics/slis` (KEP-3466).
    #[must_use]
    pub fn slis(self) -> String {
        self.state().slis.encode()
    }

    /// Records the result of a check. `endpoint` is `healthz`, `livez` or `readyz`.
    pub fn observe_health(self, endpoint: &str, check: &str, passed: bool) {
        let mut labels = vec![("name", check.to_owned()), ("type", endpoint.to_owned())];
        self.state()
            .health
            .get_or_create(&labels)
            .set(passed.into());
        labels.push((
            "status",
            if passed { "success" } else { "error" }.to_owned(),
        ));
        self.state().checks.get_or_create(&labels).inc();
    }

    /// Records a request of this component to the API server, as `k8s.io/client-go` does. `code` is
    /// `None` if there was no response.
    pub fn observe_request(
        self,
        method: &Method,
        host: &str,
        code: Option<StatusCode>,
        took: Duration,
    ) {
        let state = self.state();
        let code = code.as_ref().map_or("<error>", StatusCode::as_str);
        let find = || {
            let labels = vec![
                ("code", code.to_owned()),
                ("method", method.to_string()),
                ("host", host.to_owned()),
            ];
            let requests = state.requests.get_or_create(&labels).clone();
            let labels = vec![("verb", method.to_string()), ("host", host.to_owned())];
            (requests, state.latency.get_or_create(&labels).clone())
        };
        state.series.record(
            &[code, method.as_str(), host],
            find,
            |(requests, latency)| {
                requests.inc();
                latency.observe(took.as_secs_f64());
            },
        );
    }

    fn state(self) -> &'static Metrics {
        static ALL: LazyLock<[Metrics; 4]> =
            LazyLock::new(|| std::array::from_fn(|_| Metrics::new()));
        &ALL[self as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_endpoint_has_a_family_twice_or_counts_the_api_server_again() {
        let all = [
            Component::ApiServer,
            Component::Scheduler,
            Component::ControllerManager,
            Component::Node,
        ];
        for (index, component) in all.into_iter().enumerate() {
            component
                .registry()
                .gauges(&format!("own_{index}"), "Own")
                .get_or_create(&Labels::new())
                .set(1);
            component.observe_request(&Method::GET, &format!("host-{index}"), None, Duration::ZERO);
        }
        for (index, component) in all.into_iter().enumerate() {
            let text = component.metrics();
            let served: Vec<_> = (0..4)
                .filter(|index| text.contains(&format!("# TYPE own_{index} ")))
                .collect();
            assert_eq!(
                served,
                if index == 0 {
                    vec![0, 1, 2]
                } else {
                    vec![index]
                }
            );
            let requests: Vec<_> = text
                .lines()
                .filter(|line| line.starts_with("rest_client_requests"))
                .collect();
            let row = format!(
                "rest_client_requests_total{{code=\"<error>\",method=\"GET\",host=\"host-{index}\"}} 1"
            );
            assert_eq!(requests, [row]);
        }
    }

    #[test]
    fn slis_have_the_last_result_and_count_all() {
        for passed in [true, true, false] {
            Component::Node.observe_health("healthz", "syncloop", passed);
        }
        let text = Component::Node.slis();
        for row in [
            "kubernetes_healthcheck{name=\"syncloop\",type=\"healthz\"} 0\n",
            "kubernetes_healthchecks_total{name=\"syncloop\",type=\"healthz\",status=\"success\"} 2\n",
            "\nprocess_start_time_seconds ",
        ] {
            assert!(text.contains(row), "{row}\n{text}");
        }
    }
}
