//! `/metrics/probes`: how often the probes of each container succeeded and failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skep_telemetry::{Sample, labels, write_metric};

use super::Kind;
use crate::pod::PodKey;

/// Results, by the pod, the container's name, and the kind of probe.
#[derive(Default)]
pub(crate) struct ProbeCounts(Mutex<BTreeMap<(PodKey, String, Kind), [u64; 2]>>);

impl ProbeCounts {
    pub(super) fn add(&self, pod: &Pod, container: &str, kind: Kind, succeeded: bool) {
        let mut counts = self.0.lock();
        let count = counts
            .entry((PodKey::of(pod), container.to_owned(), kind))
            .or_default();
        count[usize::from(succeeded)] += 1;
    }

    /// The metrics of these pods. Forgets all others.
    pub(crate) fn metrics(&self, pods: &[Arc<Pod>]) -> String {
        let present: BTreeSet<PodKey> = pods.iter().map(|pod| PodKey::of(pod)).collect();
        let mut counts = self.0.lock();
        counts.retain(|(pod, ..), _| present.contains(pod));
        let samples = counts.iter().flat_map(|((pod, container, kind), count)| {
            ["failed", "successful"]
                .into_iter()
                .zip(count)
                .filter(|(_, count)| **count > 0)
                .map(|(result, count)| {
                    let labels = labels([
                        ("container", container.as_str()),
                        ("namespace", &pod.namespace),
                        ("pod", &pod.name),
                        ("pod_uid", &pod.uid),
                        ("probe_type", kind.name()),
                        ("result", result),
                    ]);
                    Sample::new(labels, *count as f64)
                })
        });
        let mut text = String::new();
        write_metric(
            &mut text,
            "prober_probe_total",
            "counter",
            "Number of container probes, by result",
            samples,
        );
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_that_are_gone_are_forgotten() {
        let pod = |name: &str| {
            let mut pod = Pod::default();
            pod.metadata.name = Some(name.to_owned());
            Arc::new(pod)
        };
        let counts = ProbeCounts::default();
        let a = pod("a");
        let b = pod("b");
        for succeeded in [true, true, false] {
            counts.add(&a, "c", Kind::Liveness, succeeded);
            counts.add(&b, "c", Kind::Liveness, succeeded);
        }
        let text = counts.metrics(&[a]);
        let of_a = "container=\"c\",namespace=\"\",pod=\"a\",pod_uid=\"\",probe_type=\"Liveness\"";
        assert!(
            text.contains(&format!(
                "prober_probe_total{{{of_a},result=\"successful\"}} 2\n"
            )),
            "{text}"
        );
        assert!(
            text.contains(&format!(
                "prober_probe_total{{{of_a},result=\"failed\"}} 1\n"
            )),
            "{text}"
        );
        assert!(
            !text.contains("pod=\"b\"") && !counts.metrics(&[b]).contains("pod=\"b\""),
            "{text}"
        );
    }
}
