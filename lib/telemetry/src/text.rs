//! Prometheus' text format, version 0.0.4, which every scraper reads.

/// The content type of metrics.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// One value of a metric.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// Labels as [`labels`] writes them, or an empty string.
    pub labels: String,
    /// The value.
    pub value: f64,
    /// The measurement time in milliseconds since the Unix epoch, if it is not now.
    pub at_ms: Option<i64>,
}

impl Sample {
    /// A value that was measured now.
    #[must_use]
    pub fn new(labels: impl Into<String>, value: f64) -> Self {
        Self {
            labels: labels.into(),
            value,
            at_ms: None,
        }
    }
}

/// Labels in the text format, such as `pod="a",namespace="b"`.
#[must_use]
pub fn labels<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::new();
    for (name, value) in pairs {
        let comma = if text.is_empty() { "" } else { "," };
        let value = value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n");
        text.push_str(&format!("{comma}{name}=\"{value}\""));
    }
    text
}

/// Writes a metric with its samples. `kind` is `counter` or `gauge`; names of counters end with
/// `_total`, unless upstream's do not. Writes nothing if there are no samples.
pub fn write_metric(
    text: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    samples: impl IntoIterator<Item = Sample>,
) {
    let mut samples = samples.into_iter().peekable();
    if samples.peek().is_none() {
        return;
    }
    text.push_str(&format!("# HELP {name} {help}.\n# TYPE {name} {kind}\n"));
    for Sample {
        labels,
        value,
        at_ms,
    } in samples
    {
        let labels = if labels.is_empty() {
            labels
        } else {
            format!("{{{labels}}}")
        };
        let at = at_ms.map(|at| format!(" {at}")).unwrap_or_default();
        text.push_str(&format!("{name}{labels} {value}{at}\n"));
    }
}

/// Writes how full ranges of addresses or ports, caches and buffers are, each from 0 to 1.
pub fn write_pressure<'a>(text: &mut String, allocators: impl IntoIterator<Item = (&'a str, f64)>) {
    let samples = allocators
        .into_iter()
        .map(|(name, used)| Sample::new(labels([("allocator", name)]), used));
    write_metric(
        text,
        "skep_allocator_pressure",
        "gauge",
        "Fraction of a range, cache or buffer in use",
        samples,
    );
}

/// One histogram of a metric: its labels, and the number of values up to each bound, in rising
/// order.
pub type Distribution = (String, Vec<(f64, u64)>);

/// Writes histograms whose sum is unknown. The last bound must be infinite.
pub fn write_histograms(text: &mut String, name: &str, help: &str, all: &[Distribution]) {
    if all.is_empty() {
        return;
    }
    text.push_str(&format!("# HELP {name} {help}.\n# TYPE {name} histogram\n"));
    for (labels, buckets) in all {
        let comma = if labels.is_empty() { "" } else { "," };
        for (bound, count) in buckets {
            let bound = if bound.is_infinite() {
                "+Inf".to_owned()
            } else {
                bound.to_string()
            };
            text.push_str(&format!(
                "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {count}\n"
            ));
        }
        let total = buckets.last().map_or(0, |(_, count)| *count);
        text.push_str(&format!("{name}_count{{{labels}}} {total}\n"));
    }
}

/// Converts from OpenMetrics, which names a counter without `_total`, and has UNIT and EOF lines.
/// It also writes `le="1.0"`, which Prometheus 2 does not match with `le="1"`.
pub(crate) fn of_open_metrics(open: &str) -> String {
    let mut text = String::with_capacity(open.len());
    let mut lines = open.lines().peekable();
    while let Some(line) = lines.next() {
        let Some(about) = line.strip_prefix("# ") else {
            // `le` is the first label of a bucket.
            let is_bound = |start: &str| {
                start
                    .trim_end_matches(|c: char| c.is_ascii_digit())
                    .ends_with("{le=\"")
            };
            match line.split_once(".0\"").filter(|(start, _)| is_bound(start)) {
                Some((start, rest)) => text.extend([start, "\"", rest]),
                None => text.push_str(line),
            }
            text.push('\n');
            continue;
        };
        let (word, rest) = about.split_once(' ').unwrap_or((about, ""));
        let (name, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        let is_counter = match word {
            "HELP" => lines
                .peek()
                .is_some_and(|next| next.starts_with("# TYPE") && next.ends_with(" counter")),
            "TYPE" => rest == "counter",
            _ => continue,
        };
        let suffix = if is_counter { "_total" } else { "" };
        text.push_str(&format!("# {word} {name}{suffix} {rest}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_written_with_labels_and_times() {
        let mut text = String::new();
        let at = Sample {
            at_ms: Some(2000),
            ..Sample::new(labels([("pod", "a\"\n"), ("b", "c")]), 1.5)
        };
        write_metric(
            &mut text,
            "cpu_total",
            "counter",
            "Time",
            [at, Sample::new("", 3e12)],
        );
        write_metric(&mut text, "none", "gauge", "Nothing", []);
        let expected = "# HELP cpu_total Time.\n# TYPE cpu_total counter\n\
                        cpu_total{pod=\"a\\\"\\n\",b=\"c\"} 1.5 2000\ncpu_total 3000000000000\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn histograms_end_with_their_count() {
        let mut text = String::new();
        write_histograms(
            &mut text,
            "took_seconds",
            "Time",
            &[(labels([("a", "b")]), vec![(0.5, 2), (f64::INFINITY, 3)])],
        );
        let expected = "# HELP took_seconds Time.\n# TYPE took_seconds histogram\n\
                        took_seconds_bucket{a=\"b\",le=\"0.5\"} 2\ntook_seconds_bucket{a=\"b\",le=\"+Inf\"} 3\n\
                        took_seconds_count{a=\"b\"} 3\n";
        assert_eq!(text, expected);
    }
}
