//! A parsed request: its user, path, query parameters, body and accepted media types.

mod annotations;
pub(crate) mod info;
pub(crate) mod input;
pub(crate) mod negotiate;
pub(crate) mod query;
mod selection;
mod user;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, Method, Request, header};
use hyper::upgrade::OnUpgrade;
use skep_https::Connection;
use skep_registry::Resource;
use skep_telemetry::Component;
use tokio_util::sync::CancellationToken;

pub(crate) use self::annotations::Annotations;
use self::info::{Path, Verb};
use self::negotiate::Output;
use self::query::Query;
pub(crate) use self::selection::Selection;
pub use self::user::UserInfo;
use crate::limits::Meter;
use crate::response::status::ApiError;
use crate::response::{self, Body, Warnings};

/// The request context that every step and handler gets.
pub(crate) struct Call {
    /// The parsed path.
    pub info: Arc<Path>,
    pub method: Method,
    pub path: String,
    pub query: Query,
    /// The query string, unparsed.
    pub raw_query: Option<String>,
    pub headers: HeaderMap,
    pub body: Body,
    pub user: Arc<UserInfo>,
    pub warnings: Warnings,
    /// For the audit log.
    pub annotations: Annotations,
    /// The address of the client. Requests within the process have none.
    pub peer: Option<SocketAddr>,
    /// Requests within the process have none.
    pub connection: Option<Connection>,
    /// Charges a watch to its user. `None` for other requests, nodes and the control plane.
    pub meter: Option<Meter>,
    /// The connection after a 101 response. Requests within the process and those over HTTP/2 have
    /// none.
    pub upgrade: Option<OnUpgrade>,
    /// Why the caller may not create the object that it applies. `None` if it may.
    pub create_refusal: Option<ApiError>,
    /// Ends streams when the server or its listener stops.
    pub stop: CancellationToken,
    /// The component whose port has received the request.
    pub component: Component,
    pub received: Instant,
    /// How long the request has waited for its turn.
    pub queued: Duration,
}

impl Call {
    /// Parses a request. `user` comes from the connection.
    pub(crate) fn new(
        mut request: Request<Body>,
        user: Arc<UserInfo>,
        warnings: Warnings,
        stop: CancellationToken,
    ) -> Result<Self, ApiError> {
        let upgrade = skep_streaming::take_upgrade(&mut request);
        let (mut parts, body) = request.into_parts();
        let connection: Option<Connection> = parts.extensions.remove();
        let query = Query::parse(parts.uri.query()).for_method(&parts.method);
        let info = info::parse(&parts.method, parts.uri.path(), query.flag("watch"));
        Ok(Self {
            info: Arc::new(info.ok_or_else(|| ApiError::bad_request("the path is not UTF-8"))?),
            path: parts.uri.path().to_owned(),
            method: parts.method,
            headers: parts.headers,
            query,
            raw_query: parts.uri.query().map(str::to_owned),
            body,
            user,
            warnings,
            annotations: Annotations::default(),
            peer: connection.as_ref().map(Connection::peer),
            connection,
            meter: None,
            upgrade,
            create_refusal: None,
            stop,
            component: parts.extensions.remove().unwrap_or_default(),
            received: Instant::now(),
            queued: Duration::ZERO,
        })
    }

    /// The same request with this body, but without the connection for an upgrade.
    pub(crate) fn copy(&self, body: &Bytes) -> Self {
        Self {
            info: Arc::clone(&self.info),
            method: self.method.clone(),
            path: self.path.clone(),
            query: self.query.clone(),
            raw_query: self.raw_query.clone(),
            headers: self.headers.clone(),
            body: response::full(body.clone()),
            user: Arc::clone(&self.user),
            warnings: self.warnings.clone(),
            annotations: self.annotations.clone(),
            peer: self.peer,
            connection: self.connection.clone(),
            meter: None,
            upgrade: None,
            create_refusal: self.create_refusal.clone(),
            stop: self.stop.clone(),
            component: self.component,
            received: self.received,
            queued: self.queued,
        }
    }

    /// The form of a resource's objects in the response.
    pub(crate) fn output(&self, resource: &Resource) -> Result<Output, ApiError> {
        match resource.definition {
            Some(_) => Output::of_custom(&self.headers, &self.query),
            None => Output::of(&self.headers, &self.query),
        }
    }

    /// The field manager: the one that the client names, or the product name from `User-Agent`.
    pub(crate) fn field_manager(&self) -> String {
        if let Some(name) = self.query.get("fieldManager") {
            return name.to_owned();
        }
        let agent = self
            .headers
            .get(header::USER_AGENT)
            .and_then(|agent| agent.to_str().ok())
            .unwrap_or_default();
        let name = agent.split('/').next().unwrap_or_default();
        name.chars()
            .filter(|c| !c.is_control())
            .take(query::FIELD_MANAGER_LEN_MAX)
            .collect()
    }

    /// Refuses invalid names of field managers.
    pub(crate) fn check_manager(&self, verb: Verb) -> Result<(), ApiError> {
        let options = match verb {
            Verb::Create => "CreateOptions",
            Verb::Update => "UpdateOptions",
            Verb::Patch => "PatchOptions",
            _ => return Ok(()),
        };
        let errors = self
            .query
            .manager_errors(verb == Verb::Patch, negotiate::is_apply(&self.headers));
        if errors.is_empty() {
            Ok(())
        } else {
            Err(ApiError::invalid(options, "meta.k8s.io", "", &errors))
        }
    }
}
