//! Targets for measurements, and whether they are met.

use serde::{Deserialize, Serialize};

use crate::results::Results;
use crate::row::{Row, Settings, describe};
use crate::summary::Summary;

/// A target for the median of a measurement.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Aim {
    /// The subject that is measured.
    pub subject: String,
    /// The metric's name.
    pub metric: String,
    /// The subject to divide by, round by round.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub over: Option<String>,
    /// The settings that a measurement must have; it may have more.
    #[serde(default, skip_serializing_if = "Settings::is_empty")]
    pub settings: Settings,
    /// The lower bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_least: Option<f64>,
    /// The upper bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_most: Option<f64>,
}

/// Whether a target is met, over all settings at which it was measured.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Judgement {
    /// The number of settings at which the target is met.
    met: usize,
    measured: usize,
    /// Whether the confidence intervals agree.
    certain: bool,
    /// The worst median relative to the bounds.
    pub(crate) worst: f64,
    /// Its settings.
    pub(crate) settings: String,
}

impl Aim {
    /// A target for a measurement at any settings. Without a bound it is always met.
    pub fn new(subject: &str, metric: &str) -> Aim {
        Aim { subject: subject.to_owned(), metric: metric.to_owned(), ..Aim::default() }
    }

    /// Divides the measurement by that of another subject.
    #[must_use]
    pub fn over(mut self, subject: &str) -> Aim {
        self.over = Some(subject.to_owned());
        self
    }

    /// Restricts the target to these settings.
    #[must_use]
    pub fn at(mut self, settings: Settings) -> Aim {
        self.settings = settings;
        self
    }

    /// Sets the lower bound.
    #[must_use]
    pub fn at_least(mut self, bound: f64) -> Aim {
        self.at_least = Some(bound);
        self
    }

    /// Sets the upper bound.
    #[must_use]
    pub fn at_most(mut self, bound: f64) -> Aim {
        self.at_most = Some(bound);
        self
    }

    /// Evaluates the target; `None` if there is no measurement.
    pub(crate) fn judge(&self, results: &Results) -> Option<Judgement> {
        let same = |row: &&Row| row.subject == self.subject && row.metric == self.metric && row.is_at(&self.settings);
        let found = |row: &Row| match &self.over {
            None => row.summary(),
            Some(over) => {
                let other = |other: &&Row| {
                    other.subject == *over && other.metric == row.metric && other.settings == row.settings
                };
                row.over(results.rows.iter().find(other)?)
            }
        };
        let measurements: Vec<(&Row, Summary)> =
            results.rows.iter().filter(same).filter_map(|row| Some((row, found(row)?))).collect();
        let (row, worst) =
            measurements.iter().max_by(|a, b| self.excess(a.1.median).total_cmp(&self.excess(b.1.median)))?;
        let is_certain = |found: &Summary| {
            found.is_sure() && [found.low, found.high].iter().all(|end| self.allows(*end) == self.allows(found.median))
        };
        Some(Judgement {
            met: measurements.iter().filter(|(_, found)| self.allows(found.median)).count(),
            measured: measurements.len(),
            certain: measurements.iter().all(|(_, found)| is_certain(found)),
            worst: worst.median,
            settings: describe(&row.settings),
        })
    }

    fn allows(&self, value: f64) -> bool {
        self.at_least.is_none_or(|bound| value >= bound) && self.at_most.is_none_or(|bound| value <= bound)
    }

    /// How far a value is beyond a bound; positive if it violates one.
    fn excess(&self, value: f64) -> f64 {
        let share = |over: f64, bound: f64| if bound == 0.0 { over } else { over / bound.abs() };
        let below = self.at_least.map_or(f64::NEG_INFINITY, |bound| share(bound - value, bound));
        below.max(self.at_most.map_or(f64::NEG_INFINITY, |bound| share(value - bound, bound)))
    }
}

impl Judgement {
    /// Whether the target is met at all settings.
    pub(crate) fn is_met(&self) -> bool {
        self.met == self.measured
    }

    /// The verdict in a few words.
    pub(crate) fn verdict(&self) -> String {
        let verdict = match self.met {
            met if met == self.measured => "met".to_owned(),
            0 => "missed".to_owned(),
            met => format!("missed at {} of {}", self.measured - met, self.measured),
        };
        if self.certain { verdict } else { format!("{verdict}, not certain") }
    }
}

impl std::fmt::Display for Aim {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} {}", self.subject, self.metric)?;
        if let Some(over) = &self.over {
            write!(formatter, " / {over}")?;
        }
        if let Some(bound) = self.at_least {
            write!(formatter, " at least {}", crate::quantity::short(bound))?;
        }
        if let Some(bound) = self.at_most {
            write!(formatter, " at most {}", crate::quantity::short(bound))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Aim;
    use crate::{Results, Row, Unit, settings};

    #[test]
    fn aims_are_judged_by_median_and_interval() {
        let row = |subject: &str, services: u32, samples: [f64; 6]| {
            Row::new(subject, "connect_p50", Unit::Microseconds, samples.to_vec()).with("services", services)
        };
        let mut run = Results::begin("skep", "dispatch", "?");
        run.rows = vec![
            row("direct", 1, [10.0; 6]),
            row("direct", 100, [10.0; 6]),
            row("skep", 1, [10.1, 10.2, 10.3, 10.2, 10.1, 10.2]),
            row("skep", 100, [10.1, 12.0, 12.0, 12.0, 12.0, 12.0]),
        ];
        let aim = Aim::new("skep", "connect_p50").over("direct").at_most(1.05);
        let judged = aim.judge(&run).unwrap();
        assert_eq!((judged.verdict().as_str(), judged.worst), ("missed at 1 of 2, not certain", 1.2));
        assert_eq!((judged.is_met(), judged.settings.as_str()), (false, "services=100"));
        assert_eq!(aim.clone().at(settings([("services", 1)])).judge(&run).unwrap().verdict(), "met");
        assert_eq!(aim.to_string(), "skep connect_p50 / direct at most 1.05");
        assert_eq!(Aim::new("skep", "other").judge(&run), None);
    }

    #[test]
    fn the_worst_is_furthest_from_the_bound() {
        let aim = Aim::new("skep", "rate").at_least(2.0).at_most(4.0);
        // Half a bound below, a quarter above, and within.
        assert_eq!([1.0, 5.0, 3.0].map(|value| aim.excess(value)), [0.5, 0.25, -0.25]);
        assert_eq!(Aim::new("skep", "failures").at_most(0.0).excess(3.0), 3.0);
    }
}
