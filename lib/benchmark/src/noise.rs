//! Estimates the host's measurement noise.

use std::collections::BTreeMap;

use crate::results::Results;
use crate::row::{Row, Settings};
use crate::summary::Summary;

/// The variation of the reference subject, which never changes: the largest of its medians in all
/// worlds of all runs, compared with the smallest. With a single world it is the width of the
/// median's interval.
///
/// Numeric settings (sizes) do not affect the reference. Named ones do, e.g. far or near.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Noise(BTreeMap<(String, String), f64>);

impl Noise {
    /// The combined noise of several runs.
    pub fn of<'a>(runs: impl IntoIterator<Item = &'a Results>) -> Noise {
        let mut measurements: BTreeMap<_, Vec<Summary>> = BTreeMap::new();
        for run in runs {
            let rows = run
                .rows
                .iter()
                .filter(|row| Some(&row.subject) == run.reference.as_ref());
            for row in rows {
                measurements
                    .entry(key(row))
                    .or_default()
                    .extend(row.summary());
            }
        }
        let share = |summaries: Vec<Summary>| {
            let ends: Vec<f64> = match summaries.as_slice() {
                [only] => vec![only.low, only.high],
                several => several.iter().map(|summary| summary.median).collect(),
            };
            let least = ends
                .iter()
                .copied()
                .min_by(f64::total_cmp)
                .filter(|least| *least > 0.0)?;
            ends.into_iter()
                .max_by(f64::total_cmp)
                .map(|most| most / least - 1.0)
        };
        Noise(
            measurements
                .into_iter()
                .filter_map(|(key, summaries)| Some((key, share(summaries)?)))
                .collect(),
        )
    }

    /// The relative noise of a measurement, e.g. 0.02. It is 0 if the reference lacks this
    /// measurement.
    pub fn share(&self, row: &Row) -> f64 {
        self.0.get(&key(row)).copied().unwrap_or(0.0)
    }

    /// The smallest and the largest noise of any measurement; `None` without a reference.
    pub fn range(&self) -> Option<(f64, f64)> {
        let least = self.0.values().copied().min_by(f64::total_cmp)?;
        Some((least, self.0.values().copied().max_by(f64::total_cmp)?))
    }
}

/// The metric, and the settings that are names.
fn key(row: &Row) -> (String, String) {
    let names = row.settings.iter().filter(|(_, value)| !value.is_number());
    let names: Settings = names
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    (row.metric.clone(), crate::row::describe(&names))
}

#[cfg(test)]
mod tests {
    use super::Noise;
    use crate::{Results, Row, Unit};

    #[test]
    fn noise_is_the_variation_of_the_reference() {
        let row = |services: u32, samples: [f64; 3]| {
            Row::new(
                "direct",
                "connect_p50",
                Unit::Microseconds,
                samples.to_vec(),
            )
            .with("services", services)
        };
        let mut run = Results::begin("skep", "dispatch", "?");
        run.rows = vec![
            row(1, [9.5, 10.0, 10.2]),
            row(100, [9.9, 10.1, 10.3]),
            row(1_000, [10.0, 10.8, 11.9]),
        ];
        assert_eq!(Noise::of([&run]).range(), None);
        run.reference = Some("direct".to_owned());
        let noise = Noise::of([&run]);
        assert!(
            (noise.share(&row(5, [1.0; 3])) - 0.08).abs() < 1e-9,
            "{noise:?}"
        );
        assert_eq!(noise.share(&row(5, [1.0; 3]).with("path", "across")), 0.0);
        run.rows.truncate(1);
        assert_eq!(Noise::of([&run]).share(&row(5, [1.0; 3])), 10.2 / 9.5 - 1.0);
    }
}
