//! Annotations of a request for the audit log.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::user::UserInfo;

/// The annotations that a request's steps add to its audit events. Clones share them. Empty, and
/// free, if the request is not recorded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Annotations(Option<Arc<Mutex<Noted>>>);

#[derive(Debug, Default)]
pub(crate) struct Noted {
    pub annotations: BTreeMap<String, String>,
    /// Whether the event has the request's object.
    has_request: bool,
    pub impersonated: Option<Arc<UserInfo>>,
}

impl Annotations {
    /// For a request that is recorded. `has_request` says whether its events have its object.
    pub(crate) fn kept(has_request: bool) -> Self {
        Self(Some(Arc::new(Mutex::new(Noted {
            has_request,
            ..Noted::default()
        }))))
    }

    /// Whether the request is recorded.
    pub(crate) fn are_kept(&self) -> bool {
        self.0.is_some()
    }

    /// Adds an annotation. The first value of a key stays.
    pub(crate) fn add(&self, key: impl Into<String>, value: impl Into<String>) {
        self.with(|noted| {
            noted
                .annotations
                .entry(key.into())
                .or_insert_with(|| value.into())
                .len()
        });
    }

    /// Adds an annotation with contents of the request, if the event may have them.
    pub(crate) fn add_contents(&self, key: impl Into<String>, value: impl FnOnce() -> String) {
        if self.with(|noted| noted.has_request) == Some(true) {
            self.add(key, value());
        }
    }

    /// The request continues as another user.
    pub(crate) fn impersonate(&self, user: &Arc<UserInfo>) {
        self.with(|noted| noted.impersonated = Some(Arc::clone(user)));
    }

    pub(crate) fn with<T>(&self, note: impl FnOnce(&mut Noted) -> T) -> Option<T> {
        self.0.as_ref().map(|noted| note(&mut noted.lock()))
    }
}
