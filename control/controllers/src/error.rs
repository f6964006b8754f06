//! Reconcile errors.

/// Why a reconcile failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The API server rejected the request or was unreachable.
    #[error("{verb} {object}")]
    Api {
        /// The verb, e.g. `create`.
        verb: &'static str,
        /// The object, e.g. `Pod default/web-x`.
        object: String,
        /// The client's error.
        source: Box<kube::Error>,
    },
    /// The object is invalid and must be changed.
    #[error("{object}: {message}")]
    Unusable {
        /// The object.
        object: String,
        /// The error message.
        message: String,
    },
    /// A cloud plugin call failed.
    #[error(transparent)]
    Cloud(#[from] crate::cloud::client::Error),
    /// Another object has the name. The name contains a hash, so incrementing `collisionCount`
    /// yields a new one.
    #[error("the name of {object} is taken")]
    NameTaken {
        /// The object that was to be created.
        object: String,
    },
}

impl skep_reconcile::ReconcileError for Error {
    /// Whether a concurrent write changed or deleted the object, or created one with the same name.
    fn is_transient(&self) -> bool {
        self.is_conflict()
            || self.is_already_exists()
            || self.is_not_found()
            || matches!(self, Self::NameTaken { .. })
    }
}

impl Error {
    /// A failed request.
    pub(crate) fn api(verb: &'static str, object: String, source: kube::Error) -> Self {
        Self::Api {
            verb,
            object,
            source: Box::new(source),
        }
    }

    fn status(&self) -> Option<&kube::core::Status> {
        match self {
            Self::Api { source, .. } => match source.as_ref() {
                kube::Error::Api(status) => Some(status),
                _ => None,
            },
            Self::Unusable { .. } | Self::NameTaken { .. } | Self::Cloud(_) => None,
        }
    }

    /// The object has changed since it was read.
    pub(crate) fn is_conflict(&self) -> bool {
        self.status().is_some_and(kube::core::Status::is_conflict)
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status().is_some_and(kube::core::Status::is_not_found)
    }

    pub(crate) fn is_already_exists(&self) -> bool {
        self.status()
            .is_some_and(kube::core::Status::is_already_exists)
    }

    /// A node has no room for a volume.
    pub(crate) fn is_out_of_storage(&self) -> bool {
        self.status()
            .is_some_and(|status| status.code == http::StatusCode::INSUFFICIENT_STORAGE)
    }

    /// The namespace is being deleted, so nothing can be created in it.
    pub(crate) fn is_namespace_terminating(&self) -> bool {
        self.status()
            .and_then(|status| status.details.as_ref())
            .is_some_and(|details| {
                details
                    .causes
                    .iter()
                    .any(|cause| cause.reason == "NamespaceTerminating")
            })
    }

    /// The API server's message, for conditions and events.
    pub(crate) fn answer(&self) -> String {
        match self {
            Self::Api { source, .. } => skep_informer::describe(source),
            Self::Unusable { message, .. } => message.clone(),
            Self::NameTaken { .. } | Self::Cloud(_) => self.to_string(),
        }
    }
}
