//! What each link has used of its quota. Services keep what they have, and new ones get the rest.

use std::collections::{HashMap, HashSet};

use skep_multicluster::LinkSpec;

use crate::objects::ObjectKey;

/// The use of one link.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The endpoints of each imported Service.
    by_service: HashMap<ObjectKey, usize>,
    endpoints: usize,
    /// The Services that have got less than they wanted.
    short: HashSet<ObjectKey>,
}

impl Usage {
    /// Adds what an earlier run has imported.
    pub(super) fn restore(&mut self, service: ObjectKey, endpoints: usize) {
        *self.by_service.entry(service).or_default() += endpoints;
        self.endpoints += endpoints;
    }

    /// Returns the endpoints that a Service may have, or `None` if it may not be imported.
    pub(super) fn grant(
        &mut self,
        link: &LinkSpec,
        service: &ObjectKey,
        wanted: usize,
    ) -> Option<usize> {
        self.release(service);
        let room = link.max_endpoints.saturating_sub(self.endpoints);
        let granted = (self.by_service.len() < link.max_services).then_some(wanted.min(room));
        if let Some(granted) = granted {
            self.restore(service.clone(), granted);
        }
        if granted != Some(wanted) {
            self.short.insert(service.clone());
        }
        granted
    }

    pub(super) fn release(&mut self, service: &ObjectKey) {
        self.endpoints -= self.by_service.remove(service).unwrap_or(0);
        self.short.remove(service);
    }

    /// Whether a Service has got less than it wanted.
    pub(super) fn is_short(&self) -> bool {
        !self.short.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imported_services_keep_their_room() {
        let link = LinkSpec {
            max_services: 2,
            max_endpoints: 10,
            ..LinkSpec::default()
        };
        let [a, b, c] = ["a", "b", "c"].map(|name| ObjectKey::new("shop", name));
        let mut usage = Usage::default();
        usage.restore(c.clone(), 6);

        assert_eq!(usage.grant(&link, &a, 5), Some(4));
        assert_eq!(usage.grant(&link, &b, 0), None);
        assert_eq!(usage.grant(&link, &c, 7), Some(6));
        assert!(usage.is_short());

        usage.release(&c);
        assert_eq!(usage.grant(&link, &a, 5), Some(5));
        assert_eq!(usage.grant(&link, &b, 5), Some(5));
        assert!(!usage.is_short());
    }
}
