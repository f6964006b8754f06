//! Units of measurement.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The unit of a measurement. Its name in results.json is also its display name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Unit {
    /// Nanoseconds.
    #[serde(rename = "ns")]
    Nanoseconds,
    /// Microseconds.
    #[serde(rename = "us")]
    Microseconds,
    /// Milliseconds.
    #[serde(rename = "ms")]
    Milliseconds,
    /// Seconds.
    #[serde(rename = "s")]
    Seconds,
    /// Bytes.
    #[serde(rename = "B")]
    Bytes,
    /// 2^20 bytes.
    #[serde(rename = "MiB")]
    Mebibytes,
    /// A count, e.g. of failed connections or instructions.
    #[serde(rename = "1")]
    Count,
    /// Connections that a subject holds at once.
    #[serde(rename = "connections")]
    Connections,
    /// A count per second.
    #[serde(rename = "1/s")]
    PerSecond,
    /// 10^9 bits per second.
    #[serde(rename = "Gbit/s")]
    Gigabits,
    /// One measurement divided by another.
    #[serde(rename = "ratio")]
    Ratio,
}

impl Unit {
    /// The name in results.json.
    pub fn name(self) -> &'static str {
        match self {
            Unit::Nanoseconds => "ns",
            Unit::Microseconds => "us",
            Unit::Milliseconds => "ms",
            Unit::Seconds => "s",
            Unit::Bytes => "B",
            Unit::Mebibytes => "MiB",
            Unit::Count => "1",
            Unit::Connections => "connections",
            Unit::PerSecond => "1/s",
            Unit::Gigabits => "Gbit/s",
            Unit::Ratio => "ratio",
        }
    }

    /// Whether higher is better; `None` if that depends on the metric.
    pub fn more_is_better(self) -> Option<bool> {
        match self {
            Unit::Nanoseconds | Unit::Microseconds | Unit::Milliseconds | Unit::Seconds => {
                Some(false)
            }
            Unit::Bytes | Unit::Mebibytes => Some(false),
            Unit::Connections | Unit::PerSecond | Unit::Gigabits => Some(true),
            Unit::Count | Unit::Ratio => None,
        }
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::Unit;

    #[test]
    fn names_are_those_of_the_schema() {
        for name in [
            "ns",
            "us",
            "ms",
            "s",
            "B",
            "MiB",
            "1",
            "connections",
            "1/s",
            "Gbit/s",
            "ratio",
        ] {
            let unit: Unit = serde_json::from_value(name.into()).unwrap();
            assert_eq!(unit.name(), name);
        }
    }
}
