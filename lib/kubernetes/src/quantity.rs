//! Kubernetes quantities such as `100m`, `1.5Gi` and `12e6`, exact to a billionth.
//! Upstream: `k8s.io/apimachinery/pkg/api/resource`.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Add, Sub};
use std::str::FromStr;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

/// Quantities are stored in billionths.
const NANO: i128 = 1_000_000_000;

/// Why a quantity cannot be parsed, in upstream's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The text is not a number with a suffix.
    #[error(
        "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
    )]
    Format,
    /// The suffix is unknown.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

/// An amount of a resource. As upstream, it rounds fractions of a billionth up, and limits amounts
/// to 2^63 - 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Quantity {
    nanos: i128,
}

impl Quantity {
    /// Zero.
    pub const ZERO: Self = Self { nanos: 0 };
    const MAX_NANOS: i128 = i64::MAX as i128 * NANO;

    /// From a whole number.
    #[must_use]
    pub const fn from_value(value: i64) -> Self {
        Self {
            nanos: value as i128 * NANO,
        }
    }

    /// From thousandths.
    #[must_use]
    pub const fn from_millis(millis: i64) -> Self {
        Self {
            nanos: millis as i128 * (NANO / 1000),
        }
    }

    /// From billionths.
    #[must_use]
    pub const fn from_nanos(nanos: i64) -> Self {
        Self {
            nanos: nanos as i128,
        }
    }

    /// The amount, rounded up to a whole number.
    #[must_use]
    pub fn value(self) -> i64 {
        self.scaled_up(NANO)
    }

    /// The amount in thousandths, rounded up.
    #[must_use]
    pub fn millis(self) -> i64 {
        self.scaled_up(NANO / 1000)
    }

    /// Whether it is a whole number.
    #[must_use]
    pub const fn is_whole(self) -> bool {
        self.nanos % NANO == 0
    }

    /// Whether it is below zero.
    #[must_use]
    pub const fn is_negative(self) -> bool {
        self.nanos < 0
    }

    /// Whether it is zero.
    #[must_use]
    pub const fn is_zero(self) -> bool {
        self.nanos == 0
    }

    /// Formats with the largest binary suffix that keeps the exact value, such as `1536Mi`, rounded
    /// up to a whole number. Amounts below 1024 are decimal.
    #[must_use]
    pub fn in_binary(self) -> String {
        let mut number = self.value();
        if (-1023..1024).contains(&number) {
            return self.to_string();
        }
        let mut suffix = "";
        for next in ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"] {
            if number % 1024 != 0 {
                break;
            }
            (number, suffix) = (number / 1024, next);
        }
        format!("{number}{suffix}")
    }

    fn scaled_up(self, unit: i128) -> i64 {
        let whole = self.nanos.div_euclid(unit) + i128::from(self.nanos.rem_euclid(unit) != 0);
        i64::try_from(whole).unwrap_or(if whole < 0 { i64::MIN } else { i64::MAX })
    }

    fn capped(nanos: i128) -> Self {
        Self {
            nanos: nanos.clamp(-Self::MAX_NANOS, Self::MAX_NANOS),
        }
    }
}

/// The canonical form of a quantity: `1000m` becomes `1`, `0.5` becomes `500m`, `1.5Gi` becomes
/// `1536Mi`. Binary suffixes stay binary. Quantities with an exponent and malformed ones stay as
/// they are.
#[must_use]
pub fn canonical_quantity(text: String) -> String {
    let exponent = text.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-' || c == '+');
    if exponent.len() < text.len() && exponent.ends_with(['e', 'E']) {
        return text;
    }
    let unsigned = text.trim().strip_prefix(['-', '+']).unwrap_or(text.trim());
    match text.trim().parse::<Quantity>() {
        // Upstream reads a missing number as 0: templates with an empty value produce `Mi`.
        Err(_)
            if !text.trim().is_empty()
                && unit(unsigned.strip_prefix('.').unwrap_or(unsigned)).is_ok() =>
        {
            "0".to_owned()
        }
        Err(_) => text,
        // A whole amount keeps its exact value with a binary suffix.
        Ok(amount) if text.trim_end().ends_with('i') && amount.is_whole() => amount.in_binary(),
        Ok(amount) => amount.to_string(),
    }
}

impl Add for Quantity {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self::capped(self.nanos.saturating_add(other.nanos))
    }
}

impl Sub for Quantity {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self::capped(self.nanos.saturating_sub(other.nanos))
    }
}

impl std::iter::Sum for Quantity {
    fn sum<I: Iterator<Item = Self>>(iter: I) -> Self {
        iter.fold(Self::ZERO, Add::add)
    }
}

impl TryFrom<&ApiQuantity> for Quantity {
    type Error = QuantityError;

    fn try_from(api: &ApiQuantity) -> Result<Self, QuantityError> {
        api.0.parse()
    }
}

impl From<Quantity> for ApiQuantity {
    fn from(quantity: Quantity) -> Self {
        Self(quantity.to_string())
    }
}

/// Decimal, with the largest suffix that keeps the exact value: `100m`, `3`, `12k`.
impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return f.write_str("0");
        }
        let steps = [
            ("n", 0),
            ("u", 3),
            ("m", 6),
            ("", 9),
            ("k", 12),
            ("M", 15),
            ("G", 18),
            ("T", 21),
            ("P", 24),
            ("E", 27),
        ];
        let fits = |exponent: u32| self.nanos % 10_i128.pow(exponent) == 0;
        let (suffix, exponent) = steps
            .into_iter()
            .rev()
            .find(|(_, exponent)| fits(*exponent))
            .unwrap_or(("n", 0));
        write!(f, "{}{suffix}", self.nanos / 10_i128.pow(exponent))
    }
}

impl FromStr for Quantity {
    type Err = QuantityError;

    fn from_str(text: &str) -> Result<Self, QuantityError> {
        let negative = text.starts_with('-');
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let digits = unsigned
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(unsigned.len());
        let (number, suffix) = unsigned.split_at(digits);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(QuantityError::Format);
        }
        let magnitude = scaled(whole, fraction, unit(suffix)?);
        Ok(Self::capped(if negative { -magnitude } else { magnitude }))
    }
}

/// The factor of a suffix.
#[derive(Clone, Copy)]
enum Unit {
    Decimal(i32),
    Binary(u32),
}

fn unit(suffix: &str) -> Result<Unit, QuantityError> {
    Ok(match suffix {
        "n" => Unit::Decimal(-9),
        "u" => Unit::Decimal(-6),
        "m" => Unit::Decimal(-3),
        "" => Unit::Decimal(0),
        "k" => Unit::Decimal(3),
        "M" => Unit::Decimal(6),
        "G" => Unit::Decimal(9),
        "T" => Unit::Decimal(12),
        "P" => Unit::Decimal(15),
        "E" => Unit::Decimal(18),
        "Ki" => Unit::Binary(10),
        "Mi" => Unit::Binary(20),
        "Gi" => Unit::Binary(30),
        "Ti" => Unit::Binary(40),
        "Pi" => Unit::Binary(50),
        "Ei" => Unit::Binary(60),
        _ => match suffix.strip_prefix(['e', 'E']) {
            Some(exponent) => {
                let exponent: i32 = exponent.parse().map_err(|_| exponent_error(exponent))?;
                Unit::Decimal(exponent)
            }
            None if suffix
                .bytes()
                .all(|b| b"eEinumkKMGTP+-0123456789".contains(&b)) =>
            {
                return Err(QuantityError::Suffix);
            }
            None => return Err(QuantityError::Format),
        },
    })
}

fn exponent_error(exponent: &str) -> QuantityError {
    let digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    if digits.bytes().all(|b| b.is_ascii_digit()) {
        QuantityError::Suffix
    } else {
        QuantityError::Format
    }
}

/// `whole.fraction` times the unit in billionths, rounded up and limited to the largest value.
fn scaled(whole: &str, fraction: &str, unit: Unit) -> i128 {
    let (decimal, factor) = match unit {
        Unit::Decimal(exponent) => (exponent, 1),
        Unit::Binary(shift) => (0, 1_i128 << shift),
    };
    let whole = whole.trim_start_matches('0');
    // More than 28 digits exceed the limit anyway. With up to 34 digits, the product with a power
    // of two or ten is exact.
    if whole.len() > 28 {
        return Quantity::MAX_NANOS;
    }
    let (kept, dropped) = fraction
        .split_at_checked(15.min(34 - whole.len()))
        .unwrap_or((fraction, ""));
    let rest = dropped.bytes().any(|b| b != b'0');
    let mut mantissa: i128 = 0;
    for digit in whole.bytes().chain(kept.bytes()) {
        mantissa = mantissa
            .saturating_mul(10)
            .saturating_add(i128::from(digit - b'0'));
    }
    if mantissa == 0 {
        return i128::from(rest);
    }
    let exponent = decimal
        .saturating_add(9)
        .saturating_sub(i32::try_from(kept.len()).unwrap_or(0));
    let mut amount = mantissa;
    match exponent.cmp(&0) {
        Ordering::Less => {
            // Multiply first, so that binary units keep their fraction.
            let divisor = 10_i128.checked_pow(exponent.unsigned_abs());
            let Some(product) = amount.checked_mul(factor) else {
                return Quantity::MAX_NANOS;
            };
            amount = divisor.map_or(1, |d| product / d + i128::from(product % d != 0));
        }
        Ordering::Equal | Ordering::Greater => {
            let scale = 10_i128
                .checked_pow(exponent.unsigned_abs())
                .unwrap_or(i128::MAX);
            amount = amount.saturating_mul(scale).saturating_mul(factor);
        }
    }
    amount
        .saturating_add(i128::from(rest))
        .min(Quantity::MAX_NANOS)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn q(text: &str) -> Quantity {
        text.parse().unwrap()
    }

    #[test]
    fn canonical_form_matches_upstream() {
        let cases = [
            ("1000m", "1"),
            ("0.1", "100m"),
            ("3072Mi", "3Gi"),
            ("1.5Gi", "1536Mi"),
            ("0.5Ki", "512"),
            ("3072", "3072"),
            ("1000", "1k"),
            ("100Mi", "100Mi"),
            ("1024", "1024"),
            ("0", "0"),
            ("12e6", "12e6"),
            ("2E", "2E"),
            ("much", "much"),
            ("Mi", "0"),
            (".", "0"),
            ("", ""),
        ];
        for (given, written) in cases {
            assert_eq!(canonical_quantity(given.to_owned()), written, "{given}");
            assert_eq!(canonical_quantity(written.to_owned()), written);
        }
    }

    #[test]
    fn suffixes_multiply() {
        assert_eq!(q("100m").millis(), 100);
        assert_eq!(q("0.1"), q("100m"));
        assert_eq!(q("1.5Gi").value(), 1_610_612_736);
        assert_eq!(q("1Ki").value(), 1024);
        assert_eq!(q("12e6"), q("12M"));
        assert_eq!(q("1E3"), q("1k"));
        assert_eq!(q("1E").value(), 1_000_000_000_000_000_000);
        assert_eq!(q("1e-3"), q("1m"));
        assert_eq!(q(".5"), q("500m"));
        assert_eq!(q("5."), q("5"));
        assert_eq!(q("-3").value(), -3);
        assert_eq!(q("1m").value(), 1);
        assert_eq!(q("0.0000000001"), q("1n"));
        assert!(q("1Gi") > q("1G"));
        assert_eq!(q("9999999999999999999999"), q("9Ei") + q("9Ei"));
    }

    #[test]
    fn malformed_quantities_are_refused() {
        for text in [
            "", ".", "a", "1.2.3", "1 Gi", "--1", "1Gib", "Gi", "1,5", "1é",
        ] {
            assert_eq!(
                text.parse::<Quantity>(),
                Err(QuantityError::Format),
                "{text}"
            );
        }
        for text in ["1i", "1mm", "1K", "1e+"] {
            assert_eq!(
                text.parse::<Quantity>(),
                Err(QuantityError::Suffix),
                "{text}"
            );
        }
    }

    #[test]
    fn prints_the_shortest_decimal_form() {
        for (text, printed) in [
            ("1000m", "1"),
            ("1500m", "1500m"),
            ("12000", "12k"),
            ("0", "0"),
            ("1Ki", "1024"),
        ] {
            assert_eq!(q(text).to_string(), printed);
        }
    }

    #[test]
    fn binary_amounts_keep_their_suffix() {
        for (text, printed) in [
            ("1.5Gi", "1536Mi"),
            ("1Ki", "1Ki"),
            ("0", "0"),
            ("100m", "100m"),
            ("1023", "1023"),
        ] {
            assert_eq!(q(text).in_binary(), printed);
        }
    }

    proptest! {
        #[test]
        fn any_text_parses_without_panic(text in "\\PC*") {
            let _ = text.parse::<Quantity>();
        }

        #[test]
        fn any_number_with_a_suffix_parses(text in "[+-]?[0-9]{1,30}(\\.[0-9]{0,30})?([numkMGTPE]|[KMGTPE]i|[eE][+-]?[0-9]{1,3})?") {
            prop_assert!(text.parse::<Quantity>().is_ok());
        }

        #[test]
        fn printed_quantities_parse_to_the_same(nanos in -Quantity::MAX_NANOS..Quantity::MAX_NANOS) {
            let quantity = Quantity { nanos };
            prop_assert_eq!(quantity.to_string().parse::<Quantity>().unwrap(), quantity);
        }
    }
}
