//! The bytes of the stored objects, by who is charged for them (ADR 406).

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use skep_registry::Registry;

use crate::object::{self, Cached};

/// Who is charged for an object.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Payer<'a> {
    /// A namespace, for its objects that no node has written.
    Namespace(&'a str),
    /// A node or a join token, by its user name.
    Credential(&'a str),
    /// The same, for its objects in one namespace. The name is empty for the cluster scope.
    CredentialIn(&'a str, &'a str),
    /// All nodes that have joined with a token, by the token's user name.
    JoinedWith(&'a str),
}

/// The bytes of one resource's objects.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) total: u64,
    /// Only the payers that have objects.
    payers: HashMap<Box<str>, u64>,
}

impl<'a> Payer<'a> {
    /// The payers of an object, with its annotation [`skep_shares::CHARGED_TO`]. Only
    /// administrators' grants let others write at the cluster scope, where they have no share.
    pub(crate) fn all(namespace: Option<&'a str>, charged_to: Option<&'a str>) -> Vec<Self> {
        let Some(charged_to) = charged_to else {
            return Vec::from_iter(namespace.map(Self::Namespace));
        };
        let mut names = charged_to.splitn(2, ',');
        let credential = names.next().unwrap_or_default();
        let mut payers = vec![
            Self::Credential(credential),
            Self::CredentialIn(credential, namespace.unwrap_or_default()),
        ];
        payers.extend(names.map(Self::JoinedWith));
        payers
    }

    /// A namespace's name has none of the separators.
    pub(super) fn key(self) -> Cow<'a, str> {
        match self {
            Self::Namespace(name) => name.into(),
            Self::Credential(user) => format!(":{user}").into(),
            Self::CredentialIn(user, namespace) => format!("{namespace}/{user}").into(),
            Self::JoinedWith(token) => format!(",{token}").into(),
        }
    }
}

impl Usage {
    pub(super) fn of(&self, key: &str) -> u64 {
        self.payers.get(key).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, object: &Cached) {
        let bytes = object.bytes().len() as u64;
        self.total += bytes;
        for key in keys(object) {
            match self.payers.get_mut(&*key) {
                Some(own) => *own += bytes,
                None => drop(self.payers.insert(key.into(), bytes)),
            }
        }
    }

    pub(super) fn remove(&mut self, object: &Cached) {
        let bytes = object.bytes().len() as u64;
        self.total -= bytes;
        for key in keys(object) {
            match self.payers.get_mut(&*key) {
                Some(own) if *own > bytes => *own -= bytes,
                _ => drop(self.payers.remove(&*key)),
            }
        }
    }
}

/// One slot for each kind of stored object. The cache has a copy of an object for each version, and
/// of an Event for both its groups.
pub(super) fn charged_slots(registry: &Registry) -> Vec<usize> {
    let mut prefixes = HashSet::new();
    let stored = registry.resources().iter().filter(|it| it.is_stored());
    let first = stored.filter(|resource| prefixes.insert(object::prefix(resource)));
    first.map(|resource| resource.slot).collect()
}

fn keys(object: &Cached) -> impl Iterator<Item = Cow<'_, str>> {
    let namespace = object.key.split_once('/').map(|(namespace, _)| namespace);
    let payers = Payer::all(namespace, object.selectable.charged_to.as_deref());
    payers.into_iter().map(Payer::key)
}
