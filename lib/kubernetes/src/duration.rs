//! Durations in Go's format: `1m30s`, `-1.5h`, `200ms`. Upstream: `time.ParseDuration`.

use jiff::SignedDuration;

/// Units in nanoseconds.
const UNITS: [(&str, f64); 8] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("µs", 1e3),
    ("μs", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3600e9),
];

/// Parses a duration, to the nearest nanosecond.
///
/// # Errors
/// Go's message, if the text is malformed or the nanoseconds do not fit into an `i64`.
pub fn parse(text: &str) -> Result<SignedDuration, String> {
    let invalid = || format!("time: invalid duration \"{text}\"");
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Ok(SignedDuration::ZERO);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut nanoseconds = 0.0_f64;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(
            rest.find(|c: char| c != '.' && !c.is_ascii_digit())
                .unwrap_or(rest.len()),
        );
        let value: f64 = number.parse().map_err(|_| invalid())?;
        let end = after
            .find(|c: char| c == '.' || c.is_ascii_digit())
            .unwrap_or(after.len());
        let (unit, next) = after.split_at(end);
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration \"{text}\""));
        }
        let (_, size) = UNITS
            .into_iter()
            .find(|(known, _)| *known == unit)
            .ok_or_else(|| format!("time: unknown unit \"{unit}\" in duration \"{text}\""))?;
        nanoseconds += value * size;
        rest = next;
    }
    if nanoseconds > i64::MAX as f64 {
        return Err(invalid());
    }
    let whole = nanoseconds.round() as i64;
    Ok(SignedDuration::from_nanos(if negative {
        -whole
    } else {
        whole
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_as_in_go() {
        for (text, milliseconds) in [
            ("1s", 1_000),
            ("1m1.5s", 61_500),
            ("+2h", 7_200_000),
            ("0", 0),
            ("-5s", -5_000),
        ] {
            assert_eq!(
                parse(text),
                Ok(SignedDuration::from_millis(milliseconds)),
                "{text}"
            );
        }
        assert_eq!(parse("7µs"), Ok(SignedDuration::from_micros(7)));
        for (text, why) in [
            ("", "time: invalid duration \"\""),
            ("-", "time: invalid duration \"-\""),
            ("s", "time: invalid duration \"s\""),
            ("1.2.3s", "time: invalid duration \"1.2.3s\""),
            ("9999999h", "time: invalid duration \"9999999h\""),
            ("5", "time: missing unit in duration \"5\""),
            (
                "5parsecs",
                "time: unknown unit \"parsecs\" in duration \"5parsecs\"",
            ),
        ] {
            assert_eq!(parse(text), Err(why.to_owned()), "{text}");
        }
    }
}
