//! The string formats of OpenAPI that upstream validates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use base64::Engine as _;
use jiff::SignedDuration;
use jiff::civil::{Date, DateTime};
use jiff::fmt::temporal::Pieces;
use regex::Regex;

use crate::url;

macro_rules! pattern {
    ($name:ident, $text:expr) => {
        #[expect(clippy::disallowed_methods, reason = "a constant")]
        static $name: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new($text).ok());
    };
}

pattern!(
    UUID,
    r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$"
);
pattern!(
    UUID3,
    r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?3[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}$"
);
pattern!(
    UUID4,
    r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?4[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"
);
pattern!(
    UUID5,
    r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"
);
pattern!(HEX_COLOR, r"^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$");
pattern!(
    RGB_COLOR,
    r"^rgb\(\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*,\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*,\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*\)$"
);
pattern!(SSN, r"^\d{3}[- ]?\d{2}[- ]?\d{4}$");
pattern!(OBJECT_ID, r"^[0-9a-fA-F]{24}$");
pattern!(
    MAC,
    r"^([0-9a-fA-F]{2}([:-][0-9a-fA-F]{2}){5}|[0-9a-fA-F]{4}(\.[0-9a-fA-F]{4}){2})$"
);
pattern!(EMAIL, r"^[^\s@<>]+@[^\s@<>]+$");
pattern!(
    HOST,
    r"^([A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?\.)*[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?\.?$"
);
pattern!(
    DATE_TIME,
    r"(?i)^\d{4}-\d\d-\d\dT\d\d:\d\d:[0-5]\d(\.\d+)?(Z|[+-]\d\d:\d\d)$"
);
pattern!(
    DURATION,
    r"^[-+]?((\d+(\.\d*)?|\.\d+)\s*(ns|us|µs|ms|s|m|h|d|w|seconds?|minutes?|hours?|days?|weeks?|milliseconds?|micros?|nanos?)\s*)+$"
);

fn is(pattern: &Option<Regex>, text: &str) -> bool {
    pattern
        .as_ref()
        .is_some_and(|pattern| pattern.is_match(text))
}

/// Whether upstream validates the format.
#[must_use]
pub fn is_known(name: &str) -> bool {
    const KNOWN: &[&str] = &[
        "bsonobjectid",
        "uri",
        "email",
        "hostname",
        "ipv4",
        "ipv6",
        "cidr",
        "mac",
        "uuid",
        "uuid3",
        "uuid4",
        "uuid5",
        "isbn",
        "isbn10",
        "isbn13",
        "creditcard",
        "ssn",
        "hexcolor",
        "rgbcolor",
        "byte",
        "password",
        "date",
        "duration",
        "datetime",
    ];
    KNOWN.contains(&name.replace('-', "").as_str())
        || matches!(name, "k8s-short-name" | "k8s-long-name")
}

/// Whether a string has the format. Unknown formats match every string.
#[must_use]
pub fn matches(text: &str, name: &str) -> bool {
    match name.replace('-', "").as_str() {
        "bsonobjectid" => is(&OBJECT_ID, text),
        "uri" => url::check(text).is_ok(),
        "email" => is(&EMAIL, text),
        "hostname" => text.len() <= 255 && is(&HOST, text),
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.contains(':') && text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => is_cidr(text),
        "mac" => is(&MAC, text),
        "uuid" => is(&UUID, text),
        "uuid3" => is(&UUID3, text),
        "uuid4" => is(&UUID4, text),
        "uuid5" => is(&UUID5, text),
        "isbn" => is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10(text),
        "isbn13" => is_isbn13(text),
        "creditcard" => is_credit_card(text),
        "ssn" => is(&SSN, text),
        "hexcolor" => is(&HEX_COLOR, text),
        "rgbcolor" => is(&RGB_COLOR, text),
        "byte" => base64::engine::general_purpose::STANDARD
            .decode(text)
            .is_ok(),
        "date" => date(text).is_some(),
        "datetime" => rfc3339(text).is_some(),
        "duration" => text == "0" || is(&DURATION, text),
        "k8sshortname" => skep_registry::dns1123_label(text).is_empty(),
        "k8slongname" => skep_registry::dns1123_subdomain(text).is_empty(),
        _ => true,
    }
}

pub(crate) fn date(text: &str) -> Option<Date> {
    text.parse().ok().filter(|_| text.len() == 10)
}

fn rfc3339(text: &str) -> Option<Pieces<'_>> {
    if is(&DATE_TIME, text) {
        Pieces::parse(text).ok()
    } else {
        None
    }
}

/// Parses an RFC 3339 time, and converts it to UTC. A [`jiff::Timestamp`] cannot hold the last day
/// of the year 9999, whose last second is the expiry of certificates that never expire.
pub(crate) fn date_time(text: &str) -> Option<DateTime> {
    let pieces = rfc3339(text)?;
    let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    pieces
        .date()
        .to_datetime(pieces.time()?)
        .checked_sub(offset)
        .ok()
}

fn is_cidr(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else {
        return false;
    };
    let (Ok(address), Ok(bits)) = (address.parse::<IpAddr>(), bits.parse::<u8>()) else {
        return false;
    };
    bits <= if address.is_ipv4() { 32 } else { 128 }
}

fn digits(text: &str) -> Vec<u32> {
    text.chars()
        .filter(|c| !matches!(c, '-' | ' '))
        .map(|c| c.to_digit(10).unwrap_or(99))
        .collect()
}

fn is_isbn13(text: &str) -> bool {
    let digits = digits(text);
    let sum: u32 = digits
        .iter()
        .enumerate()
        .map(|(i, digit)| digit * if i % 2 == 0 { 1 } else { 3 })
        .sum();
    digits.len() == 13 && digits.iter().all(|digit| *digit < 10) && sum.is_multiple_of(10)
}

fn is_isbn10(text: &str) -> bool {
    let mut digits = digits(text);
    if text.ends_with(['X', 'x'])
        && let Some(last) = digits.last_mut()
    {
        *last = 10;
    }
    let fine = digits
        .iter()
        .enumerate()
        .all(|(i, digit)| *digit < 10 || (i == 9 && *digit == 10));
    let sum: u32 = digits
        .iter()
        .zip((1..=10).rev())
        .map(|(digit, weight)| digit * weight)
        .sum();
    digits.len() == 10 && fine && sum.is_multiple_of(11)
}

/// Thirteen to sixteen digits, with a valid Luhn check digit.
fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(10)).collect();
    let luhn = |(i, digit): (usize, &u32)| match i % 2 {
        0 => *digit,
        _ => digit * 2 / 10 + digit * 2 % 10,
    };
    (13..=16).contains(&digits.len())
        && digits.iter().rev().enumerate().map(luhn).sum::<u32>() % 10 == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_and_refuse() {
        let cases = [
            ("ipv4", "10.0.0.1", "10.0.0"),
            ("ipv6", "fd00::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
            ("date", "2026-01-31", "2026-01-32"),
            ("date-time", "2026-01-31T10:00:00Z", "2026-01-31"),
            (
                "date-time",
                "9999-12-31T23:59:59.999999999-01:00",
                "2026-01-31T10:00Z",
            ),
            (
                "date-time",
                "2026-01-31t10:00:00.5+01:00",
                "2026-01-31T10:00:00",
            ),
            ("duration", "1h30m", "one hour"),
            ("uuid", "6ba7b810-9dad-11d1-80b4-00c04fd430c8", "6ba7b810"),
            ("byte", "YWJj", "a b"),
            ("uri", "https://example.com/a", "http://#%blah$#@"),
            ("hostname", "a.example.com", "-a"),
            ("email", "a@example.com", "a"),
            ("mac", "00:11:22:33:44:55", "00:11"),
            ("isbn", "978-0321751041", "978-0321751042"),
            ("isbn10", "0321751043", "0321751044"),
            ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
            ("hexcolor", "#fff", "#ffff"),
            ("rgbcolor", "rgb(1, 2, 3)", "rgb(1, 2)"),
        ];
        for (name, good, bad) in cases {
            assert!(is_known(name) && matches(good, name), "{name} {good}");
            assert!(!matches(bad, name), "{name} {bad}");
        }
        assert!(matches("anything", "colour") && !is_known("colour"));
    }
}
