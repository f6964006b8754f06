//! TLS settings towards clients and backends.

use std::sync::{Arc, LazyLock};

use http::HeaderValue;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::Ticketer;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use skep_httproute::{BackendTls, ClientValidation, Part, certified_key, trust_anchors};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(skep_tls::provider()));
static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

/// The fallback certificate for Ingresses. No client trusts it, so each process has its own.
pub(crate) static SELF_SIGNED: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let mut params = rcgen::CertificateParams::new(["ingress.local".to_owned()]).ok()?;
    params.distinguished_name.push(
        rcgen::DnType::CommonName,
        "Skep default ingress certificate",
    );
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).ok()?;
    certified_key(&params.self_signed(&key).ok()?.pem(), &key.serialize_pem())
        .ok()
        .map(Arc::new)
});

/// The TLS settings of a part. An entry is `None` if its CA bundle is unusable.
pub(crate) struct Configs {
    /// For listeners without validation, if the part has any with TLS.
    plain: Option<Frontend>,
    validating: Vec<Option<Frontend>>,
    backends: Vec<Option<Arc<ClientConfig>>>,
    /// The certificate that the part's listeners present to backends.
    pub(crate) client_certificate: Option<Arc<SingleCertAndKey>>,
}

/// The settings of listeners. Each has its own ticket key, so no session is resumed with another
/// validation.
pub(crate) struct Frontend {
    config: ServerConfig,
    validation: Option<(Fingerprint, Arc<dyn ClientCertVerifier>)>,
    is_optional: bool,
}

/// Equal for validations that accept the same clients.
pub(crate) type Fingerprint = [u8; 32];

/// The result of a validation.
pub(crate) struct ClientCertificate {
    pub(crate) validation: Fingerprint,
    /// `SUCCESS`, `FAILED` or `NONE`, as in ingress-nginx.
    pub(crate) verdict: HeaderValue,
    /// The subject of a valid certificate.
    pub(crate) subject: Option<HeaderValue>,
}

/// Reads the node's CA certificates. Must be called before the proxy is confined.
pub(crate) fn load_system_roots() {
    LazyLock::force(&SYSTEM_ROOTS);
}

impl Configs {
    pub(crate) fn new(part: &Part) -> Self {
        let identity = part
            .frontend
            .client_certificate
            .as_ref()
            .and_then(|it| certified_key(&it.chain, &it.key).ok());
        Self {
            plain: part
                .listeners
                .iter()
                .any(|listener| listener.tls)
                .then(|| Frontend::new(None))
                .flatten(),
            validating: part
                .frontend
                .validations
                .iter()
                .map(|it| Frontend::new(Some(it)))
                .collect(),
            backends: part.backend_tls.iter().map(client_config).collect(),
            client_certificate: identity.map(|key| Arc::new(key.into())),
        }
    }

    /// `validation` is an index into those of the part.
    pub(crate) fn frontend(&self, validation: Option<usize>) -> Option<&Frontend> {
        validation
            .map_or(Some(&self.plain), |index| self.validating.get(index))?
            .as_ref()
    }

    pub(crate) fn backend(&self, index: usize) -> Option<&Arc<ClientConfig>> {
        self.backends.get(index)?.as_ref()
    }
}

impl Frontend {
    fn new(wanted: Option<&ClientValidation>) -> Option<Self> {
        let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER));
        let builder = builder.with_safe_default_protocol_versions().ok()?;
        let (builder, validation) = match wanted {
            None => (builder.with_no_client_auth(), None),
            Some(ClientValidation {
                ca, is_optional, ..
            }) => {
                let roots = Arc::new(trust_anchors(ca)?);
                let strict =
                    WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER))
                        .build()
                        .ok()?;
                // An optional validation lets any handshake pass. `verify_client` then checks the
                // chain with the strict verifier, and the backend gets the result.
                let used = if *is_optional {
                    Arc::new(AnyClient(Arc::clone(&strict)))
                } else {
                    Arc::clone(&strict)
                };
                let digest = ring::digest::digest(
                    &ring::digest::SHA256,
                    format!("{is_optional}{ca}").as_bytes(),
                );
                (
                    builder.with_client_cert_verifier(used),
                    Some((digest.as_ref().try_into().ok()?, strict)),
                )
            }
        };

        let mut config = builder.with_cert_resolver(Arc::new(Chosen(None)));
        // Sessions are resumed only from tickets, which need no memory for each client.
        config.ticketer = Ticketer::new().ok()?;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 1;
        Some(Self {
            config,
            validation,
            is_optional: wanted.is_none_or(|it| it.is_optional),
        })
    }

    /// The settings for one connection. Without a certificate, its handshake fails.
    pub(crate) fn config(
        &self,
        certificate: Option<Arc<CertifiedKey>>,
        is_http: bool,
    ) -> Arc<ServerConfig> {
        let mut config = self.config.clone();
        config.cert_resolver = Arc::new(Chosen(certificate));
        if is_http {
            config.alpn_protocols =
                vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        }
        Arc::new(config)
    }

    pub(crate) fn fingerprint(&self) -> Option<&Fingerprint> {
        self.validation.as_ref().map(|(fingerprint, _)| fingerprint)
    }

    /// Whether a client with this result is served. rustls does not check the chain of a resumed
    /// session, which may have expired.
    pub(crate) fn serves(&self, certificate: Option<&ClientCertificate>) -> bool {
        self.is_optional || certificate.is_some_and(|it| it.verdict == "SUCCESS")
    }

    /// Validates the chain of a client that has finished its handshake.
    pub(crate) fn verify_client(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Option<ClientCertificate> {
        let (validation, verifier) = self.validation.as_ref()?;
        let (verdict, subject) = match chain.and_then(<[_]>::split_first) {
            None => ("NONE", None),
            Some((own, others))
                if verifier
                    .verify_client_cert(own, others, UnixTime::now())
                    .is_ok() =>
            {
                let parsed = parse_x509_certificate(own).ok();
                ("SUCCESS", parsed.and_then(|(_, parsed)| subject(&parsed)))
            }
            Some(_) => ("FAILED", None),
        };

        Some(ClientCertificate {
            validation: *validation,
            verdict: HeaderValue::from_static(verdict),
            subject,
        })
    }
}

/// The subject in the form of RFC 4514.
fn subject(certificate: &x509_parser::certificate::X509Certificate<'_>) -> Option<HeaderValue> {
    let mut pairs = Vec::new();
    for attribute in certificate.subject().iter_attributes() {
        let kind = x509_parser::objects::oid2abbrev(
            attribute.attr_type(),
            x509_parser::objects::oid_registry(),
        );
        let kind = kind.map_or_else(|_| attribute.attr_type().to_id_string(), str::to_owned);
        let escape = |c: char| {
            ",+\"\\<>;"
                .contains(c)
                .then_some('\\')
                .into_iter()
                .chain([c])
        };
        let value: String = attribute.as_str().ok()?.chars().flat_map(escape).collect();
        pairs.push(format!("{kind}={value}"));
    }

    // RFC 4514 lists the last attribute first.
    pairs.reverse();
    HeaderValue::try_from(pairs.join(",")).ok()
}

/// The settings for a backend, without ALPN and a client certificate.
pub(crate) fn client_config(wanted: &BackendTls) -> Option<Arc<ClientConfig>> {
    let BackendTls {
        hostname,
        ca,
        subject_alt_names,
    } = wanted;
    let mut config = if hostname.is_empty() {
        // Without a host name there is nothing to verify the certificate against.
        Arc::unwrap_or_clone(skep_https::insecure_client())
    } else if subject_alt_names.is_empty() && !ca.is_empty() {
        skep_https::client(ca.as_bytes(), None).ok()?
    } else {
        let roots = if ca.is_empty() {
            Arc::clone(&SYSTEM_ROOTS)
        } else {
            Arc::new(trust_anchors(ca)?)
        };
        let webpki = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER))
            .build()
            .ok()?;
        let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER));
        let verifier = Arc::new(AltNames {
            webpki,
            names: subject_alt_names.clone(),
        });
        let builder = builder.with_safe_default_protocol_versions().ok()?;
        builder
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth()
    };

    // Gateways with different client certificates share these settings.
    config.resumption = Resumption::disabled();
    Some(Arc::new(config))
}

/// Presents the certificate that was already chosen from the ClientHello.
#[derive(Debug)]
struct Chosen(Option<Arc<CertifiedKey>>);

impl ResolvesServerCert for Chosen {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.clone()
    }
}

/// Implements the checks of handshake signatures by another verifier.
macro_rules! signatures_by {
    ($field:tt) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.$field
                .verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.$field
                .verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.$field.supported_verify_schemes()
        }
    };
}

/// Asks for a certificate, and accepts any whose key the client has, or none.
#[derive(Debug)]
struct AnyClient(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures_by!(0);
}

/// Requires one of these DNS names or URIs, if there are any, instead of the server name.
#[derive(Debug)]
struct AltNames {
    webpki: Arc<WebPkiServerVerifier>,
    names: Vec<String>,
}

impl ServerCertVerifier for AltNames {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{BadEncoding, NotValidForName, NotValidForNameContext};

        // webpki checks the name after the chain, so a name error means that the chain is valid.
        match self
            .webpki
            .verify_server_cert(certificate, intermediates, name, ocsp, now)
        {
            verified if self.names.is_empty() => return verified,
            Ok(_)
            | Err(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {}
            Err(error) => return Err(error),
        }

        let parsed = ParsedCertificate::try_from(certificate)?;
        let (_, x509) = parse_x509_certificate(certificate).map_err(|_| BadEncoding)?;
        let own = x509.subject_alternative_name().map_err(|_| BadEncoding)?;
        let has = |wanted: &String| match ServerName::try_from(wanted.as_str()) {
            Ok(name) => rustls::client::verify_server_name(&parsed, &name).is_ok(),
            // A URI, or a wildcard.
            Err(_) => own
                .iter()
                .flat_map(|own| &own.value.general_names)
                .any(|name| match name {
                    GeneralName::URI(uri) => uri == wanted,
                    GeneralName::DNSName(name) => {
                        wanted.starts_with("*.")
                            && skep_httproute::intersects(wanted, name)
                            && !name.is_empty()
                    }
                    _ => false,
                }),
        };

        self.names
            .iter()
            .any(has)
            .then(ServerCertVerified::assertion)
            .ok_or_else(|| NotValidForName.into())
    }

    signatures_by!(webpki);
}
