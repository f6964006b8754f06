//! `Warning` headers.

use std::sync::Arc;

use http::{HeaderValue, Response, header};
use parking_lot::Mutex;

use crate::response::Body;

/// The total size of the warnings in a response. Upstream drops the rest too.
const BYTES_MAX: usize = 4 * 1024;
/// More warnings would not fit. This bounds the search for repeated ones.
const COUNT_MAX: usize = 256;

/// The warnings of a request. Clones share them. Each text is sent once, even if a write is
/// retried.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub(crate) fn add(&self, text: impl Into<String>) {
        let text = text.into();
        let mut texts = self.0.lock();
        if !text.is_empty() && texts.len() < COUNT_MAX && !texts.contains(&text) {
            texts.push(text);
        }
    }

    pub(crate) fn extend(&self, texts: impl IntoIterator<Item = String>) {
        texts.into_iter().for_each(|text| self.add(text));
    }

    /// Adds a header for each text. Skips texts that are not valid in a header.
    pub(crate) fn write(&self, response: &mut Response<Body>) {
        let mut room = BYTES_MAX;
        for text in self.0.lock().iter() {
            let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
            let Some(rest) = room.checked_sub(quoted.len()) else {
                return;
            };
            room = rest;
            if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{quoted}\"")) {
                response.headers_mut().append(header::WARNING, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::full;

    #[test]
    fn warnings_are_quoted_and_not_repeated() {
        let warnings = Warnings::default();
        warnings.extend([
            "unknown field \"a\"".to_owned(),
            "unknown field \"a\"".to_owned(),
            String::new(),
        ]);
        warnings.add("two\nlines");
        warnings.add("x".repeat(BYTES_MAX));
        let mut response = Response::new(full(""));
        warnings.write(&mut response);
        let told: Vec<_> = response.headers().get_all(header::WARNING).iter().collect();
        assert_eq!(told, ["299 - \"unknown field \\\"a\\\"\""]);
    }
}
