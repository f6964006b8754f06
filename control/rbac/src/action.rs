//! Requests as rules see them.

/// The verb and object of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action<'a> {
    /// A request for a resource.
    Resource {
        /// `get`, `list`, `deletecollection`, …
        verb: &'a str,
        /// API group; empty for the core group.
        group: &'a str,
        /// Plural name.
        resource: &'a str,
        /// For example `status` or `log`; empty for the resource itself.
        subresource: &'a str,
        /// `None` for cluster-scoped resources.
        namespace: Option<&'a str>,
        /// `None` for collections.
        name: Option<&'a str>,
    },
    /// A request for any other path.
    Path {
        /// In lower case, such as `get`.
        verb: &'a str,
        /// The whole path.
        path: &'a str,
    },
}

impl<'a> Action<'a> {
    /// The namespace of the resource.
    #[must_use]
    pub fn namespace(&self) -> Option<&'a str> {
        match self {
            Self::Resource { namespace, .. } => *namespace,
            Self::Path { .. } => None,
        }
    }

    /// The same object with another verb.
    #[must_use]
    pub fn with_verb(self, verb: &'a str) -> Self {
        match self {
            Self::Resource {
                group,
                resource,
                subresource,
                namespace,
                name,
                ..
            } => Self::Resource {
                verb,
                group,
                resource,
                subresource,
                namespace,
                name,
            },
            Self::Path { path, .. } => Self::Path { verb, path },
        }
    }
}
