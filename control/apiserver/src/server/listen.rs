//! Serves connections, and reads the user from a client's certificate.

use std::convert::Infallible;
use std::sync::Arc;

use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use rustls_pki_types::CertificateDer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::options::Error;
use crate::request::UserInfo;
use crate::response;
use crate::server::ApiServer;

impl ApiServer {
    /// The same server, which refuses these client certificates on the listeners that are added
    /// from now on.
    #[must_use]
    pub fn with_revoked(mut self, revoked: skep_https::Revoked) -> Self {
        self.revoked = Some(revoked);
        self
    }

    /// Serves a listener until `stop`. Requests in progress may finish, and watches end. Can be
    /// called for several listeners. Client certificates that `tls` verified authenticate the user.
    ///
    /// # Errors
    /// The listener fails.
    pub async fn serve(
        &self,
        listener: std::net::TcpListener,
        tls: impl Into<skep_https::ServerTls>,
        stop: CancellationToken,
    ) -> Result<(), Error> {
        listener.set_nonblocking(true).map_err(Error::Listen)?;
        let listener = TcpListener::from_std(listener).map_err(Error::Listen)?;
        // Watches end with the listener and with the server.
        let draining = self.stop_token();
        let (server, watches) = (self.clone(), draining.clone());
        let service = move |certificate: Option<&CertificateDer<'_>>| {
            // As upstream, a certificate without a common name authenticates nobody.
            let user = certificate.and_then(UserInfo::from_certificate).unwrap_or_else(UserInfo::anonymous);
            let user = Arc::new(user);
            let (server, watches) = (server.clone(), watches.clone());
            service_fn(move |request: Request<Incoming>| {
                let (server, user, stop) = (server.clone(), user.clone(), watches.clone());
                async move { Ok::<_, Infallible>(server.answer_connection(request.map(response::boxed), user, stop).await) }
            })
        };
        let limits = skep_https::Limits { revoked: self.revoked.clone(), ..self.inner.limits.connections.clone() };
        let serving = skep_https::serve(listener, tls, limits, draining.clone(), service);
        tokio::join!(serving, async {
            stop.cancelled().await;
            draining.cancel();
        });
        Ok(())
    }
}
