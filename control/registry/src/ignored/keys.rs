//! Rules out keys of compact JSON without parsing it.

use memchr::{memchr_iter, memmem};
use serde::de::IgnoredAny;

/// A text, and a Bloom filter of the last four bytes of its keys.
pub(super) struct Keys<'a> {
    json: &'a [u8],
    endings: [u64; 64],
}

impl<'a> Keys<'a> {
    pub(super) fn of(json: &'a [u8]) -> Self {
        let mut endings = [0_u64; 64];
        for colon in memchr_iter(b':', json) {
            if let Some((word, bit)) = json.get(..colon.saturating_sub(1)).and_then(position)
                && let Some(word) = endings.get_mut(word)
            {
                *word |= bit;
            }
        }
        Self { json, endings }
    }

    /// False if no value of one of `parents` has one of `keys`, at any depth. Both are written as
    /// in a row.
    pub(super) fn may_have(&self, parents: Option<&str>, keys: &str) -> bool {
        let is_in = |value: &[u8]| {
            self.needles(keys)
                .any(|key| memmem::find(value, key.as_bytes()).is_some())
        };
        let Some(parents) = parents else {
            return is_in(self.json);
        };
        self.needles(parents).any(|parent| {
            self.needles(keys).next().is_some() && values_after(self.json, &parent).any(is_in)
        })
    }

    /// The texts to search for, of those patterns that pass the filter.
    fn needles(&self, patterns: &str) -> impl Iterator<Item = String> {
        patterns
            .split('|')
            .filter_map(move |pattern| match pattern.strip_suffix('*') {
                Some(prefix) => Some(["\"", prefix].concat()),
                None => position(pattern.as_bytes())
                    .is_none_or(|(word, bit)| {
                        self.endings.get(word).is_none_or(|word| *word & bit != 0)
                    })
                    .then(|| ["\"", pattern, "\":"].concat()),
            })
    }
}

/// The word and the bit of the filter for a key. `None` if the key is too short.
fn position(key: &[u8]) -> Option<(usize, u64)> {
    let hash = u32::from_le_bytes(*key.last_chunk()?).wrapping_mul(0x9e37_79b1) >> 20;
    Some(((hash / 64) as usize, 1 << (hash % 64)))
}

/// The outermost values that follow a key, so each byte is read once.
fn values_after<'a>(mut rest: &'a [u8], key: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let finder = memmem::Finder::new(key);
    std::iter::from_fn(move || {
        let text = rest.get(finder.find(rest)? + key.len()..)?;
        let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
        let len = if matches!(values.next(), Some(Ok(_))) {
            values.byte_offset()
        } else {
            text.len()
        };
        rest = text.get(len..)?;
        text.get(..len)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_only_below_its_parent() {
        let keys = Keys::of(
            concat!(
                r#"[{"httpGet":{"port":1},"ports":[{"protocol":"TCP"}]},"#,
                r#"{"httpGet":{"a":"}","b/c":1}}]"#
            )
            .as_bytes(),
        );
        assert!(!keys.may_have(Some("httpGet"), "protocol"));
        assert!(keys.may_have(Some("grpc|ports"), "mode|protocol"));
        assert!(keys.may_have(Some("httpGet"), "a") && keys.may_have(Some("httpGet"), "b/*"));
        assert!(keys.may_have(None, "protocol") && !keys.may_have(None, "TCP|c*"));
    }
}
