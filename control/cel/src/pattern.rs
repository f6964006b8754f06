//! Converts regular expressions from Go's syntax (RE2) to that of the `regex` crate, which has a
//! few more features.

use std::collections::HashMap;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use regex::{Error, Regex, RegexBuilder};

use crate::work;

/// The length of a regular expression in a schema or in CEL. A longer one is invalid.
#[doc(alias = "limit")]
const PATTERN_BYTES_MAX: usize = 32 << 10;

/// The size of a compiled regular expression in a schema or in CEL. Matching against a larger one
/// fails.
#[doc(alias = "limit")]
const COMPILED_BYTES_MAX: usize = 10 << 20;

/// The cache of compiled regular expressions for all schemas and CEL expressions. When full, it is
/// cleared, and patterns are recompiled on their next use.
#[doc(alias = "limit")]
const CACHE_BYTES_MAX: usize = 256 << 20;

/// `regex` does not report a pattern's size, only whether it is within a limit. A pattern is
/// charged the first of these sizes that it fits.
const SIZES: [usize; 3] = [128 << 10, 1 << 20, COMPILED_BYTES_MAX];

/// A few bytes of a pattern can compile to megabytes, so schemas and expressions keep only the
/// text.
static CACHE: LazyLock<RwLock<Cache>> = LazyLock::new(RwLock::default);

#[derive(Default)]
struct Cache {
    patterns: HashMap<String, Result<Arc<Regex>, Error>>,
    bytes: usize,
}

/// Checks the syntax of a pattern, without compiling it.
///
/// # Errors
/// A message if the pattern is malformed or too long.
pub fn check(pattern: &str) -> Result<(), Error> {
    match build(pattern, 0) {
        Ok(_) | Err(Error::CompiledTooBig(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The compiled pattern, from the cache if possible. Compiling is charged as [`work`].
///
/// # Errors
/// A message if the pattern is malformed, too long, or too large when compiled.
pub fn compile(pattern: &str) -> Result<Arc<Regex>, Error> {
    if let Some(known) = CACHE.read().unwrap_or_else(PoisonError::into_inner).patterns.get(pattern) {
        return known.clone();
    }
    let (mut built, mut bytes) = (Err(Error::CompiledTooBig(0)), 0);
    for size in SIZES {
        if matches!(built, Err(Error::CompiledTooBig(_))) {
            (built, bytes) = (build(pattern, size).map(Arc::new), size + pattern.len());
        }
    }
    work::charge(bytes);
    let mut cache = CACHE.write().unwrap_or_else(PoisonError::into_inner);
    if cache.bytes + bytes > CACHE_BYTES_MAX {
        *cache = Cache::default();
    }
    cache.bytes += bytes;
    cache.patterns.insert(pattern.to_owned(), built.clone());
    built
}

fn build(pattern: &str, bytes_max: usize) -> Result<Regex, Error> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(Error::Syntax(format!("the pattern is longer than {PATTERN_BYTES_MAX} bytes")));
    }
    RegexBuilder::new(&translated(pattern)).size_limit(bytes_max).dfa_size_limit(bytes_max).build()
}

/// The characters of a class such as `\d`, and whether it is negated. Go's classes are ASCII only.
fn class(letter: char) -> Option<(&'static str, bool)> {
    let of = match letter.to_ascii_lowercase() {
        'd' => "0-9",
        'w' => "0-9A-Za-z_",
        's' => r"\t\n\f\r ",
        _ => return None,
    };
    Some((of, letter.is_ascii_uppercase()))
}

fn translated(pattern: &str) -> String {
    let mut text = String::with_capacity(pattern.len());
    let mut rest = pattern.chars().peekable();
    while let Some(next) = rest.next() {
        match next {
            '[' => set(&mut text, &mut rest),
            '\\' => match rest.next() {
                Some('Q') => quoted(&mut text, &mut rest),
                Some('b') => text.push_str(r"(?-u:\b)"),
                Some(letter) => match class(letter) {
                    Some((of, false)) => text.extend(["[", of, "]"]),
                    Some((of, true)) => text.extend(["[^", of, "]"]),
                    None => escaped(&mut text, letter),
                },
                None => text.push('\\'),
            },
            other => text.push(other),
        }
    }
    text
}

/// `\<` and `\>` match the start and end of a word here. In Go they match the characters.
fn escaped(text: &mut String, letter: char) {
    if !matches!(letter, '<' | '>') {
        text.push('\\');
    }
    text.push(letter);
}

/// Copies literal text up to `\E`.
fn quoted(text: &mut String, rest: &mut Peekable<Chars<'_>>) {
    let mut literal = String::new();
    for next in rest.by_ref() {
        literal.push(next);
        if literal.ends_with("\\E") {
            literal.truncate(literal.len() - 2);
            break;
        }
    }
    text.push_str(&regex::escape(&literal));
}

/// Copies a set of characters. In Go, sets cannot be nested, subtracted or intersected.
fn set(text: &mut String, rest: &mut Peekable<Chars<'_>>) {
    text.push('[');
    if rest.next_if_eq(&'^').is_some() {
        text.push('^');
    }
    if rest.next_if_eq(&']').is_some() {
        text.push_str(r"\]");
    }
    while let Some(next) = rest.next() {
        match next {
            ']' => return text.push(']'),
            // A class such as `[:alpha:]`.
            '[' if rest.peek() == Some(&':') => {
                text.push('[');
                for letter in rest.by_ref() {
                    text.push(letter);
                    if letter == ']' {
                        break;
                    }
                }
            }
            '[' | '&' | '~' => text.extend(['\\', next]),
            '-' if text.ends_with('-') => text.push_str(r"\-"),
            '\\' => match rest.next() {
                Some(letter) => match class(letter) {
                    Some((of, false)) => text.push_str(of),
                    Some((of, true)) => text.extend(["[^", of, "]"]),
                    None => escaped(text, letter),
                },
                None => text.push('\\'),
            },
            other => text.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, fits, others) in [
            (r"^[^][ ()]+$", &["a-b"][..], &["a[", "a]", "a b"][..]),
            (r"^[]a]+$", &["]a"], &["b"]),
            (r"^[a&&b]$", &["a", "&"], &["c"]),
            (r"^[+--]$", &["+", ",", "-"], &["."]),
            (r"^[[:xdigit:]_]{2,}$", &["f_0"], &["g0"]),
            (r"^\w+$", &["a_1"], &["é", "٣"]),
            (r"^[\w.-]{1,127}$", &["a.b-c"], &["é"]),
            (r"^[\D]$", &["a", "٣"], &["1"]),
            (r"^\Qa.b\E$", &["a.b"], &["axb"]),
            (r"^\<a\>$", &["<a>"], &["a"]),
            (r"a\b", &["a é"], &["ab"]),
        ] {
            let regex = compile(pattern).unwrap();
            assert!(fits.iter().all(|text| regex.is_match(text)), "{pattern}");
            assert!(!others.iter().any(|text| regex.is_match(text)), "{pattern}");
        }
        assert!(compile("[a").is_err() && compile("(").is_err());
    }

    #[test]
    fn the_length_is_limited() {
        assert!(check(&"a".repeat(PATTERN_BYTES_MAX)).is_ok());
        assert!(check(&"a".repeat(PATTERN_BYTES_MAX + 1)).is_err());
        assert!(check("a{3}b+").is_ok() && check("[a").is_err());
    }

    proptest! {
        #[test]
        fn any_text_parses_without_panic(text in r"[\[\]^\\:&~QEbdw<a-c-]{0,24}") {
            let _ = compile(&text).is_ok();
        }
    }
}
