//! Encoded watch events: one JSON document per line.

use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    Added,
    Modified,
    Deleted,
}

impl EventKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

/// The text around the name of the kind, before the object.
const AROUND_KIND: [&[u8]; 2] = [b"{\"type\":\"", b"\",\"object\":"];
const END: &[u8] = b"}\n";

/// `{"type":…,"object":…}` and a line feed. The object may consist of several parts.
pub(crate) fn line(kind: &str, object: &[&[u8]]) -> Bytes {
    let [before, after] = AROUND_KIND;
    let mut parts = vec![before, kind.as_bytes(), after];
    parts.extend(object);
    parts.push(END);
    parts.concat().into()
}

/// The position of the object in a [`line`].
pub(crate) fn object_in(kind: &str, line: &Bytes) -> std::ops::Range<usize> {
    let [before, after] = AROUND_KIND;
    before.len() + kind.len() + after.len()..line.len() - END.len()
}
