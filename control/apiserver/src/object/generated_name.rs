//! Names from a prefix and a random suffix.

use rand::RngExt;

/// Letters and digits that do not form words.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_LEN: usize = 5;
const PREFIX_LEN_MAX: usize = 63 - SUFFIX_LEN;

/// Adds a random suffix to a prefix.
pub(crate) fn generate_name(prefix: &str) -> String {
    let mut rng = rand::rng();
    let suffix = (0..SUFFIX_LEN)
        .map(|_| char::from(SUFFIX_ALPHABET[rng.random_range(0..SUFFIX_ALPHABET.len())]));
    prefix.chars().take(PREFIX_LEN_MAX).chain(suffix).collect()
}
