//! The scale and the ticks of a plot's axis.

use crate::quantity::{scaled, short};
use crate::unit::Unit;

/// Settings that differ by more than this factor get a logarithmic axis.
const SPAN_LINEAR: f64 = 20.0;
/// Labels closer than this share of the axis would touch.
const GAP: f64 = 0.09;

/// An axis in positions: values, or their logarithms.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Axis {
    pub(crate) logarithmic: bool,
    /// The positions of both ends.
    pub(crate) from: f64,
    pub(crate) to: f64,
    /// Positions with their labels.
    pub(crate) ticks: Vec<(f64, String)>,
}

impl Axis {
    /// A value axis: from zero, so that small differences look small, or logarithmic if the values
    /// differ by more than a factor.
    pub(crate) fn of_values(values: &[f64], unit: Unit, span_linear: f64) -> Axis {
        let (least, most) = ends(values);
        let label = |value: f64| scaled(value, unit);
        if least > 0.0 && most / least > span_linear {
            let from = round(least / 1.1, false);
            let to = round(most * 1.1, true);
            return Axis::logarithmic(from, to, label);
        }
        let most = if most > 0.0 { most } else { 1.0 };
        let step = round(most / 5.0, true);
        let first = (least.min(0.0) / step).floor();
        let last = (most * 1.02 / step).ceil();
        let ticks = (first as i64..=last as i64).map(|index| index as f64 * step);
        Axis {
            logarithmic: false,
            from: first * step,
            to: last * step,
            ticks: ticks.map(|value| (value, label(value))).collect(),
        }
    }

    /// An axis for a setting, with a tick at each measured value.
    pub(crate) fn of_setting(values: &[f64]) -> Axis {
        let (least, most) = ends(values);
        let logarithmic = least > 0.0 && most / least > SPAN_LINEAR;
        let position = |value: f64| if logarithmic { value.log10() } else { value };
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        sorted.dedup();
        let width = (position(most) - position(least)).max(f64::MIN_POSITIVE);
        let mut ticks: Vec<(f64, String)> = Vec::new();
        // Start with the largest, which matters most.
        for value in sorted.into_iter().rev() {
            if ticks
                .last()
                .is_none_or(|(last, _)| (last - position(value)) / width > GAP)
            {
                ticks.push((position(value), size(value)));
            }
        }
        Axis::around(logarithmic, ticks)
    }

    /// An axis of evenly spaced names.
    pub(crate) fn of_names(names: impl IntoIterator<Item = String>) -> Axis {
        let ticks: Vec<_> = names
            .into_iter()
            .enumerate()
            .map(|(index, name)| (index as f64, name))
            .collect();
        Axis {
            logarithmic: false,
            from: -0.5,
            to: ticks.len() as f64 - 0.5,
            ticks,
        }
    }

    /// An axis slightly wider than its ticks.
    pub(crate) fn around(logarithmic: bool, ticks: Vec<(f64, String)>) -> Axis {
        let (least, most) = ends(
            &ticks
                .iter()
                .map(|(position, _)| *position)
                .collect::<Vec<_>>(),
        );
        let margin = if most > least {
            (most - least) * 0.06
        } else {
            1.0
        };
        Axis {
            logarithmic,
            from: least - margin,
            to: most + margin,
            ticks,
        }
    }

    /// Ticks at each power of ten, and between them if these are few.
    fn logarithmic(from: f64, to: f64, label: impl Fn(f64) -> String) -> Axis {
        let decades = to.log10() - from.log10();
        let (steps, every): (&[f64], i32) = match decades {
            ..2.5 => (&[1.0, 2.0, 5.0], 1),
            ..7.0 => (&[1.0], 1),
            _ => (&[1.0], 2),
        };
        let powers = (from.log10().floor() as i32..=to.log10().ceil() as i32)
            .filter(|power| power % every == 0);
        let values =
            powers.flat_map(|power| steps.iter().map(move |step| step * 10_f64.powi(power)));
        // A little tolerance, because powers are not exact.
        let within = values.filter(|value| *value >= from * 0.999 && *value <= to * 1.001);
        let ticks = within.map(|value| (value.log10(), label(value))).collect();
        Axis {
            logarithmic: true,
            from: from.log10(),
            to: to.log10(),
            ticks,
        }
    }

    /// The positions of the ticks.
    pub(crate) fn lines(&self) -> Vec<f64> {
        self.ticks.iter().map(|(position, _)| *position).collect()
    }

    /// The label of a tick.
    pub(crate) fn label(&self, position: f64) -> String {
        let tick = self.ticks.iter().find(|(at, _)| *at == position);
        tick.map(|(_, label)| label.clone()).unwrap_or_default()
    }

    /// The position of a value.
    pub(crate) fn position(&self, value: f64) -> f64 {
        if self.logarithmic {
            value.log10()
        } else {
            value
        }
    }
}

/// A size in short form: `10k`.
fn size(value: f64) -> String {
    if value >= 10_000.0 && value % 1_000.0 == 0.0 {
        format!("{}k", short(value / 1_000.0))
    } else {
        short(value)
    }
}

fn ends(values: &[f64]) -> (f64, f64) {
    let least = values.iter().copied().min_by(f64::total_cmp).unwrap_or(0.0);
    (
        least,
        values.iter().copied().max_by(f64::total_cmp).unwrap_or(1.0),
    )
}

/// The next 1, 2 or 5 times a power of ten, up or down.
fn round(value: f64, up: bool) -> f64 {
    let power = 10_f64.powf(value.log10().floor());
    let steps = [1.0, 2.0, 5.0, 10.0];
    let share = value / power;
    let found = if up {
        steps.into_iter().find(|step| *step >= share * 0.999_999)
    } else {
        steps
            .into_iter()
            .rev()
            .find(|step| *step <= share * 1.000_001)
    };
    found.unwrap_or(1.0) * power
}

#[cfg(test)]
mod tests {
    use super::Axis;
    use crate::unit::Unit;

    fn labels(axis: &Axis) -> Vec<&str> {
        axis.ticks.iter().map(|(_, label)| label.as_str()).collect()
    }

    #[test]
    fn close_values_start_at_zero() {
        let axis = Axis::of_values(&[17.0, 18.5, 23.0], Unit::Microseconds, 5.0);
        assert_eq!((axis.from, axis.to, axis.logarithmic), (0.0, 25.0, false));
        assert_eq!(
            labels(&axis),
            ["0", "5 µs", "10 µs", "15 µs", "20 µs", "25 µs"]
        );
    }

    #[test]
    fn decades_are_logarithmic() {
        let axis = Axis::of_values(&[0.5, 120_000.0], Unit::Milliseconds, 5.0);
        assert!(axis.logarithmic);
        assert_eq!(
            labels(&axis),
            ["1 ms", "10 ms", "100 ms", "1 s", "10 s", "100 s"]
        );
        let axis = Axis::of_values(&[12.0, 450.0], Unit::Count, 5.0);
        assert_eq!(labels(&axis), ["10", "20", "50", "100", "200", "500"]);
        assert_eq!(axis.position(100.0), 2.0);
    }

    #[test]
    fn settings_are_labelled_where_they_were_measured() {
        assert_eq!(
            labels(&Axis::of_setting(&[1.0, 100.0, 10_000.0, 100.0])),
            ["10k", "100", "1"]
        );
        assert_eq!(
            labels(&Axis::of_setting(&[99.0, 100.0, 10_000.0])),
            ["10k", "100"]
        );
        assert_eq!(labels(&Axis::of_setting(&[4.0])), ["4"]);
    }
}
