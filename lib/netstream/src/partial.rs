//! Acknowledgements that leave out some namespaces, so that other pods do not wait for those.

use crate::v1::Partial;

/// Namespaces whose Services a node may leave out when it acknowledges a revision. If more are
/// behind, all pods wait for them.
#[doc(alias = "limit")]
pub const BEHIND_NAMESPACES_MAX: usize = 64;

impl Partial {
    /// A revision that is in force for all namespaces.
    #[must_use]
    pub fn whole(revision: u64) -> Self {
        Self {
            revision,
            behind: Vec::new(),
        }
    }

    /// The revision in force for the namespace with this [hash](crate::hash), or with `None` for
    /// all. 0 if it is unknown.
    #[must_use]
    pub fn revision_for(&self, namespace: Option<u64>) -> u64 {
        let is_behind = namespace.map_or(!self.behind.is_empty(), |own| self.behind.contains(&own));
        if is_behind { 0 } else { self.revision }
    }

    /// What holds for both. With too many namespaces, that is revision 0.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        for namespace in other.behind {
            if let Err(at) = self.behind.binary_search(&namespace) {
                self.behind.insert(at, namespace);
            }
            if self.behind.len() > BEHIND_NAMESPACES_MAX {
                return Self::default();
            }
        }
        Self {
            revision: self.revision.min(other.revision),
            ..self
        }
    }
}
