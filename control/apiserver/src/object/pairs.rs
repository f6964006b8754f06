//! Names and values in one allocation. Every cached object has such lists.

use std::fmt;

/// Each text follows its length: one byte, or [`LONG`] and four bytes in little-endian order.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Pairs(Box<[u8]>);

/// The shortest length that does not fit in one byte.
const LONG: u8 = u8::MAX;

impl Pairs {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value)
    }

    /// All pairs in the order in which they were added.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut rest = &*self.0;
        std::iter::from_fn(move || Some((text(&mut rest)?, text(&mut rest)?)))
    }
}

/// Removes the first text from `rest`.
fn text<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let (len, after) = match rest.split_first()? {
        (&LONG, after) => after
            .split_first_chunk()
            .map(|(len, after)| (u32::from_le_bytes(*len) as usize, after))?,
        (&len, after) => (usize::from(len), after),
    };
    let (text, after) = after.split_at_checked(len)?;
    *rest = after;
    std::str::from_utf8(text).ok()
}

impl<'a> FromIterator<(&'a str, &'a str)> for Pairs {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(pairs: I) -> Self {
        let mut bytes = Vec::new();
        for text in pairs.into_iter().flat_map(|(name, value)| [name, value]) {
            match u8::try_from(text.len()) {
                Ok(len) if len < LONG => bytes.push(len),
                _ => {
                    bytes.push(LONG);
                    // The size limit of bodies is far below 4 GiB.
                    bytes.extend_from_slice(
                        &u32::try_from(text.len()).unwrap_or(u32::MAX).to_le_bytes(),
                    );
                }
            }
            bytes.extend_from_slice(text.as_bytes());
        }
        Self(bytes.into())
    }
}

impl fmt::Debug for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_found() {
        let long = "x".repeat(255);
        let given = [
            ("a", "1"),
            ("", "nameless"),
            ("b", ""),
            ("ü", "a\0b"),
            (&long, &long[..254]),
        ];
        let pairs: Pairs = given.into_iter().collect();
        assert_eq!(pairs.iter().collect::<Vec<_>>(), given);
        assert_eq!(
            (pairs.get("ü"), pairs.get("b"), pairs.get("c")),
            (Some("a\0b"), Some(""), None)
        );
        assert_eq!(Pairs::default().iter().next(), None);
        assert_eq!(
            format!("{:?}", Pairs::from_iter([("a", "1"), ("b", "")])),
            r#"{"a": "1", "b": ""}"#
        );
    }
}
