//! `/metrics/probes`: the results and durations of each container's probes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skep_telemetry::{Sample, labels, write_metric};

use super::Kind;
use crate::pod::PodKey;

/// The bounds of the durations' buckets in seconds: Go's `DefBuckets`.
const BOUNDS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
const RESULTS: [&str; 3] = ["failed", "successful", "unknown"];

/// By the pod, the container's name, and the kind of probe.
#[derive(Default)]
pub(crate) struct ProbeCounts(Mutex<BTreeMap<(PodKey, String, Kind), Counts>>);

#[derive(Clone, Default)]
struct Counts {
    /// In the order of `RESULTS`.
    results: [u64; 3],
    /// The probes that took at most each of `BOUNDS`. As upstream, failed ones are not timed.
    within: [u64; 11],
    timed: u64,
    total_s: f64,
}

impl ProbeCounts {
    /// `succeeded` is `None` if the probe could not be run.
    pub(super) fn add(
        &self,
        pod: &Pod,
        container: &str,
        kind: Kind,
        succeeded: Option<bool>,
        took: Duration,
    ) {
        let mut all = self.0.lock();
        let counts = all
            .entry((PodKey::of(pod), container.to_owned(), kind))
            .or_default();
        counts.results[succeeded.map_or(2, usize::from)] += 1;
        if succeeded == Some(false) {
            return;
        }
        let took_s = took.as_secs_f64();
        counts.timed += 1;
        counts.total_s += took_s;
        for (count, bound) in counts.within.iter_mut().zip(BOUNDS) {
            *count += u64::from(took_s <= bound);
        }
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.0.lock().retain(|(pod, ..), _| pod.uid != uid);
    }

    pub(crate) fn metrics(&self) -> String {
        let all = self.0.lock().clone();
        let mut totals = Vec::new();
        // The durations have no uid, and a pod may still be ending when its name is used again.
        let mut durations = BTreeMap::new();
        for ((pod, container, kind), counts) in &all {
            let of_pod = labels([
                ("container", container.as_str()),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
            ]);
            let of_probe = labels([("probe_type", kind.name())]);
            let uid = labels([("pod_uid", pod.uid.as_str())]);
            let results = RESULTS.into_iter().zip(counts.results);
            for (result, count) in results.filter(|(_, count)| *count > 0) {
                let labels = format!("{of_pod},{uid},{of_probe},result=\"{result}\"");
                totals.push(Sample::new(labels, count as f64));
            }
            if counts.timed > 0 {
                durations.insert(format!("{of_pod},{of_probe}"), counts);
            }
        }

        let mut text = String::new();
        write_durations(&mut text, &durations).expect("writing to a String does not fail");
        let help = "Number of container probes, by result";
        write_metric(&mut text, "prober_probe_total", "counter", help, totals);
        text
    }
}

fn write_durations(text: &mut String, all: &BTreeMap<String, &Counts>) -> std::fmt::Result {
    const NAME: &str = "prober_probe_duration_seconds";
    if !all.is_empty() {
        writeln!(text, "# HELP {NAME} Duration of probes that did not fail.")?;
        writeln!(text, "# TYPE {NAME} histogram")?;
    }
    for (labels, counts) in all {
        for (bound, count) in BOUNDS.iter().zip(counts.within) {
            writeln!(text, "{NAME}_bucket{{{labels},le=\"{bound}\"}} {count}")?;
        }
        writeln!(
            text,
            "{NAME}_bucket{{{labels},le=\"+Inf\"}} {}",
            counts.timed
        )?;
        writeln!(text, "{NAME}_sum{{{labels}}} {}", counts.total_s)?;
        writeln!(text, "{NAME}_count{{{labels}}} {}", counts.timed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_are_counted_until_their_pod_is_forgotten() {
        let pod = |name: &str| {
            let mut pod = Pod::default();
            pod.metadata.name = Some(name.to_owned());
            pod.metadata.uid = Some(name.to_owned());
            pod
        };
        let counts = ProbeCounts::default();
        let took = Duration::from_millis(250);
        for succeeded in [Some(true), Some(true), Some(false), None] {
            counts.add(&pod("a"), "c", Kind::Liveness, succeeded, took);
            counts.add(&pod("b"), "c", Kind::Liveness, succeeded, took);
        }
        counts.forget("b");

        let text = counts.metrics();
        for end in [
            r#"pod_uid="a",probe_type="Liveness",result="successful"} 2"#,
            r#"result="failed"} 1"#,
            r#"result="unknown"} 1"#,
            r#"le="0.1"} 0"#,
            r#"le="0.25"} 3"#,
            r#"_sum{container="c",namespace="",pod="a",probe_type="Liveness"} 0.75"#,
        ] {
            assert!(
                text.lines().any(|line| line.ends_with(end)),
                "{end}\n{text}"
            );
        }
        assert!(!text.contains(r#"pod="b""#), "{text}");
    }
}
