//! The API's quantities (`100m`, `1.5Gi`, `2e3`) as the integers that the kernel takes.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skep_kubernetes::Quantity as Amount;

/// In thousandths, rounded up. `None` if the text is malformed or the number too large.
pub(crate) fn milli(quantity: &Quantity) -> Option<i64> {
    rounded(quantity, Amount::millis)
}

/// In whole units (bytes, cores), rounded up. `None` if the text is malformed or the number too
/// large.
pub(crate) fn whole(quantity: &Quantity) -> Option<i64> {
    rounded(quantity, Amount::value)
}

/// Rounds away from zero, so that a negative amount stays negative.
fn rounded(quantity: &Quantity, round_up: fn(Amount) -> i64) -> Option<i64> {
    let amount = Amount::try_from(quantity).ok()?;
    let magnitude = round_up(amount.max(Amount::ZERO - amount));
    (magnitude < i64::MAX).then_some(if amount.is_negative() {
        -magnitude
    } else {
        magnitude
    })
}

/// With the largest binary suffix that keeps the exact value, such as `1536Mi`.
pub(crate) fn binary(mut number: u64) -> String {
    let suffixes = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
    let steps = suffixes.into_iter().enumerate().rev();
    let fits = |step: usize| number != 0 && number.trailing_zeros() as usize >= 10 * step;
    let (step, suffix) = steps
        .into_iter()
        .find(|(step, _)| fits(*step))
        .unwrap_or((0, ""));
    number >>= 10 * step;
    format!("{number}{suffix}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn q(text: &str) -> Quantity {
        Quantity(text.to_owned())
    }

    #[test]
    fn reads_every_form() {
        for (text, expected) in [
            ("100m", 100),
            ("1", 1000),
            ("0.5", 500),
            ("1.5Gi", 1_610_612_736_000),
            ("2e3", 2_000_000),
            ("1E", 1_000_000_000_000_000_000_000_i128),
            ("1n", 1),
            (".5", 500),
            ("-1", -1000),
        ] {
            assert_eq!(
                milli(&q(text)).map(i128::from),
                i64::try_from(expected).ok().map(i128::from),
                "{text}"
            );
        }
        assert_eq!(whole(&q("100m")), Some(1));
        assert_eq!(whole(&q("64Mi")), Some(64 << 20));
    }

    #[test]
    fn writes_binary_amounts() {
        let amounts = [0, 1000, 1 << 10, 1536 << 20, 7 << 60].map(binary);
        assert_eq!(amounts, ["0", "1000", "1Ki", "1536Mi", "7Ei"]);
    }

    #[test]
    fn rejects_invalid_quantities() {
        for text in ["", "-", ".", "1.2.3", "1x", "Mi", "1ee3", "1e99"] {
            assert_eq!(milli(&q(text)), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn never_panics(text in ".{0,24}") {
            let _ = milli(&q(&text));
        }
    }
}
