//! Revoked client certificates. They are checked once for each connection, and again when the list
//! changes, so a request costs nothing.

use std::collections::HashSet;

use http::{HeaderValue, Response, StatusCode, header};
use tokio::sync::watch;

use crate::connection::Connection;

/// The API's collection of issued certificates, whose names are [`crate::Credential::id`]s.
pub const ISSUED_CERTIFICATES_PATH: &str = "/apis/skep.io/v1alpha1/issuedcertificates";
/// The field selector of the revoked ones.
pub const REVOKED_SELECTOR: &str = "spec.revoked=true";

/// The IDs of revoked credentials. `None` until the list has been read.
pub type Revoked = watch::Receiver<Option<HashSet<String>>>;

/// Returns whether the credential is revoked. Otherwise the connection is revoked when that
/// happens, also after an upgrade.
pub(crate) fn is_revoked_or_watch(revoked: &Revoked, id: String, connection: &Connection) -> bool {
    let is_listed =
        move |ids: &Option<HashSet<String>>| ids.as_ref().is_some_and(|ids| ids.contains(&id));
    if is_listed(&revoked.borrow()) {
        connection.count_close("revoked");
        return true;
    }
    let mut revoked = revoked.clone();
    let connection = connection.clone();
    tokio::spawn(connection.closed().run_until_cancelled_owned(async move {
        if revoked.wait_for(is_listed).await.is_ok() {
            connection.count_close("revoked");
            connection.revoke();
        }
    }));
    false
}

/// The response to each request with a revoked certificate.
pub(crate) fn refusal<B>(body: B) -> Response<B> {
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::UNAUTHORIZED;
    let warning = HeaderValue::from_static("299 - \"the client certificate has been revoked\"");
    response.headers_mut().insert(header::WARNING, warning);
    response
}
