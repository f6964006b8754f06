//! Request paths.

use std::borrow::Cow;

use percent_encoding::{percent_decode_str, percent_encode_byte};

/// The normal form of a path (RFC 3986, 6.2.2): without `.` and `..`, and without escapes of
/// characters that need none. `None` if it does not begin with `/`, if an escape is incomplete, or
/// if it has `.` or `..` beside an escaped slash, about which backends disagree.
#[must_use]
pub fn normalize(path: &str) -> Option<Cow<'_, str>> {
    if path.starts_with('/') && !path.contains('%') && !path.contains("/.") {
        return Some(path.into());
    }
    let mut pieces = path.strip_prefix('/')?.split('%');
    let mut decoded = pieces.next()?.to_owned();
    for piece in pieces {
        let (digits, rest) = piece
            .split_at_checked(2)
            .filter(|(digits, _)| !digits.starts_with('+'))?;
        match u8::from_str_radix(digits, 16).ok()? {
            byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => {
                decoded.push(byte.into());
            }
            _ => decoded.extend(["%", &digits.to_ascii_uppercase()]),
        }
        decoded.push_str(rest);
    }
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            segment if segment.split("%2F").any(|part| matches!(part, "." | "..")) => return None,
            segment => segments.push(segment),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("." | "..")) {
        segments.push("");
    }
    Some(format!("/{}", segments.join("/")).into())
}

/// Whether [`normalize`] accepts a path, and changes only its escapes.
#[must_use]
pub fn is_resolved(path: &str) -> bool {
    normalize(path).is_some_and(|normal| percent_decode_str(&normal).eq(percent_decode_str(path)))
}

/// The form in which paths are compared, as in nginx: also without escapes of `/` and of other
/// characters that a path may have, and without repeated slashes. A backend that decodes more than
/// the proxy thus never gets a path that belongs to another rule. `path` is normalized.
#[must_use]
pub fn canonical(path: &str) -> Cow<'_, str> {
    if path.bytes().all(is_plain) && !path.contains("//") {
        return path.into();
    }
    let mut text = String::with_capacity(path.len());
    for byte in percent_decode_str(path) {
        match byte {
            b'/' if text.ends_with('/') => {}
            byte if is_plain(byte) => text.push(byte.into()),
            byte => text.push_str(percent_encode_byte(byte)),
        }
    }
    text.into()
}

/// The length of the prefix of `path` that corresponds to `prefix_len` bytes of its canonical form.
pub(crate) fn prefix_len_in(path: &str, prefix_len: usize) -> usize {
    let mut bytes = percent_decode_str(path);
    let mut taken = 0;
    let mut follows_slash = false;
    let mut at = 0;
    while let Some(byte) = bytes.next().filter(|_| taken < prefix_len) {
        at += if path.as_bytes().get(at) == Some(&b'%') {
            3
        } else {
            1
        };
        taken += if byte == b'/' {
            usize::from(!follows_slash)
        } else if is_plain(byte) {
            1
        } else {
            3
        };
        follows_slash = byte == b'/';
    }
    at
}

/// Whether a path may have a character without an escape (RFC 3986, 3.3).
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/".contains(&byte)
}
