//! Error messages for people.

use std::error::Error;

/// Formats an error and its sources on one line, for events, conditions and terminals.
///
/// An API error is reduced to the server's message, because its `Display` includes the whole
/// response. A source is left out if its parent's message already ends with it.
#[must_use]
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in std::iter::successors(Some(error), |&error| error.source()) {
        let boxed = || cause.downcast_ref::<Box<kube::Error>>().map(AsRef::as_ref);
        if let Some(kube::Error::Api(status)) = cause.downcast_ref().or_else(boxed) {
            parts.push(status.message.clone());
            break;
        }
        let part = cause.to_string();
        if parts
            .last()
            .is_none_or(|last| !last.ends_with(&format!(": {part}")))
        {
            parts.push(part);
        }
    }
    parts.join(": ")
}

#[cfg(test)]
mod tests {
    use super::describe;

    #[derive(Debug, thiserror::Error)]
    #[error("client error (Connect)")]
    struct Connect(#[source] std::io::Error);

    #[test]
    fn a_transport_error_names_each_cause_once() {
        let error = kube::Error::Service(Box::new(Connect(
            std::io::ErrorKind::ConnectionRefused.into(),
        )));
        assert_eq!(
            describe(&error),
            "ServiceError: client error (Connect): connection refused"
        );
    }
}
