//! Go's `encoding/json` behaviour for text and numbers that `serde_json` reads differently.

use serde_json::Value;

/// Up to this size, a float holds every integer exactly.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

/// The length of an escape such as `\u00e9`.
const ESCAPE_LEN: usize = 6;

/// Replaces each byte that is not UTF-8, and each escaped surrogate without a partner, with U+FFFD.
/// Clients send them when they cut a string in the middle of a character.
pub(crate) fn well_formed(json: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len());
    for chunk in json.utf8_chunks() {
        let mut rest = chunk.valid().as_bytes();
        while let Some(first) = rest.first() {
            let len = match code_unit(rest, 0) {
                Some(0xd800..0xdc00)
                    if matches!(code_unit(rest, ESCAPE_LEN), Some(0xdc00..0xe000)) =>
                {
                    2 * ESCAPE_LEN
                }
                Some(_) => ESCAPE_LEN,
                None if *first == b'\\' => 2,
                None => 1,
            };
            let (taken, after) = rest.split_at(len.min(rest.len()));
            let is_lone = len == ESCAPE_LEN && matches!(code_unit(taken, 0), Some(0xd800..0xe000));
            out.extend_from_slice(if is_lone {
                "\u{fffd}".as_bytes()
            } else {
                taken
            });
            rest = after;
        }
        out.extend_from_slice("\u{fffd}".repeat(chunk.invalid().len()).as_bytes());
    }
    out
}

/// The UTF-16 code unit that is escaped at an offset.
fn code_unit(text: &[u8], at: usize) -> Option<u16> {
    let digits = text.get(at..at + ESCAPE_LEN)?.strip_prefix(b"\\u")?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// Turns whole floats into integers. Go writes `3.0` as `3`, so integer fields accept it wherever
/// upstream reads the body untyped first. Java's Gson reads all untyped numbers as floats.
pub(crate) fn use_integers(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(use_integers),
        Value::Object(fields) => fields.values_mut().for_each(use_integers),
        Value::Number(number) if number.is_f64() => {
            if let Some(whole) = number
                .as_f64()
                .filter(|float| float.fract() == 0.0 && float.abs() <= EXACT_MAX)
            {
                *number = (whole as i64).into();
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn broken_characters_are_replaced() {
        let text =
            well_formed(b"[\"\xe9\xe2\x82x\\ud800\\udc00\\udc00\", \"\\\\ud800\\u00e9\\ud83d\"]");
        let expected = json!([
            "\u{fffd}\u{fffd}\u{fffd}x\u{10000}\u{fffd}",
            "\\ud800\u{e9}\u{fffd}"
        ]);
        assert_eq!(serde_json::from_slice::<Value>(&text).unwrap(), expected);
    }

    #[test]
    fn only_exact_whole_floats_become_integers() {
        let mut value = json!({"a": [3.0, -1e3, 0.5, 1e21, "3.0"]});
        use_integers(&mut value);
        assert_eq!(value, json!({"a": [3, -1000, 0.5, 1e21, "3.0"]}));
    }
}
