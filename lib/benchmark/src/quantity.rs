//! Human-readable numbers.

use crate::unit::Unit;

/// Four significant digits, or all before the point.
pub(crate) fn number(value: f64) -> String {
    if value == 0.0 || !value.is_finite() {
        return format!("{value:.0}");
    }
    let magnitude = value.abs().log10().floor() as i32;
    let decimals = usize::try_from((3 - magnitude).clamp(0, 6)).unwrap_or(0);
    format!("{value:.decimals$}")
}

/// Up to three significant digits, without trailing zeros, with thousands separators.
pub(crate) fn short(value: f64) -> String {
    let magnitude = if value == 0.0 {
        0
    } else {
        value.abs().log10().floor() as i32
    };
    let decimals = usize::try_from((2 - magnitude).clamp(0, 6)).unwrap_or(0);
    let text = format!("{value:.decimals$}");
    let (whole, part) = text.split_once('.').unwrap_or((&text, ""));
    let part = part.trim_end_matches('0');
    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index).is_multiple_of(3) && grouped != "-" {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    if part.is_empty() {
        grouped
    } else {
        format!("{grouped}.{part}")
    }
}

/// A value with the unit that makes it short: `17 µs`, `1.5 GiB`.
pub(crate) fn scaled(value: f64, unit: Unit) -> String {
    let steps: &[(f64, &str)] = match unit {
        Unit::Nanoseconds | Unit::Microseconds | Unit::Milliseconds | Unit::Seconds => {
            &[(1.0, "ns"), (1e3, "µs"), (1e6, "ms"), (1e9, "s")]
        }
        Unit::Bytes | Unit::Mebibytes => &[
            (1.0, "B"),
            (1024.0, "KiB"),
            (1_048_576.0, "MiB"),
            (1_073_741_824.0, "GiB"),
        ],
        Unit::PerSecond => &[(1.0, "/s"), (1e3, "k/s"), (1e6, "M/s"), (1e9, "G/s")],
        Unit::Gigabits => &[(1e-3, "Mbit/s"), (1.0, "Gbit/s")],
        Unit::Count | Unit::Connections => &[(1.0, "")],
        Unit::Ratio => &[(1.0, "×")],
    };
    let factor = match unit {
        Unit::Microseconds => 1e3,
        Unit::Milliseconds => 1e6,
        Unit::Seconds => 1e9,
        Unit::Mebibytes => 1_048_576.0,
        _ => 1.0,
    };
    let base = value * factor;
    // A little less than a step counts as one, so that rounding does not print 1,000 µs.
    let fits = |(size, _): &&(f64, &str)| base.abs() >= size * 0.9995;
    let (size, name) = steps
        .iter()
        .rev()
        .find(fits)
        .or(steps.first())
        .copied()
        .unwrap_or((1.0, ""));
    let number = short(base / size);
    let close = matches!(
        unit,
        Unit::Count | Unit::Connections | Unit::Ratio | Unit::PerSecond
    );
    if value == 0.0 {
        "0".to_owned()
    } else if close {
        format!("{number}{name}")
    } else {
        format!("{number} {name}")
    }
}

#[cfg(test)]
mod tests {
    use super::{number, scaled, short};
    use crate::unit::Unit;

    #[test]
    fn numbers_have_the_digits_that_matter() {
        let found = [0.0, 17.2534, 1_234_567.8, 0.001_234_56, 999.96, -3.5].map(number);
        assert_eq!(
            found,
            ["0", "17.25", "1234568", "0.001235", "1000.0", "-3.500"]
        );
        let found = [0.0, 100_000.0, 1_234.0, 12.0, 0.5, 123_456_789.0, -1_500.0].map(short);
        assert_eq!(
            found,
            [
                "0",
                "100,000",
                "1,234",
                "12",
                "0.5",
                "123,456,789",
                "-1,500"
            ]
        );
    }

    #[test]
    fn units_are_those_that_make_numbers_short() {
        let cases = [
            (17.0, Unit::Microseconds, "17 µs"),
            (1_500.0, Unit::Microseconds, "1.5 ms"),
            (999.9, Unit::Microseconds, "1 ms"),
            (120.0, Unit::Seconds, "120 s"),
            (0.25, Unit::Nanoseconds, "0.25 ns"),
            (2_048.0, Unit::Mebibytes, "2 GiB"),
            (31_000.0, Unit::PerSecond, "31k/s"),
            (1.05, Unit::Ratio, "1.05×"),
            (12.0, Unit::Count, "12"),
            (0.0, Unit::Seconds, "0"),
        ];
        for (value, unit, expected) in cases {
            assert_eq!(scaled(value, unit), expected);
        }
    }
}
