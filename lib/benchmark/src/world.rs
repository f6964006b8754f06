//! A group of measurements with the same settings.

use serde::{Deserialize, Serialize};

use crate::row::{Row, Settings, Skipped};
use crate::unit::Unit;

/// The difference between equal subjects from which a measurement says nothing.
const UNSTEADY: f64 = 1.0 / 3.0;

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

    /// Drops the measurements that this host could not repeat, for all subjects, and records them
    /// as skipped. `controls` are some of the rows once more, as measured in the same rounds by an
    /// equal subject. A measurement is dropped if one of the two is a third above the other.
    ///
    /// Counts and ratios stay, because they are mostly near zero.
    pub fn drop_unsteady(&mut self, controls: &[Row]) {
        for control in controls {
            let is_alike =
                |row: &Row| row.metric == control.metric && row.settings == control.settings;
            let mut alike = self.rows.iter().filter(|row| is_alike(row));
            let original = alike.find(|row| row.subject == control.subject);
            let Some(ratio) = original.and_then(|row| control.over(row)) else {
                continue;
            };
            let difference = ratio.median.max(ratio.median.recip()) - 1.0;
            if control.unit.more_is_better().is_none() || difference < UNSTEADY {
                continue;
            }

            self.rows.retain(|row| !is_alike(row));
            self.skipped.push(Skipped {
                subject: String::new(),
                settings: control.settings.clone(),
                reason: format!(
                    "{} was dropped, because two equal runs of {} differ by {:.0} %",
                    control.metric,
                    control.subject,
                    100.0 * difference
                ),
            });
        }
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
    fn measurements_in_which_equal_subjects_differ_by_a_third_are_dropped() {
        let [mut world, mut control] = [World::default(), World::default()];
        for (metric, unit, again) in [
            ("steady", Unit::Seconds, 13.0),
            ("slower", Unit::Seconds, 13.4),
            ("faster", Unit::PerSecond, 7.4),
            ("failures", Unit::Count, 30.0),
        ] {
            world.add("skep", metric, unit, 1.0);
            world.add("peer", metric, unit, 10.0);
            control.add("peer", metric, unit, again);
        }
        world.drop_unsteady(&control.rows);

        let kept: Vec<_> = world.rows.iter().map(|row| &row.metric).collect();
        assert_eq!(kept, ["steady", "steady", "failures", "failures"]);
        let reasons: Vec<_> = world.skipped.iter().map(|it| &it.reason).collect();
        assert_eq!(
            reasons,
            [
                "slower was dropped, because two equal runs of peer differ by 34 %",
                "faster was dropped, because two equal runs of peer differ by 35 %",
            ]
        );
    }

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
