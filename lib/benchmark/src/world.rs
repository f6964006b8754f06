//! A group of measurements with the same settings.

use serde::{Deserialize, Serialize};

use crate::row::{Row, Settings, Skipped};
use crate::unit::Unit;

/// The measurements that are taken at one set of settings, e.g. with 10,000 Services. An
/// interrupted run continues after the last complete world.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct World {
    /// The settings of all its rows.
    pub settings: Settings,
    /// The measurements.
    pub rows: Vec<Row>,
    /// The skipped measurements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<Skipped>,
}

impl World {
    /// An empty world. Its settings apply to each of its rows.
    pub fn new(settings: Settings) -> World {
        World {
            settings,
            ..World::default()
        }
    }

    /// Adds a sample to a measurement, creating it if needed.
    pub fn add(&mut self, subject: &str, metric: &str, unit: Unit, sample: f64) {
        self.add_at(subject, metric, unit, &Settings::new(), sample);
    }

    /// Adds a sample to a measurement that has settings in addition to the world's.
    pub fn add_at(
        &mut self,
        subject: &str,
        metric: &str,
        unit: Unit,
        settings: &Settings,
        sample: f64,
    ) {
        let mut all = self.settings.clone();
        all.extend(settings.clone());
        let same =
            |row: &&mut Row| row.subject == subject && row.metric == metric && row.settings == all;
        if let Some(row) = self.rows.iter_mut().find(same) {
            row.samples.push(sample);
            return;
        }
        self.rows.push(Row {
            settings: all,
            ..Row::new(subject, metric, unit, vec![sample])
        });
    }

    /// Records that a subject was left out, and why.
    pub fn skip(&mut self, subject: &str, reason: impl Into<String>) {
        let subject = subject.to_owned();
        let settings = self.settings.clone();
        self.skipped.push(Skipped {
            subject,
            settings,
            reason: reason.into(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::World;
    use crate::{Unit, settings};

    #[test]
    fn samples_are_collected_by_metric() {
        let mut world = World::new(settings([("services", 100)]));
        for sample in [1.0, 2.0] {
            world.add("skep", "connect_p50", Unit::Microseconds, sample);
            world.add("iptables", "connect_p50", Unit::Microseconds, 10.0 * sample);
            world.add_at(
                "skep",
                "connect_p50",
                Unit::Microseconds,
                &settings([("path", "pod")]),
                5.0,
            );
        }
        let found: Vec<_> = world
            .rows
            .iter()
            .map(|row| (row.subject.as_str(), row.settings.len()))
            .collect();
        assert_eq!(found, [("skep", 1), ("iptables", 1), ("skep", 2)]);
        assert_eq!(world.rows[0].samples, [1.0, 2.0]);
        assert_eq!(world.rows[1].samples, [10.0, 20.0]);
    }
}
