//! Sites served alongside the API, such as a dashboard. They reach the API only as their caller.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use http::{HeaderValue, Request, Response, header};
use skep_https::{Busy, Connection, Permit, Refusal};
use skep_supervisor::catch_future;
use tokio_util::sync::CancellationToken;

use crate::limits::Size;
use crate::request::UserInfo;
use crate::request::negotiate::Output;
use crate::resource::encoder;
use crate::response::Body;
use crate::response::status::ApiError;
use crate::server::ApiServer;

/// Serves the requests below one path. They are not authenticated: a site gets all its data from
/// the API, as its [`Caller`].
pub trait Site: Send + Sync {
    /// The first segment of the site's paths, e.g. `ui`.
    fn prefix(&self) -> &str;

    /// Handles a request. `caller` is the user of its connection.
    fn answer(
        &self,
        request: Request<Body>,
        caller: Caller,
    ) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>>;
}

/// The API as the user of one connection sees it. Requests take the same path as those of clients
/// outside: authentication, audit, fairness, authorization.
#[derive(Clone)]
pub struct Caller {
    server: ApiServer,
    user: Arc<UserInfo>,
    connection: Option<Connection>,
    token: Option<HeaderValue>,
    stop: CancellationToken,
}

impl Caller {
    /// Whether a client certificate identifies the user.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        !self.user.is_anonymous()
    }

    /// The node's name, if a node's client certificate identifies the user.
    #[must_use]
    pub fn node(&self) -> Option<&str> {
        self.user.node()
    }

    /// The user of a bearer token, instead of the connection's. `None` if the token has characters
    /// that no header can hold.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Option<Self> {
        let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
        value.set_sensitive(true);
        (self.token, self.user) = (Some(value), Arc::new(UserInfo::anonymous()));
        Some(self)
    }

    /// Counts a request whose body is read before its user is known, until the guard is dropped.
    ///
    /// # Errors
    /// The connection is unauthenticated and has too many such requests.
    pub fn begin(&self) -> Result<Option<Busy>, Refusal> {
        self.connection
            .as_ref()
            .map(Connection::try_busy)
            .transpose()
    }

    /// Reserves memory for a request's body, charged to the connection's user. Call it after a
    /// request to the API has authenticated that user.
    ///
    /// # Errors
    /// The user's requests in progress are too large.
    pub fn reserve(&self, bytes: usize) -> Result<Option<Permit>, Refusal> {
        let Some(connection) = &self.connection else {
            return Ok(None);
        };
        let account = connection
            .account()
            .cloned()
            .unwrap_or_else(|| UserInfo::anonymous().account());
        self.server.inner.limits.reserve(&account, bytes).map(Some)
    }

    /// Cancelled when the server or its listener stops. Streaming responses must end then.
    #[must_use]
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Sends a request to the API. A request that the browser sent for an upgrade keeps its
    /// connection, so that the API can take it over.
    pub async fn send(&self, mut request: Request<Body>) -> Response<Body> {
        let headers = request.headers_mut();
        headers.remove(header::COOKIE);
        headers.remove(header::AUTHORIZATION);
        headers.extend(
            self.token
                .clone()
                .map(|token| (header::AUTHORIZATION, token)),
        );
        if let Some(connection) = &self.connection {
            request.extensions_mut().insert(connection.clone());
        }
        self.server
            .answer(request, Arc::clone(&self.user), self.stop.clone())
            .await
    }
}

impl ApiServer {
    /// The API for a user, as a site gets it.
    #[must_use]
    pub fn caller(&self, user: UserInfo) -> Caller {
        Caller {
            server: self.clone(),
            user: Arc::new(user),
            connection: None,
            token: None,
            stop: self.stop_token(),
        }
    }

    /// The same server, which also serves a site on the listeners that are added from now on.
    #[must_use]
    pub fn with_site(mut self, site: Arc<dyn Site>) -> Self {
        self.sites.push(site);
        self
    }

    /// Routes a connection's request to a site, or else to the API.
    pub(crate) async fn answer_connection(
        &self,
        request: Request<Body>,
        user: Arc<UserInfo>,
        stop: CancellationToken,
    ) -> Response<Body> {
        if !user.is_anonymous() && is_cross_origin(&request) {
            let error = ApiError::forbidden_path(
                "cross-origin requests may not use the browser's client certificate",
            );
            return encoder::failed(&error, Output::of_error(request.headers()));
        }
        let first = request.uri().path().split('/').nth(1).unwrap_or_default();
        let Some(site) = self.sites.iter().find(|site| site.prefix() == first) else {
            return self.answer(request, user, stop).await;
        };
        let connection: Option<Connection> = request.extensions().get().cloned();
        let account = connection
            .as_ref()
            .and_then(Connection::account)
            .filter(|account| !account.is_system());
        let meter = account.map(|account| self.inner.limits.meter(account.clone(), Size::Small));
        let output = Output::of_error(request.headers());
        let caller = Caller {
            server: self.clone(),
            user,
            connection,
            token: None,
            stop,
        };
        let answer = async {
            match meter {
                Some(meter) => meter.run(site.answer(request, caller)).await,
                None => site.answer(request, caller).await,
            }
        };
        catch_future(answer)
            .await
            .unwrap_or_else(|panic| encoder::failed(&panic.into(), output))
    }
}

/// Whether a browser sends the request for a script or form of another origin. It adds its client
/// certificate to those too, and for WebSockets it asks for no permission. Other clients send
/// arbitrary origins.
fn is_cross_origin(request: &Request<Body>) -> bool {
    let text = |name| {
        request
            .headers()
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };
    let Some(origin) = text(header::ORIGIN) else {
        return false;
    };
    let host = request
        .uri()
        .authority()
        .map(http::uri::Authority::as_str)
        .or_else(|| text(header::HOST));
    text(header::USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"))
        && origin.strip_prefix("https://") != host
}
