//! Forwards a request: route matching, backend selection, mirrors and the response.

use std::convert::Infallible;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use skep_httproute::{CanaryChoice, Compiled, Matched, Origin, Socket, Target};
use skep_ingress_annotations::{Variables, cookie};

use crate::connection::Connection;
use crate::download::{Download, Timer};
use crate::endpoints::{Group, hash};
use crate::exchange::Exchange;
use crate::implicit::{self, Received};
use crate::state::{Proxy, State};
use crate::upload::Upload;
use crate::upstream::{Dial, Head, Pool};
use crate::{access, headers};

/// The timeout of a mirrored request. Then it is canceled.
#[doc(alias = "limit")]
const MIRROR_TIMEOUT: Duration = Duration::from_secs(30);

/// A request that has matched a rule.
pub(crate) struct Routed<'a> {
    pub(crate) proxy: &'static Proxy,
    pub(crate) pool: &'static Pool,
    pub(crate) matched: Matched<State>,
    /// The part of the listener.
    pub(crate) gateway: Arc<Compiled<State>>,
    /// The request as the client sent it, before any filter.
    pub(crate) original: Variables<'a>,
    /// The normalized path and the query.
    pub(crate) normal_target: &'a str,
}

/// The endpoints that a request goes to: those of the rule's backend, or of its canary.
struct Backend<'a> {
    group: Arc<Group>,
    /// The position of the endpoint that the request's affinity cookie names.
    sticky: Option<usize>,
    /// The target whose protocol and TLS settings apply, and its part.
    target: &'a Target,
    route: &'a Compiled<State>,
}

/// A response that the proxy generates itself.
pub(crate) struct Local {
    pub(crate) status: StatusCode,
    pub(crate) headers: Vec<(header::HeaderName, HeaderValue)>,
    /// The body. By default it names an error's status.
    pub(crate) text: Option<String>,
}

impl From<StatusCode> for Local {
    fn from(status: StatusCode) -> Self {
        Self {
            status,
            headers: Vec::new(),
            text: None,
        }
    }
}

impl Local {
    pub(crate) fn redirect(status: u16, location: Option<String>) -> Self {
        match (
            StatusCode::from_u16(status),
            location.map(HeaderValue::try_from),
        ) {
            (Ok(status), Some(Ok(location))) => Self {
                status,
                headers: vec![(header::LOCATION, location)],
                text: None,
            },
            _ => StatusCode::INTERNAL_SERVER_ERROR.into(),
        }
    }

    fn into_response(self, is_head: bool) -> Response<Download> {
        let has_text = !is_head && !self.status.is_redirection();
        let text = has_text.then(|| self.text.unwrap_or_else(|| format!("{}\n", self.status)));
        let mut response = Response::new(text.map(Download::text).unwrap_or_default());
        *response.status_mut() = self.status;
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        response.headers_mut().extend(self.headers);
        response
    }
}

/// Handles one request. Every failure becomes a response.
pub(crate) async fn answer(
    request: Request<Incoming>,
    connection: Arc<Connection>,
) -> Result<Response<Download>, Infallible> {
    let (mut head, body) = request.into_parts();
    let is_head = head.method == Method::HEAD;
    let is_http2 = head.version == Version::HTTP_2;
    connection.is_http2.store(is_http2, Ordering::Relaxed);
    connection
        .has_body
        .store(!is_http2 && !body.is_end_stream(), Ordering::Relaxed);
    let mut exchange = Box::new(Exchange::of_request(connection, &head));
    let mut upgrade = None;
    let mut response = route(&mut head, body, &mut exchange, &mut upgrade)
        .await
        .unwrap_or_else(|it| it.into_response(is_head));
    exchange.status = response.status().as_u16();
    if let Some([client, backend]) = upgrade {
        tokio::spawn(relay(client, backend, exchange));
        return Ok(response);
    }

    // The proxy is draining. An HTTP/2 client learns that from GOAWAY instead.
    if !is_http2 && exchange.connection.port.is_closed() {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }

    exchange.set_unread(true);
    // The request is counted and logged when its body has been sent.
    response.body_mut().exchange = Some(exchange);
    Ok(response)
}

/// Normalizes a request, finds its rule, serves it, and applies the response filters.
async fn route(
    head: &mut http::request::Parts,
    body: Incoming,
    exchange: &mut Exchange,
    upgrade: &mut Option<[OnUpgrade; 2]>,
) -> Result<Response<Download>, Local> {
    let is_ingress = exchange.connection.port.socket.gateway == Socket::INGRESSES;
    let received = is_ingress.then(|| Received::of(head));
    let authority = headers::to_origin_form(head).ok_or(StatusCode::BAD_REQUEST)?;
    let host = headers::host(&authority);
    let uri = head.uri.clone();
    let connection = &exchange.connection;
    if headers::has_other_coding(&head.headers) {
        return Err(StatusCode::NOT_IMPLEMENTED.into());
    }

    headers::clean(&mut head.headers);
    let sender = headers::describe_sender(&mut head.headers, connection);
    let proxy = connection.port.proxy;
    let (matched, gateway) = {
        let (open, matched) = proxy.tables.route(connection, &host, head).await?;
        // Client validation may have been enabled, or its CA changed, since the handshake. 421
        // makes the client reconnect.
        let required = open
            .validation()
            .map(|index| open.compiled.state.tls.frontend(Some(index))?.fingerprint());
        let passed = connection
            .client_certificate
            .as_ref()
            .map(|it| &it.validation);
        if required.is_some_and(|required| required.is_none() || required != passed) {
            return Err(StatusCode::MISDIRECTED_REQUEST.into());
        }
        (matched, open.compiled)
    };

    exchange.client = sender.address;
    exchange.set_route(&matched.compiled().state.route);
    let restored = received.map(|received| {
        received.restore(head, sender.scheme, matched.policy());
        head.uri.clone()
    });
    let [target, normal_target] = [restored.as_ref().unwrap_or(&uri), &uri]
        .map(|uri| uri.path_and_query().map_or("/", |it| it.as_str()));
    let path = if is_ingress {
        skep_httproute::canonical(uri.path())
    } else {
        uri.path().into()
    };

    let method = head.method.clone();
    let original = Variables {
        method: method.as_str(),
        scheme: sender.scheme,
        host: &host,
        authority: authority.as_str(),
        port: sender.port,
        target,
        path: &path,
        client: Some(sender.address),
    };

    let pool = &exchange.connection.port.worker.pool;
    let routed = Routed {
        proxy,
        pool,
        matched,
        gateway,
        original,
        normal_target,
    };

    let is_head = head.method == Method::HEAD;
    let origin = head.headers.get(header::ORIGIN).cloned();
    let own = Origin {
        scheme: sender.scheme,
        host: &host,
        port: sender.port,
    };

    let served = routed.serve(head, body, own, exchange, upgrade);
    let mut response = served
        .await
        .unwrap_or_else(|local| local.into_response(is_head));
    routed
        .matched
        .filter_response(response.headers_mut(), origin.as_ref());
    if is_ingress {
        let has_tls = exchange.connection.server_name.is_some();
        implicit::finish(response.headers_mut(), routed.matched.policy(), has_tls);
    }
    Ok(response)
}

impl Routed<'_> {
    async fn serve(
        &self,
        head: &mut http::request::Parts,
        body: Incoming,
        own: Origin<'_>,
        exchange: &mut Exchange,
        upgrade: &mut Option<[OnUpgrade; 2]>,
    ) -> Result<Response<Download>, Local> {
        let is_allowed = access::admit(self, &head.headers, exchange)?;
        let hash_by = self
            .matched
            .policy()
            .and_then(|policy| policy.hash_by.as_ref());

        // The key is computed before filters change the request.
        let key = hash_by
            .and_then(|template| self.original.expand(template, &head.headers))
            .map(|text| hash(&text));
        let answer = self
            .matched
            .rewrite(head, &self.original)
            .or_else(|| self.matched.filter_request(head, own));

        // A filter has answered, for example with a redirect.
        if let Some(response) = answer {
            return Ok(response.map(|()| Download::default()));
        }

        let cookies = access::authenticate(self, head, is_allowed).await?;
        let mut response = self.forward(head, body, key, exchange, upgrade).await?;
        for cookie in cookies {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
        Ok(response)
    }

    async fn forward(
        &self,
        head: &mut http::request::Parts,
        body: Incoming,
        key: Option<u64>,
        exchange: &mut Exchange,
        upgrade: &mut Option<[OnUpgrade; 2]>,
    ) -> Result<Response<Download>, Local> {
        let is_grpc = head
            .headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));

        // gRPC clients take 503 for UNAVAILABLE, which a GRPCRoute promises.
        let invalid = if is_grpc {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            StatusCode::INTERNAL_SERVER_ERROR
        };

        let target = self.matched.target().ok_or(invalid)?;
        let policy = self.matched.policy();

        let is_http2 = head.version == Version::HTTP_2;
        let upload = Upload::new(
            body,
            is_http2,
            policy.and_then(|policy| policy.body_bytes_max),
        )?;

        // Before the endpoints are chosen, which may change meanwhile. nginx streams gRPC too.
        let streams = upload.is_end_stream() || target.http2;
        if !streams && policy.is_some_and(|policy| policy.buffers_requests) {
            let namespace = self.matched.compiled().part.namespace();
            Box::pin(upload.buffer(
                &self.proxy.spools,
                namespace,
                exchange.client,
                &mut head.headers,
            ))
            .await?;
        }

        let Backend {
            group,
            sticky,
            target,
            route,
        } = self.choose(target, &head.headers);
        let mut dial = Dial::of(target, route, &self.gateway.state).ok_or(invalid)?;
        if group.is_empty() {
            return Err(StatusCode::SERVICE_UNAVAILABLE.into());
        }

        let client_upgrade = head
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| head.headers.contains_key(header::UPGRADE));

        // An upgrade needs HTTP/1.1, and only HTTP/1.1 can carry a raw query.
        dial.http2 &= client_upgrade.is_none();
        dial.raw_query = head.extensions.remove().filter(|_| !dial.http2);
        exchange.send_span(&mut head.headers);
        let head = Head {
            method: take(&mut head.method),
            uri: take(&mut head.uri),
            headers: take(&mut head.headers),
        };

        let endpoints = group.next(sticky.or_else(|| group.position_of_key(key?)));
        // A gRPC stream may be idle for any time.
        upload.set_may_pause(is_grpc && is_http2 && dial.http2);
        // If this future is dropped, so is the client's body.
        let sent_whole = upload.abort_on_drop();
        if client_upgrade.is_none() {
            for target in self.matched.mirrors() {
                self.mirror(target, &head, &upload);
            }
        }

        let pauses = policy
            .map(|policy| [policy.send_timeout, policy.read_timeout])
            .unwrap_or_default();
        let mut timer = Timer::new(self.matched.timeout(), pauses);
        let mut sending = pin!(self.pool.send(&head, upload.share(), &endpoints, &dial));
        let sent = std::future::poll_fn(|cx| match sending.as_mut().poll(cx) {
            Poll::Pending => timer.as_mut().map_or(Poll::Pending, |timer| {
                timer.poll(cx, &upload).map(|()| None)
            }),
            sent => sent.map(Some),
        });
        let sent = sent.await.ok_or(StatusCode::GATEWAY_TIMEOUT)?;
        let (mut response, mut lease) = sent.map_err(|error| {
            tracing::debug!(
                service = target.service,
                endpoints = ?&*endpoints,
                ?error,
                "backend request failed"
            );
            // The cause may be the client's body, and then the backend is not to blame.
            upload.failure().unwrap_or(StatusCode::BAD_GATEWAY)
        })?;

        exchange.set_endpoint(lease.endpoint());
        lease.hold(sent_whole);
        *response.version_mut() = Version::default();
        implicit::rewrite(
            response.headers_mut(),
            policy,
            &self.original,
            &head.headers,
        );

        // The client gets a new cookie if it had none, or if its endpoint has failed.
        if sticky.is_none() || endpoints.first() != Some(&lease.endpoint()) {
            self.set_affinity(response.headers_mut(), || group.cookie(lease.endpoint()));
        }

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            *upgrade = Some([
                client_upgrade.ok_or(StatusCode::BAD_GATEWAY)?,
                hyper::upgrade::on(&mut response),
            ]);
            lease.detach();
            return Ok(response.map(|_| Download::default()));
        }

        headers::remove_hop_by_hop(response.headers_mut());
        if let Some(timer) = &mut timer {
            timer.advance();
        }
        Ok(response.map(|body| Download::stream(body, lease, timer)))
    }

    /// Chooses between the target and its canary.
    fn choose<'a>(&'a self, target: &'a Target, headers: &HeaderMap) -> Backend<'a> {
        let affinity = self
            .matched
            .policy()
            .and_then(|policy| policy.affinity.as_ref());
        let cookie = affinity.and_then(|it| {
            let text = std::str::from_utf8(cookie(headers, &it.name)?).ok()?;
            u64::from_str_radix(text, 16).ok()
        });
        let backend = |target: &'a Target, route: &'a Compiled<State>| {
            let group = self.proxy.endpoints.get(target);
            let sticky = cookie.and_then(|cookie| group.position(cookie));
            Backend {
                group,
                sticky,
                target,
                route,
            }
        };

        let main = backend(target, self.matched.compiled());
        let Some((canary_target, canary_route, choice)) = self.matched.canary(headers) else {
            return main;
        };
        let mut canary = backend(canary_target, canary_route);

        // As in ingress-nginx, a canary has the protocol of the main Ingress, unless it sets TLS or
        // HTTP/2 itself. It never drops the main Ingress's TLS.
        let has_own_protocol =
            canary_target.tls.is_some() || (canary_target.http2 && target.tls.is_none());
        if !has_own_protocol {
            canary.target = main.target;
            canary.route = main.route;
        }

        let is_for_canary = match choice {
            CanaryChoice::Forced(is_chosen) => is_chosen,
            // An affinity cookie overrides the weight, in both directions.
            CanaryChoice::Weighted(is_chosen) => {
                main.sticky.is_none() && (is_chosen || canary.sticky.is_some())
            }
        };

        if is_for_canary && !canary.group.is_empty() {
            canary
        } else {
            main
        }
    }

    /// Adds the affinity cookie to a response, if the policy has one.
    fn set_affinity(&self, headers: &mut HeaderMap, cookie: impl FnOnce() -> Option<u64>) {
        let Some(affinity) = self
            .matched
            .policy()
            .and_then(|policy| policy.affinity.as_ref())
        else {
            return;
        };

        let name = &affinity.name;
        let path = affinity
            .path
            .as_deref()
            .unwrap_or(self.matched.common_path());
        let secure = if self.original.scheme == "https" && !affinity.attributes.ends_with("Secure")
        {
            "; Secure"
        } else {
            ""
        };

        let text = |cookie| {
            format!(
                "{name}={cookie:016x}; Path={path}; HttpOnly{}{secure}",
                affinity.attributes
            )
        };

        if let Some(Ok(value)) = cookie().map(text).map(HeaderValue::try_from) {
            headers.append(header::SET_COOKIE, value);
        }
    }

    /// Sends a copy in the background, unless too many are in progress.
    fn mirror(&self, target: &Target, head: &Head, upload: &Upload) {
        let proxy = self.proxy;
        let pool = self.pool;
        let route = self.matched.compiled();
        let Some(room) = route
            .state
            .route
            .mirrors
            .take(skep_shares::MIRRORS.owner_permits)
        else {
            return skep_https::count_refusal("ingress mirrors", "full");
        };

        let Some(dial) = Dial::of(target, route, &self.gateway.state) else {
            return;
        };
        let head = head.clone();
        let upload = upload.mirror();
        let endpoints = proxy.endpoints.get(target).next(None);
        let namespace = route.part.namespace().to_owned();
        tokio::spawn(tokio::time::timeout(MIRROR_TIMEOUT, async move {
            let _room = room;
            let Ok(_permit) = proxy.mirrors.acquire(&namespace).await else {
                return skep_https::count_refusal("ingress mirrors", "full");
            };
            if let Ok((response, lease)) = pool.send(&head, upload, &endpoints, &dial).await {
                Download::stream(response.into_body(), lease, None)
                    .discard()
                    .await;
            }
        }));
    }
}

/// Copies between the two sides of an upgraded connection, such as a WebSocket.
async fn relay(client: OnUpgrade, backend: OnUpgrade, exchange: Box<Exchange>) {
    let joined = async {
        let (client, backend) = tokio::try_join!(client, backend).map_err(std::io::Error::other)?;
        skep_streaming::pipe(
            hyper_util::rt::TokioIo::new(client),
            hyper_util::rt::TokioIo::new(backend),
        )
        .await
    };
    let closing = exchange.connection.handle.closing();
    if let Some(Err(error)) = closing.run_until_cancelled(joined).await {
        tracing::debug!(%error, "WebSocket failed");
    }
}
