use std::path::PathBuf;

/// Why a node could not get an identity.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file could not be read or written.
    #[error("{verb} {path}")]
    File {
        /// `read`, `write`.
        verb: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The input is invalid.
    #[error("{what}: {why}")]
    Malformed {
        /// The input, for example a file name.
        what: String,
        /// Why it is invalid.
        why: String,
    },
    /// No API server is known.
    #[error("no API server is known: give the address of one with --server")]
    NoServer,
    /// No CA is configured.
    #[error(
        "unknown cluster CA: give its hash with --ca-cert-hash (`skep token create --print-join-command` \
         prints it), or its certificate with --ca-file"
    )]
    NoTrust,
    /// The server's CA does not match the given hash.
    #[error(
        "the CA of {server} has the hash {found}, which does not match --ca-cert-hash: \
         wrong cluster, or a man-in-the-middle attack"
    )]
    WrongCa {
        /// The server's address.
        server: String,
        /// The hash of the server's CA.
        found: String,
    },
    /// There is no certificate, and no token to request one with.
    #[error(
        "this node has no valid certificate for the cluster: give a bootstrap token with --token (`skep token create`)"
    )]
    NoToken,
    /// The server does not know the token.
    #[error(
        "the cluster does not accept the bootstrap token {id}: it is mistyped, was deleted, or has expired; \
         create another with `skep token create`"
    )]
    TokenRefused {
        /// The token's public part.
        id: String,
    },
    /// The CA did not sign the server's certificate.
    #[error(
        "{server} does not belong to the cluster: its certificate is not signed by the cluster CA"
    )]
    Untrusted {
        /// The server's address.
        server: String,
        /// The TLS error.
        source: Box<kube::Error>,
    },
    /// The API cannot be reached, or it returned an error.
    #[error("{verb}")]
    Api {
        /// The operation, for example `request a certificate`.
        verb: &'static str,
        /// The API's error.
        source: Box<kube::Error>,
    },
    /// The server did not respond in time.
    #[error("the API server {server} does not respond")]
    Timeout {
        /// The server's address.
        server: String,
    },
    /// A certificate request was denied, or breaks its signer's rules.
    #[error("the certificate request {name} was refused: {why}")]
    RequestRefused {
        /// The request's name.
        name: String,
        /// The reason in its status.
        why: String,
    },
    /// A certificate request was neither approved nor denied in time.
    #[error(
        "the certificate request {name} is still pending: see `kubectl get csr {name}`, approve it with `kubectl certificate approve {name}`"
    )]
    Unanswered {
        /// The request's name.
        name: String,
    },
    /// The signer still uses a retired CA.
    #[error("the certificate is from a retired CA: restart the cluster's signer with the new keys")]
    RetiredSigner,
    /// A key or a certificate request could not be created.
    #[error("create a certificate request")]
    Key(#[from] rcgen::Error),
    /// The TLS configuration is invalid.
    #[error("TLS configuration")]
    Tls(#[from] rustls::Error),
}

impl Error {
    /// Converts the error of an API call.
    pub(crate) fn api(server: &str, verb: &'static str, source: kube::Error) -> Self {
        let source = Box::new(source);
        if matches!(
            tls_error(&*source),
            Some(rustls::Error::InvalidCertificate(_))
        ) {
            Self::Untrusted {
                server: server.to_owned(),
                source,
            }
        } else {
            Self::Api { verb, source }
        }
    }

    /// Whether a retry may succeed: the server was not reached or not ready.
    pub(crate) fn is_transient(&self) -> bool {
        let Self::Api { source, .. } = self else {
            return matches!(self, Self::Timeout { .. });
        };
        match &**source {
            kube::Error::Api(status) => status.code >= 500 || status.code == 429,
            _ => true,
        }
    }

    pub(crate) fn malformed(what: impl Into<String>, why: impl ToString) -> Self {
        Self::Malformed {
            what: what.into(),
            why: why.to_string(),
        }
    }
}

/// The TLS error among the causes of an error.
pub(crate) fn tls_error<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a rustls::Error> {
    let inner = |cause: &&'a (dyn std::error::Error + 'static)| match cause
        .downcast_ref::<std::io::Error>()
    {
        // The `source` of an I/O error skips the error that it wraps.
        Some(io) => io.get_ref().map(|inner| inner as _),
        None => cause.source(),
    };
    std::iter::successors(Some(error), inner).find_map(|cause| cause.downcast_ref())
}
