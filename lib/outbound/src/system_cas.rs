//! The CAs that the host trusts.

use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls_native_certs::{load_certs_from_paths, load_native_certs};

/// The distributions' bundles.
const FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];
const DIRS: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// Reads the usable CAs of the system. As in Go, `SSL_CERT_FILE` replaces only the default file and
/// `SSL_CERT_DIR` only the default directories, so one of them alone adds to the public CAs.
#[must_use]
pub fn system_cas() -> Vec<CertificateDer<'static>> {
    let mut cas = load_native_certs().certs;
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    match (is_set("SSL_CERT_FILE"), is_set("SSL_CERT_DIR")) {
        (false, false) if !cas.is_empty() => {}
        (_, false) => cas.extend(
            DIRS.iter()
                .flat_map(|dir| load_certs_from_paths(None, Some(Path::new(dir))).certs),
        ),
        (false, true) => {
            cas.extend(
                load_certs_from_paths(FILES.iter().map(Path::new).find(|file| file.exists()), None)
                    .certs,
            );
        }
        (true, true) => {}
    }
    cas.retain(|ca| RootCertStore::empty().add(ca.clone()).is_ok());
    cas
}
