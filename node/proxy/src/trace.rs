//! Simulates the handling of a request, for `skep net explain`.

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use http::{Request, Response, StatusCode, header};
use skep_httproute::{
    MATCH_STEPS_MAX, Matched, Mode, Origin, Socket, Target, Trace, TraceRequest, TracedBackend,
    Unrouted, canonical,
};
use skep_ingress_annotations::Variables;

use crate::forward::Local;
use crate::state::{Proxy, State};
use crate::{access, headers};

/// The endpoints of each backend that an answer lists.
const ENDPOINTS_MAX: usize = 4;

struct Tracer<'a> {
    proxy: &'a Proxy,
    socket: &'a Socket,
    trace: Trace,
}

/// Lists the decisions for a request without sending it. The answer's `object` is the name of the
/// part.
pub(crate) fn trace(proxy: &Proxy, socket: &Socket, request: &TraceRequest) -> Trace {
    let mut tracer = Tracer {
        proxy,
        socket,
        trace: Trace::default(),
    };

    if let Err(local) = tracer.follow(request) {
        let location = local
            .headers
            .iter()
            .find(|(name, _)| name == header::LOCATION);
        let location = location
            .and_then(|(_, value)| value.to_str().ok())
            .map(|to| format!(", to {to}"));
        tracer.note(format!(
            "responds with {}{}",
            local.status,
            location.unwrap_or_default()
        ));
        tracer.trace.status = Some(local.status.as_u16());
    }
    tracer.trace
}

impl Tracer<'_> {
    fn note(&mut self, decision: impl Into<String>) {
        self.trace.decisions.push(decision.into());
    }

    /// Mirrors the steps of `forward::route`. The error is the proxy's own response.
    fn follow(&mut self, request: &TraceRequest) -> Result<(), Local> {
        let (mut head, ()) = Request::get(&request.url)
            .body(())
            .map_err(|_| StatusCode::BAD_REQUEST)?
            .into_parts();
        let proxy = self.proxy;
        let socket = self.socket;
        let has_tls = proxy
            .tables
            .read()
            .any_listener(socket)
            .is_some_and(|open| open.listener().tls);
        let (scheme, other) = if has_tls {
            ("https", "http")
        } else {
            ("http", "https")
        };

        if head.uri.scheme_str() == Some(other) {
            self.note(format!(
                "port {} expects {scheme}, not {other}",
                socket.port
            ));
            return Ok(());
        }

        let authority = headers::to_origin_form(&mut head).ok_or(StatusCode::BAD_REQUEST)?;
        let host = headers::host(&authority);
        let uri = head.uri.clone();
        // Clients send no server name for an address.
        let name = if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            ""
        } else {
            &*host
        };

        if has_tls && !self.handshake(name, &head)? {
            return Ok(());
        }
        let found = proxy
            .tables
            .read()
            .route(
                socket,
                has_tls.then_some(name),
                &host,
                &head,
                MATCH_STEPS_MAX,
            )
            .map(|it| it.1);
        let asked = format!("host {host} and path {}", uri.path());
        let matched = found.map_err(|unrouted| {
            let (status, why) = match unrouted {
                Unrouted::Status(status) => (status, "no rule matches"),
                Unrouted::Exhausted(_) => (
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the rules are too expensive to match for",
                ),
            };
            self.note(format!("{why} {asked}"));
            status
        })?;
        let paths = Vec::from_iter(matched.rule().matches.iter().map(|it| it.path()));
        let rule = if paths.is_empty() {
            "default rule".to_owned()
        } else {
            format!("rule for {}", paths.join(", "))
        };

        self.set_match(&matched, format!("{asked} match the {rule}"));
        let path = if socket.gateway == Socket::INGRESSES {
            canonical(uri.path())
        } else {
            uri.path().into()
        };

        let original = Variables {
            method: "GET",
            scheme,
            host: &host,
            authority: authority.as_str(),
            port: socket.port,
            target: uri.path_and_query().map_or("/", |it| it.as_str()),
            path: &path,
            client: Some(request.client),
        };

        self.admit(&matched, &original, &head, request.client)?;
        let own = Origin {
            scheme,
            host: &host,
            port: socket.port,
        };

        if let Some(response) = matched
            .rewrite(&mut head, &original)
            .or_else(|| matched.filter_request(&mut head, own))
        {
            return Err(local(&response));
        }

        if head.uri != uri {
            self.note(format!("rewrites the path to {}", head.uri));
        }
        self.list_backends(&matched, &head)
    }

    /// Returns whether the proxy goes on to read requests from a TLS connection.
    fn handshake(&mut self, name: &str, head: &Parts) -> Result<bool, Local> {
        let table = self.proxy.tables.read();
        let Some(open) = table.listener(self.socket, name) else {
            self.note(format!("no listener has the server name {name:?}"));
            return Ok(false);
        };

        let listener = open.listener();
        let is_http = open.listener().mode == Mode::Http;
        let matched = if is_http {
            table.route_passthrough(listener, name)
        } else {
            table.route_connection(listener, name)
        };

        match matched {
            Some(matched) => {
                self.set_match(
                    &matched,
                    format!("forwards the connection by its server name {name}"),
                );
                self.list_backends(&matched, head)?;
            }
            None if is_http => return Ok(true),
            None => self.note(format!("no TLSRoute has the server name {name:?}")),
        }
        Ok(false)
    }

    fn set_match(&mut self, matched: &Matched<State>, decision: String) {
        let routes = self.proxy.routes.lock();
        let found = routes
            .iter()
            .find(|(_, route)| Arc::ptr_eq(route, &matched.compiled().state.route));
        self.trace.object = found.map(|(name, _)| name.clone()).unwrap_or_default();
        self.note(decision);
    }

    fn admit(
        &mut self,
        matched: &Matched<State>,
        original: &Variables<'_>,
        head: &Parts,
        client: IpAddr,
    ) -> Result<(), Local> {
        let Some(policy) = matched.policy() else {
            return Ok(());
        };
        access::require_https(self.proxy, self.socket, matched, original)?;
        let is_allowed = access::check_source(policy, client)
            .inspect_err(|_| self.note(format!("the source ranges do not allow {client}")))?;
        access::redirect(policy, original, &head.headers)?;
        if (policy.basic_auth.is_some() || policy.external_auth.is_some())
            && !(is_allowed && policy.satisfy_any)
        {
            self.note("requires authentication, which is assumed to succeed");
        }
        Ok(())
    }

    fn list_backends(&mut self, matched: &Matched<State>, head: &Parts) -> Result<(), Local> {
        let backends = || {
            matched
                .rule()
                .backends
                .iter()
                .filter(|backend| backend.weight > 0)
        };

        let total: u64 = backends().map(|backend| u64::from(backend.weight)).sum();
        for backend in backends() {
            let share = match u64::from(backend.weight) {
                weight if weight == total => "requests".to_owned(),
                weight => format!("{weight} of {total} requests"),
            };
            match &backend.target {
                Some(target) => self.add_backend(&share, target),
                None => self.note(format!(
                    "{share} have an invalid backend: see the object's events and conditions"
                )),
            }
        }

        if self.trace.backends.is_empty() {
            return Err(StatusCode::INTERNAL_SERVER_ERROR.into());
        }
        if let Some((target, canary, _)) = matched.canary(&head.headers) {
            self.add_backend(
                &format!("requests for the canary {}", canary.part.rank.1),
                target,
            );
        }
        Ok(())
    }

    fn add_backend(&mut self, share: &str, target: &Target) {
        let group = self.proxy.endpoints.get(target);
        let service = target.service.clone();
        let port = if target.port.is_empty() {
            String::new()
        } else {
            format!(":{}", target.port)
        };

        let endpoints = match group.addresses().count() {
            0 => "no endpoint, and get 503".to_owned(),
            1 => "1 endpoint".to_owned(),
            count => format!("{count} endpoints"),
        };

        self.note(format!(
            "{share} go to Service {service}{port}, which has {endpoints}"
        ));
        self.trace.backends.push(TracedBackend {
            service,
            endpoints: group.addresses().take(ENDPOINTS_MAX).collect(),
        });
    }
}

fn local(response: &Response<()>) -> Local {
    let headers = response
        .headers()
        .iter()
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    Local {
        status: response.status(),
        headers,
        text: None,
    }
}
