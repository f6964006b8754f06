//! Decoding errors.

/// Why a body cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The body is empty.
    #[error("empty data")]
    Empty,
    /// The body does not start with the magic.
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    Magic,
    /// The envelope around the object is malformed.
    #[error("the protobuf envelope is malformed: {0}")]
    Envelope(Malformed),
    /// The envelope has no `kind`.
    #[error("Object 'Kind' is missing")]
    NoKind,
    /// The envelope has no `apiVersion`.
    #[error("Object 'apiVersion' is missing")]
    NoVersion,
    /// The type is not in the table, or is never sent as a body.
    #[error("no kind \"{kind}\" is registered for version \"{api_version}\"")]
    UnknownKind {
        /// The `apiVersion` that the client sent.
        api_version: String,
        /// The `kind` that the client sent.
        kind: String,
    },
    /// A field of the object is malformed.
    #[error("{kind}{path}: {cause}")]
    Field {
        /// The object's kind.
        kind: String,
        /// The field's path in the JSON form, with a dot before it; empty for the object itself.
        path: String,
        /// Why the field is malformed.
        cause: Malformed,
    },
}

/// Why a field is malformed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Malformed {
    /// The bytes are not valid protobuf, or are truncated.
    #[error(transparent)]
    Wire(#[from] prost::DecodeError),
    /// The field is longer than its message.
    #[error("the field is truncated")]
    Truncated,
    /// The field has the wrong wire type.
    #[error("the field has the wrong wire type")]
    WireType,
    /// Messages nest too deeply.
    #[error("messages nest too deeply")]
    Depth,
    /// A string is not UTF-8.
    #[error("the string is not UTF-8")]
    Utf8,
    /// JSON cannot represent the number.
    #[error("the number is not finite")]
    Double,
    /// RFC 3339 cannot represent the time.
    #[error("the time is out of range")]
    Time,
    /// An `IntOrString` has neither type.
    #[error("neither an integer nor a string")]
    IntOrString,
    /// Embedded JSON that cannot be parsed.
    #[error("the embedded JSON cannot be parsed: {0}")]
    Json(serde_json::Error),
}

/// An error with the path of its field, relative to the message.
#[derive(Debug)]
pub(crate) struct FieldError {
    pub path: String,
    pub cause: Malformed,
}

impl FieldError {
    /// Adds a field before the path.
    pub(crate) fn below(self, name: &str) -> Self {
        Self {
            path: format!(".{name}{}", self.path),
            ..self
        }
    }

    /// Adds the index of a list before the path.
    pub(crate) fn at(self, index: usize) -> Self {
        Self {
            path: format!("[{index}]{}", self.path),
            ..self
        }
    }
}

impl<F: Into<Malformed>> From<F> for FieldError {
    fn from(cause: F) -> Self {
        Self {
            path: String::new(),
            cause: cause.into(),
        }
    }
}
