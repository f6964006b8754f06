//! Converts regular expressions from Go's syntax (RE2) to that of the `regex` crate, which has a
//! few more features.

use std::collections::HashMap;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::LazyLock;

use parking_lot::RwLock;
use skep_regex::{Budget, Error, Exhausted, Options, Regex};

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

/// The steps for compiling a regular expression in a schema or in CEL. Matching against one that
/// needs more fails.
#[doc(alias = "limit")]
const COMPILE_STEPS_MAX: usize = 1 << 24;

/// The [`work`] of one step of compiling or matching.
const STEP_BYTES: usize = 4;
/// The overhead of an entry of the cache.
const ENTRY_BYTES: usize = 1 << 10;

/// A few bytes of a pattern can compile to megabytes, so schemas and expressions keep only the
/// text.
static CACHE: LazyLock<RwLock<Cache>> = LazyLock::new(RwLock::default);

#[derive(Default)]
struct Cache {
    patterns: HashMap<String, Result<Regex, Error>>,
    bytes: usize,
}

/// Checks the syntax of a pattern, without compiling it.
///
/// # Errors
/// A message if the pattern is malformed or too long.
pub fn check(pattern: &str) -> Result<(), Error> {
    skep_regex::check(&translated(pattern)?)
}

/// The compiled pattern, from the cache if possible. Compiling is charged as [`work`].
///
/// # Errors
/// A message if the pattern is malformed, too long, or too expensive.
pub fn compile(pattern: &str) -> Result<Regex, Error> {
    if let Some(known) = CACHE.read().patterns.get(pattern) {
        return known.clone();
    }
    let mut budget = Budget::new(COMPILE_STEPS_MAX);
    let built = Regex::new(
        &translated(pattern)?,
        Options::new(COMPILED_BYTES_MAX),
        &mut budget,
    );
    work::charge((COMPILE_STEPS_MAX - budget.left()) * STEP_BYTES);
    let bytes = ENTRY_BYTES + pattern.len() + built.as_ref().map_or(0, Regex::memory_bytes);
    let mut cache = CACHE.write();
    let evicted = (cache.bytes + bytes > CACHE_BYTES_MAX).then(|| std::mem::take(&mut *cache));
    cache.bytes += bytes;
    cache.patterns.insert(pattern.to_owned(), built.clone());
    // The lock first.
    drop((cache, evicted));
    built
}

/// Runs a search with the [`work`] that is left, and charges it. `None` if that is not enough.
pub fn search<T>(search: impl FnOnce(&mut Budget) -> Result<T, Exhausted>) -> Option<T> {
    let steps = work::left_bytes() / STEP_BYTES;
    let mut budget = Budget::new(steps);
    let found = search(&mut budget).ok();
    work::charge(if found.is_some() {
        (steps - budget.left()) * STEP_BYTES
    } else {
        usize::MAX
    });
    found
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

fn translated(pattern: &str) -> Result<String, Error> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(Error::Syntax(format!(
            "the pattern is longer than {PATTERN_BYTES_MAX} bytes"
        )));
    }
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
    Ok(text)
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
    text.push_str(&skep_regex::escape(&literal));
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
            let is_match =
                |text: &&str| search(|budget| regex.is_match(text.as_bytes(), budget)).unwrap();
            assert!(fits.iter().all(is_match), "{pattern}");
            assert!(!others.iter().any(is_match), "{pattern}");
        }
        assert!(matches!(compile("[a"), Err(Error::Syntax(_))));
        assert!(matches!(compile("("), Err(Error::Syntax(_))));
    }

    #[test]
    fn the_length_is_limited() {
        assert!(check(&"a".repeat(PATTERN_BYTES_MAX)).is_ok());
        let error = check(&"a".repeat(PATTERN_BYTES_MAX + 1))
            .unwrap_err()
            .to_string();
        assert!(error.contains("the pattern is longer than"), "{error}");
        assert!(check("a{3}b+").is_ok());
        assert!(matches!(check("[a"), Err(Error::Syntax(_))));
    }

    #[test]
    fn searches_share_the_work_of_their_object() {
        let regex = compile("^a+$").unwrap();
        let _meter = work::Meter::start(1_000 * STEP_BYTES);
        assert_eq!(
            [(); 2].map(|()| search(|budget| regex.is_match(&[b'a'; 100], budget))),
            [Some(true), None]
        );
        assert!(work::is_exhausted());
    }

    #[test]
    fn large_patterns_of_the_usual_kinds_compile() {
        for pattern in [
            r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,256}$",
            r"(?i)^[\s\S]{0,1000}$",
            r"^(\w{1,63}\.){0,127}$",
        ] {
            compile(pattern).unwrap();
        }
    }

    proptest! {
        #[test]
        fn any_text_parses_without_panic(text in r"[\[\]^\\:&~QEbdw<a-c-]{0,24}") {
            let _ = compile(&text).is_ok();
        }
    }
}
