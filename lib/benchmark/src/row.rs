//! A single measurement, and skipped measurements.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::pairs::compare_all;
use crate::{Summary, Unit};

/// The settings of a measurement, e.g. `services=10000 endpoints=25`.
pub type Settings = BTreeMap<String, Value>;

/// Settings from pairs.
///
/// ```
/// let ours = skep_benchmark::settings([("services", 10_000), ("endpoints", 25)]);
/// assert_eq!(ours["services"], 10_000);
/// ```
pub fn settings<V: Into<Value>>(pairs: impl IntoIterator<Item = (&'static str, V)>) -> Settings {
    pairs
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect()
}

/// Formats settings as `endpoints=25 services=10000`.
pub fn describe(settings: &Settings) -> String {
    let pairs: Vec<String> = settings
        .iter()
        .map(|(name, value)| format!("{name}={}", plain(value)))
        .collect();
    pairs.join(" ")
}

/// A setting's value without quotation marks.
pub(crate) fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// One measurement of one subject.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The subject, e.g. `skep` or `iptables`.
    pub subject: String,
    /// The metric, e.g. `connect_p99`. Quantiles of one distribution have the same name before
    /// `_p`, and their percentage after it.
    pub metric: String,
    /// The unit of the samples.
    pub unit: Unit,
    /// The settings of the measurement.
    #[serde(default, skip_serializing_if = "Settings::is_empty")]
    pub settings: Settings,
    /// A value for each round, in the order of the rounds.
    pub samples: Vec<f64>,
}

impl Row {
    /// A measurement without settings.
    pub fn new(subject: &str, metric: &str, unit: Unit, samples: Vec<f64>) -> Row {
        Row {
            subject: subject.to_owned(),
            metric: metric.to_owned(),
            unit,
            settings: Settings::new(),
            samples,
        }
    }

    /// Adds a setting.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Row {
        self.settings.insert(name.to_owned(), value.into());
        self
    }

    /// The median with its interval; `None` without samples.
    pub fn summary(&self) -> Option<Summary> {
        Summary::of(&self.samples)
    }

    /// Divides this measurement by another, round by round, because both saw the same host
    /// conditions in a round. If their numbers of turns differ, all pairs of samples are compared.
    /// `None` if one has no samples, or if the other is ever zero.
    pub fn over(&self, other: &Row) -> Option<Summary> {
        if other.samples.contains(&0.0) {
            return None;
        }
        if self.samples.len() != other.samples.len() {
            return compare_all(&self.samples, &other.samples, |ours, theirs| ours / theirs);
        }
        let ratios: Vec<f64> = self
            .samples
            .iter()
            .zip(&other.samples)
            .map(|(ours, theirs)| ours / theirs)
            .collect();
        Summary::of(&ratios)
    }

    /// Whether the row's settings include these.
    pub fn is_at(&self, settings: &Settings) -> bool {
        settings
            .iter()
            .all(|(name, value)| self.settings.get(name) == Some(value))
    }
}

/// A skipped measurement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skipped {
    /// The subject; empty if all were skipped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The settings; empty if it was skipped at all settings.
    #[serde(default, skip_serializing_if = "Settings::is_empty")]
    pub settings: Settings,
    /// The reason, as a sentence without a full stop.
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use super::Row;
    use crate::Unit;

    #[test]
    fn ratios_are_taken_round_by_round() {
        let row = |samples: &[f64]| Row::new("any", "time", Unit::Seconds, samples.to_vec());
        let ratio = row(&[2.0, 9.0]).over(&row(&[1.0, 3.0])).unwrap();
        assert_eq!((ratio.median, ratio.low, ratio.high), (2.5, 2.0, 3.0));
        // 9 / 3 and 9 / 1: there are no rounds.
        let ratio = row(&[9.0]).over(&row(&[1.0, 3.0])).unwrap();
        assert_eq!((ratio.median, ratio.low, ratio.high), (6.0, 3.0, 9.0));
        assert_eq!(row(&[2.0]).over(&row(&[0.0])), None);
        assert_eq!(row(&[]).over(&row(&[])), None);
    }
}
