//! The metrics of the kubelet's certificate managers (`pkg/kubelet/certificate`).

use std::sync::LazyLock;

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use skep_telemetry::{Component, Sample, write_metric};

use crate::request::Purpose;

#[derive(Default)]
struct Certificate {
    /// `None` until the node has the certificate.
    expires: Option<Timestamp>,
    renew_errors: u32,
}

/// The client certificate and the serving certificate.
static CERTIFICATES: LazyLock<[Mutex<Certificate>; 2]> = LazyLock::new(|| {
    Component::Node.registry().add_source(write);
    Default::default()
});

/// Records the expiry of the certificate in use.
pub(crate) fn set_expiry(purpose: Purpose, expires: Timestamp) {
    certificate(purpose).expires = Some(expires);
}

/// Counts a failed renewal.
pub(crate) fn count_renew_error(purpose: Purpose) {
    certificate(purpose).renew_errors += 1;
}

fn certificate(purpose: Purpose) -> MutexGuard<'static, Certificate> {
    CERTIFICATES[usize::from(purpose == Purpose::Serving)].lock()
}

fn write(text: &mut String) {
    for (purpose, side, errors) in [
        (
            Purpose::Client,
            "client",
            "kubelet_certificate_manager_client_expiration_renew_errors",
        ),
        (
            Purpose::Serving,
            "server",
            "kubelet_server_expiration_renew_errors",
        ),
    ] {
        let certificate = certificate(purpose);
        let ttl = certificate
            .expires
            .map(|at| Sample::new("", at.duration_since(Timestamp::now()).as_secs() as f64));
        let name = format!("kubelet_certificate_manager_{side}_ttl_seconds");
        write_metric(
            text,
            &name,
            "gauge",
            "Time until the certificate expires",
            ttl,
        );
        let count = [Sample::new("", certificate.renew_errors.into())];
        write_metric(
            text,
            errors,
            "counter",
            "Failed renewals of the certificate",
            count,
        );
    }
}
