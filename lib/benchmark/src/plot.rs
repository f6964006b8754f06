//! The plots that a benchmark declares.

use serde::{Deserialize, Serialize};

use crate::row::Settings;

/// A plot of some measurements, with one line or bar per subject. The benchmark declares it, so
/// that the report can be regenerated from results.json alone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plot {
    /// The name of its file, without `.svg`.
    pub name: String,
    /// The title, e.g. `Time to connect through a ClusterIP`.
    pub title: String,
    /// The metric. For quantiles, the part before `_p50`.
    pub metric: String,
    /// The plot type.
    pub kind: PlotKind,
    /// The settings that a measurement must have; it may have more.
    #[serde(default, skip_serializing_if = "Settings::is_empty")]
    pub settings: Settings,
    /// Only these subjects, in this order; empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subjects: Vec<String>,
}

/// The type of a plot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlotKind {
    /// The measurement against a setting, e.g. `services`.
    Against(String),
    /// The distribution of which the measurements `METRIC_p50`, `METRIC_p99` and so on are
    /// quantiles.
    Quantiles,
    /// A bar for each subject.
    Bars,
}

impl Plot {
    /// A plot of all subjects at all settings.
    pub fn new(name: &str, title: &str, metric: &str, kind: PlotKind) -> Plot {
        let [name, title, metric] = [name, title, metric].map(str::to_owned);
        Plot {
            name,
            title,
            metric,
            kind,
            settings: Settings::new(),
            subjects: Vec::new(),
        }
    }

    /// Restricts the plot to these settings.
    #[must_use]
    pub fn at(mut self, settings: Settings) -> Plot {
        self.settings = settings;
        self
    }

    /// Restricts the plot to these subjects.
    #[must_use]
    pub fn of(mut self, subjects: &[&str]) -> Plot {
        self.subjects = subjects
            .iter()
            .map(|subject| (*subject).to_owned())
            .collect();
        self
    }
}
