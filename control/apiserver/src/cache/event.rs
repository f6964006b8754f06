//! A change, as it is sent to watchers.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::Change;
use crate::object::watch_event::EventKind;

/// The number of forms whose bytes are the same for all watchers: whole objects and metadata, each
/// in JSON and in protobuf.
const SHARED_FORMS: usize = 4;

/// An event in the queues of watchers. They share its encoded forms, which are freed after the last
/// watcher has sent them.
#[derive(Debug)]
pub(crate) struct Event {
    pub change: Arc<Change>,
    lines: [[OnceLock<Bytes>; 3]; SHARED_FORMS],
}

impl Event {
    pub(super) fn of(change: Arc<Change>) -> Self {
        Self {
            change,
            lines: Default::default(),
        }
    }

    /// The encoded line of the event in a form. The first caller makes it.
    pub(crate) fn line(&self, form: usize, kind: EventKind, make: impl FnOnce() -> Bytes) -> Bytes {
        match self.lines.get(form) {
            Some(lines) => lines[kind as usize].get_or_init(make).clone(),
            None => make(),
        }
    }
}
