//! Parsers for the values of command-line flags, shared by the crates that declare flags.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;
use std::time::Duration;

/// A flag's value that cannot be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text is not a duration, or is negative.
    #[error("invalid duration {0:?}: expected e.g. 90s, 30m or 24h")]
    Duration(String),
    /// The text is not `FIRST-LAST`, or the range is empty or starts below `min`.
    #[error("expected a range within {min}-65535")]
    Ports {
        /// The lowest port that is allowed.
        min: u16,
    },
}

/// Parses a duration such as 90s, 24h or 1m30s.
///
/// # Errors
/// The duration has no unit, is negative, or is too long.
pub fn duration(text: &str) -> Result<Duration, Error> {
    let signed = text.parse::<jiff::SignedDuration>().ok();
    signed
        .and_then(|signed| signed.try_into().ok())
        .ok_or_else(|| Error::Duration(text.to_owned()))
}

/// Parses `FIRST-LAST`, an inclusive range of ports.
///
/// # Errors
/// The range is malformed or empty, or starts below `MIN`.
pub fn ports<const MIN: u16>(text: &str) -> Result<RangeInclusive<u16>, Error> {
    let range = text
        .split_once('-')
        .and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
    range
        .filter(|range| *range.start() >= MIN && !range.is_empty())
        .ok_or(Error::Ports { min: MIN })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_have_a_minimum_and_an_order() {
        let parsed =
            ["1024-65535", "1023-2000", "2001-2000", "2000"].map(|text| ports::<1024>(text).ok());
        assert_eq!(parsed, [Some(1024..=65535), None, None, None]);
    }

    #[test]
    fn durations_have_a_unit() {
        assert_eq!(duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("24h1m"), Ok(Duration::from_secs(86_460)));
        for bad in [
            "",
            "5",
            "m",
            "5d",
            "-1s",
            "99999999999999999999s",
            "9999999999999999999h",
        ] {
            assert_eq!(duration(bad), Err(Error::Duration(bad.to_owned())));
        }
    }
}
