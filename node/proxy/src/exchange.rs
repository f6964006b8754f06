//! The accounting of one request: its limits, counters, line in the access log, and span.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use http::HeaderMap;
use http::request::Parts;
use skep_https::Busy;
use tracing::Span;
use tracing::field::Empty;

use crate::access_log::Record;
use crate::connection::Connection;
use crate::limiter::InProgress;
use crate::protocol::{DURATION_BOUNDS_MS, RouteStats};
use crate::state::{Admission, Route};

/// nginx's status for a client that has not waited for the response.
const CLIENT_CLOSED: u16 = 499;

/// A request, or a connection of a TLSRoute, until it is dropped.
pub(crate) struct Exchange {
    pub(crate) connection: Arc<Connection>,
    pub(crate) client: IpAddr,
    pub(crate) status: u16,
    /// The length of the response body so far.
    pub(crate) bytes: u64,
    pub(crate) span: Span,
    pub(crate) admission: Option<Admission>,
    pub(crate) limited: Option<InProgress>,
    route: Option<Arc<Route>>,
    record: Option<Box<Record>>,
    started: Instant,
    /// Set while an HTTP/2 response waits for the client.
    unread: Option<usize>,
    _busy: Busy,
}

/// The atomic form of [`RouteStats`], with the most used counters close together.
#[derive(Default)]
#[repr(C)]
pub(crate) struct Counters {
    is_changed: AtomicBool,
    duration_us: AtomicU64,
    statuses: [AtomicU64; 5],
    durations: [AtomicU64; DURATION_BOUNDS_MS.len()],
}

impl Exchange {
    pub(crate) fn of_connection(connection: Arc<Connection>) -> Self {
        connection.started.fetch_add(1, Ordering::Relaxed);
        Self {
            client: connection.peer,
            status: CLIENT_CLOSED,
            bytes: 0,
            span: Span::none(),
            admission: None,
            limited: None,
            route: None,
            record: connection
                .edge
                .access_log
                .then(|| Box::new(Record::of_connection(&connection))),
            started: Instant::now(),
            unread: None,
            _busy: connection.handle.busy(),
            connection,
        }
    }

    pub(crate) fn of_request(connection: Arc<Connection>, head: &Parts) -> Self {
        let mut exchange = Self::of_connection(connection);
        if let Some(record) = &mut exchange.record {
            record.set_request(head);
        }

        exchange.span = tracing::trace_span!(
            "ingress request",
            otel.kind = "server",
            http.request.method = head.method.as_str(),
            url.path = head.uri.path(),
            http.response.status_code = Empty,
            route = Empty,
        );
        skep_telemetry::receive_span(
            &exchange.span,
            &head.headers,
            exchange.connection.has_trusted_headers(),
        );
        exchange
    }

    pub(crate) fn set_route(&mut self, route: &Arc<Route>) {
        if !self.span.is_disabled() {
            self.span.record("route", route.name.as_str());
        }
        self.route = Some(Arc::clone(route));
    }

    /// Tells the backend about the span.
    pub(crate) fn send_span(&self, headers: &mut HeaderMap) {
        if !self.span.is_disabled() {
            skep_telemetry::send_span(&self.span, headers);
            if headers
                .get("tracestate")
                .is_some_and(|state| state.is_empty())
            {
                headers.remove("tracestate");
            }
        }
    }

    /// Records whether the response waits for the client, rather than for the backend.
    pub(crate) fn set_unread(&mut self, is_unread: bool) {
        let connection = &self.connection;
        if let Some(period) = self.unread.take() {
            connection.unread.remove(period);
        }
        // With HTTP/1.1, the kernel's TCP user timeout detects a client that does not read.
        self.unread = (is_unread && connection.is_http2.load(Ordering::Relaxed))
            .then(|| connection.unread.add());
    }

    pub(crate) fn set_endpoint(&mut self, endpoint: SocketAddr) {
        if let Some(record) = &mut self.record {
            record.endpoint = Some(endpoint);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.set_unread(false);
        let proxy = self.connection.port.proxy;
        let duration = self.started.elapsed();
        let route = self.route.as_ref().unwrap_or(&proxy.unmatched);
        let duration_us = duration.as_micros().try_into().unwrap_or(0);
        route.counters.count(self.status, duration_us);
        self.span
            .record("http.response.status_code", i64::from(self.status));

        if let Some(mut record) = self.record.take() {
            record.client = self.client;
            record.status = self.status;
            record.bytes = self.bytes;
            record.duration_us = duration_us;
            record.route.clone_from(&route.name);
            proxy.access_log.write(&route.namespace, record);
        }
        self.connection.finished.fetch_add(1, Ordering::Relaxed);
    }
}

impl Counters {
    fn count(&self, status: u16, duration_us: u64) {
        let class = self.statuses.get(usize::from(status / 100).clamp(1, 5) - 1);
        // A request beyond the last bound has no bucket.
        let index = DURATION_BOUNDS_MS.partition_point(|bound_ms| bound_ms * 1_000 < duration_us);
        let bucket = self.durations.get(index);
        for counter in class.into_iter().chain(bucket) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        self.duration_us.fetch_add(duration_us, Ordering::Relaxed);
        self.is_changed.store(true, Ordering::Release);
    }

    /// The counters, if they have changed since the last call.
    pub(crate) fn changed(&self) -> Option<RouteStats> {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        self.is_changed
            .swap(false, Ordering::Acquire)
            .then(|| RouteStats {
                durations: self.durations.each_ref().map(load),
                statuses: self.statuses.each_ref().map(load),
                duration_us: load(&self.duration_us),
            })
    }
}
