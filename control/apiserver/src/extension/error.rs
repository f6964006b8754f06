//! Call errors in client-go's wording, which users know from upstream.

use std::error::Error;
use std::io;

use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use rustls::CertificateError;

/// A call of an extension server failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// No response arrived.
    #[error("{method} \"{url}\": {reason}")]
    Unreachable {
        method: &'static str,
        url: String,
        reason: String,
    },
    /// The response has an error status.
    #[error("{message}")]
    Refused { code: StatusCode, message: String },
    /// The response is not the expected document.
    #[error("failed to decode response: {0}")]
    Malformed(#[source] serde_json::Error),
}

impl CallError {
    /// Whether the server asks for a retry, as in `k8s.io/apiserver/pkg/util/webhook`.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if matches!(code.as_u16(), 429 | 500 | 504))
    }

    pub(super) fn refused(code: StatusCode, answer: &[u8]) -> Self {
        let status: Option<Status> = skep_codec::from_slice(answer).ok();
        if let Some(message) = status
            .filter(|status| status.status.is_some())
            .and_then(|status| status.message)
        {
            return Self::Refused { code, message };
        }
        let text = String::from_utf8_lossy(answer);
        let text = if answer.is_empty() {
            "unknown"
        } else {
            text.trim()
        };
        let message = match code {
            StatusCode::BAD_REQUEST => {
                "the server rejected our request for an unknown reason".to_owned()
            }
            StatusCode::UNAUTHORIZED => {
                "the server has asked for the client to provide credentials".to_owned()
            }
            StatusCode::NOT_FOUND => "the server could not find the requested resource".to_owned(),
            StatusCode::METHOD_NOT_ALLOWED => {
                "the server does not allow this method on the requested resource".to_owned()
            }
            StatusCode::CONFLICT => "the server reported a conflict".to_owned(),
            StatusCode::UNPROCESSABLE_ENTITY => {
                "the server rejected our request due to an error in our request".to_owned()
            }
            StatusCode::TOO_MANY_REQUESTS => {
                "the server has received too many requests and has asked us to try again later"
                    .to_owned()
            }
            StatusCode::SERVICE_UNAVAILABLE => {
                "the server is currently unable to handle the request".to_owned()
            }
            StatusCode::GATEWAY_TIMEOUT => {
                let words = "the server was unable to return a response in the time allotted, but may still be \
                             processing the request";
                words.to_owned()
            }
            code if code.is_server_error() => {
                format!(
                    "an error on the server ({text:?}) has prevented the request from succeeding"
                )
            }
            StatusCode::FORBIDDEN
            | StatusCode::NOT_ACCEPTABLE
            | StatusCode::UNSUPPORTED_MEDIA_TYPE => text.to_owned(),
            code => format!(
                "the server responded with the status code {} but did not return more information",
                code.as_u16()
            ),
        };
        Self::Refused { code, message }
    }
}

/// The connection failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("dial tcp {0}: i/o timeout")]
    Timeout(String),
    #[error("dial tcp {0}: {text}", text = connect_text(.1))]
    Connect(String, #[source] io::Error),
    #[error("{text}", text = handshake_text(.0))]
    Handshake(#[source] io::Error),
    #[error("{0}")]
    Other(String),
}

fn connect_text(error: &io::Error) -> String {
    // An error without an errno comes from the resolver.
    match error.raw_os_error() {
        Some(_) => format!("connect: {}", system_text(error)),
        None => "lookup: no such host".to_owned(),
    }
}

/// The system's error text without Rust's additions, as other Kubernetes clients print it.
pub(crate) fn system_text(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error")
        .next()
        .unwrap_or_default()
        .to_lowercase()
}

fn handshake_text(error: &io::Error) -> String {
    let cause = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(cause)) = cause else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
            _ => system_text(error),
        };
    };
    let why = match cause {
        // A CA of the same name may have another key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "certificate signed by unknown authority".to_owned()
        }
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => {
            "certificate has expired or is not yet valid".to_owned()
        }
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            let names = |name: &String| {
                let inner = name
                    .split_once('(')
                    .and_then(|(_, rest)| rest.strip_suffix(')'))
                    .unwrap_or(name);
                inner.trim_matches('"').to_owned()
            };
            let names: Vec<String> = presented.iter().map(names).collect();
            format!(
                "certificate is valid for {}, not {}",
                names.join(", "),
                expected.to_str()
            )
        }
        other => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}

/// Whether the server closed the connection before it responded.
pub(super) fn is_closed(error: &hyper_util::client::legacy::Error) -> bool {
    let mut cause: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(error) = cause {
        let by_http = |error: &hyper::Error| {
            error.is_incomplete_message() || error.is_canceled() || error.is_closed()
        };
        let by_system = |error: &io::Error| {
            use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
            matches!(
                error.kind(),
                BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof
            )
        };
        if error.downcast_ref().is_some_and(by_http) || error.downcast_ref().is_some_and(by_system)
        {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The first informative cause.
pub(super) fn reason(error: &hyper_util::client::legacy::Error) -> String {
    let mut cause: &(dyn Error + 'static) = error;
    loop {
        if cause.is::<DialError>() {
            return cause.to_string();
        }
        match cause.source() {
            Some(source) => cause = source,
            None => break,
        }
    }
    match (
        cause.downcast_ref::<hyper::Error>(),
        cause.downcast_ref::<io::Error>(),
    ) {
        (Some(error), _) if error.is_incomplete_message() => "EOF".to_owned(),
        (_, Some(error)) if error.kind() == io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
        (_, Some(error)) => system_text(error),
        _ => cause.to_string(),
    }
}
