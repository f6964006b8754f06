//! Serves connections, and reads the user from a client's certificate.

use std::convert::Infallible;
use std::sync::Arc;

use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use rustls_pki_types::CertificateDer;
use skep_https::Credential;
use skep_telemetry::Component;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::component::ComponentPort;
use crate::metrics;
use crate::options::Error;
use crate::request::UserInfo;
use crate::request::negotiate::Output;
use crate::resource::encoder;
use crate::response::status::ApiError;
use crate::response::{self, Body};
use crate::server::{ApiServer, non_resource};

impl ApiServer {
    /// The same server, which refuses these client certificates on the listeners that are added
    /// from now on.
    #[must_use]
    pub fn with_revoked(mut self, revoked: skep_https::Revoked) -> Self {
        self.revoked = Some(revoked);
        self
    }

    /// The same server, which calls `notice` with the verified client certificate of each
    /// connection. `notice` must not block.
    #[must_use]
    pub fn on_certificate(mut self, notice: impl Fn(&Credential) + Send + Sync + 'static) -> Self {
        self.on_certificate = Some(Arc::new(notice));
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
        self.serve_as(Component::ApiServer, listener, tls.into(), stop)
            .await
    }

    /// Like [`ApiServer::serve`], but only for the metrics and health checks of another component.
    /// Clients need the same credentials and permissions as for those of the API server.
    ///
    /// # Errors
    /// The listener fails.
    pub async fn serve_component(
        &self,
        port: ComponentPort,
        listener: std::net::TcpListener,
        tls: impl Into<skep_https::ServerTls>,
        stop: CancellationToken,
    ) -> Result<(), Error> {
        self.serve_as(port.component, listener, tls.into(), stop)
            .await
    }

    #[inline(never)]
    fn serve_as(
        &self,
        component: Component,
        listener: std::net::TcpListener,
        tls: skep_https::ServerTls,
        stop: CancellationToken,
    ) -> BoxFuture<'_, Result<(), Error>> {
        // Boxed, so that it is compiled in this crate (ADR 361).
        Box::pin(self.serve_unboxed(component, listener, tls, stop))
    }

    async fn serve_unboxed(
        &self,
        component: Component,
        listener: std::net::TcpListener,
        tls: skep_https::ServerTls,
        stop: CancellationToken,
    ) -> Result<(), Error> {
        listener.set_nonblocking(true).map_err(Error::Listen)?;
        let listener = TcpListener::from_std(listener).map_err(Error::Listen)?;
        // Watches end with the listener and with the server.
        let draining = self.stop_token();
        let server = self.clone();
        let watches = draining.clone();
        let service = move |certificate: Option<&CertificateDer<'_>>| {
            // As upstream, a certificate without a common name authenticates nobody.
            let user = certificate
                .and_then(UserInfo::from_certificate)
                .unwrap_or_else(UserInfo::anonymous);
            let credential = certificate.and_then(Credential::of);
            if let (Some(notice), Some(credential)) = (&server.on_certificate, &credential) {
                notice(credential);
            }
            let user = Arc::new(user);
            let not_after_s = credential.map(|it| it.not_after_s);
            // Requests count references of their connection, not those of the whole server.
            let server = Arc::new(server.clone());
            let watches = watches.child_token();
            service_fn(move |request: Request<Incoming>| {
                let server = server.clone();
                let user = user.clone();
                let stop = watches.clone();
                if let Some(not_after_s) = not_after_s {
                    metrics::observe_certificate(not_after_s);
                }
                let request = request.map(response::boxed);
                async move {
                    Ok::<_, Infallible>(match component {
                        Component::ApiServer => server.answer_connection(request, user, stop).await,
                        _ => Box::pin(server.answer_as(component, request, user, stop)).await,
                    })
                }
            })
        };
        let limits = skep_https::Limits {
            revoked: self.revoked.clone(),
            ..self.inner.limits.connections.clone()
        };
        let serving = skep_https::serve(listener, tls, limits, draining.clone(), service);
        tokio::join!(serving, async {
            stop.cancelled().await;
            draining.cancel();
        });
        Ok(())
    }

    async fn answer_as(
        &self,
        component: Component,
        mut request: Request<Body>,
        user: Arc<UserInfo>,
        stop: CancellationToken,
    ) -> Response<Body> {
        let path = request.uri().path();
        if !matches!(path, "/metrics" | "/metrics/slis") && !non_resource::is_health(path) {
            return encoder::failed(
                &ApiError::no_such_path(),
                Output::of_error(request.headers()),
            );
        }
        request.extensions_mut().insert(component);
        self.answer(request, user, stop).await
    }
}
