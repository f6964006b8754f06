//! The record of one request, from which its events are made.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use parking_lot::Mutex;
use serde_json::json;

use super::Queue;
use super::event::{Event, ObjectReference, Recorded, User};
use super::policy::{Level, Rule, Stage};
use crate::request::info::{Path, Verb};
use crate::request::{Annotations, Call};
use crate::response::{self, Body};

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
const USER_AGENT_LEN_MAX: usize = 1024;
/// Longer bodies are left out.
const OBJECT_LEN_MAX: usize = 10 << 20;

/// A body that is being read, up to [`OBJECT_LEN_MAX`].
#[derive(Clone, Default)]
struct Copied(Arc<Mutex<Vec<u8>>>);

impl Copied {
    fn add(&self, frame: &Frame<bytes::Bytes>) {
        if let Some(data) = frame.data_ref() {
            let mut copied = self.0.lock();
            if copied.len() <= OBJECT_LEN_MAX {
                copied.extend_from_slice(data);
            }
        }
    }

    fn take(&self) -> bytes::Bytes {
        let copied = std::mem::take(&mut *self.0.lock());
        if copied.len() > OBJECT_LEN_MAX {
            bytes::Bytes::new()
        } else {
            copied.into()
        }
    }
}

/// A recorded request. Dropping it ends the response, which makes the last event.
pub(crate) struct Record {
    event: Event,
    rule: Rule,
    annotations: Annotations,
    queue: Queue,
    long_running: bool,
    request: Option<(Copied, String)>,
    response: Option<(Copied, String)>,
}

impl Record {
    pub(super) fn new(rule: Rule, call: &mut Call, queue: Queue) -> Self {
        let text = |name: &HeaderName| {
            call.headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        let audit_id = match text(&AUDIT_ID) {
            "" => uuid::Uuid::new_v4().to_string(),
            given => given.to_owned(),
        };
        let mut user_agent = text(&header::USER_AGENT).to_owned();
        if user_agent.len() > USER_AGENT_LEN_MAX {
            user_agent.truncate(USER_AGENT_LEN_MAX);
            user_agent.push_str("...TRUNCATED");
        }
        let media_type = text(&header::CONTENT_TYPE).to_owned();
        let (verb, object_ref, creates, long_running) = match &*call.info {
            Path::Resource(info) => {
                let creates = info.verb == Verb::Create && info.name.is_none();
                (
                    info.verb.name().to_owned(),
                    Some(ObjectReference::of(info)),
                    creates,
                    info.is_long_running(),
                )
            }
            Path::NonResource(_) => (call.method.as_str().to_lowercase(), None, false, false),
        };
        let uri = match &call.raw_query {
            Some(query) => format!("{}?{query}", call.path),
            None => call.path.clone(),
        };
        let now = Timestamp::now();
        let event = Event {
            level: rule.level,
            audit_id: audit_id.into(),
            stage: Stage::RequestReceived,
            request_uri: uri.into(),
            verb: verb.into(),
            user: User(Arc::clone(&call.user)),
            impersonated_user: None,
            source_ips: source_ips(&call.headers, call.peer),
            user_agent: user_agent.into(),
            object_ref,
            response_status: None,
            request_received_timestamp: now,
            stage_timestamp: now,
            annotations: BTreeMap::new(),
            request: None,
            response: None,
            omit_managed_fields: rule.omit_managed_fields,
        };
        let annotations = Annotations::kept(rule.level >= Level::Request);
        call.annotations = annotations.clone();
        // A new object's name is in the body.
        let request = (!long_running
            && event.object_ref.is_some()
            && (creates || rule.level >= Level::Request))
            .then(|| (Copied::default(), media_type));
        if let Some((copied, _)) = request.clone() {
            let body = std::mem::replace(&mut call.body, response::full(bytes::Bytes::new()));
            call.body = response::boxed(body.map_frame(move |frame| {
                copied.add(&frame);
                frame
            }));
        }
        if rule.level == Level::RequestResponse {
            // The response is recorded as it is sent.
            call.headers.remove(header::ACCEPT_ENCODING);
        }
        let new = Self {
            event,
            rule,
            annotations,
            queue,
            long_running,
            request,
            response: None,
        };
        new.send(Stage::RequestReceived);
        new
    }

    /// Tracks the response to its end. `failure` is the status of a refused request.
    pub(crate) fn answer(
        mut self,
        mut response: Response<Body>,
        failure: Option<Status>,
    ) -> Response<Body> {
        let mut status = failure
            .and_then(|status| serde_json::to_value(status).ok())
            .unwrap_or_else(|| json!({"metadata": {}}));
        if let Some(fields) = status.as_object_mut() {
            fields.retain(|name, _| name != "kind" && name != "apiVersion");
        }
        status["code"] = response.status().as_u16().into();
        self.event.response_status = Some(status);
        if let Ok(id) = HeaderValue::from_str(&self.event.audit_id) {
            response.headers_mut().insert(AUDIT_ID, id);
        }
        if self.long_running {
            self.send(Stage::ResponseStarted);
        } else if self.rule.level == Level::RequestResponse && self.event.object_ref.is_some() {
            let media_type = response
                .headers()
                .get(header::CONTENT_TYPE)
                .and_then(|value| value.to_str().ok());
            self.response = Some((Copied::default(), media_type.unwrap_or_default().to_owned()));
            if let Some(len) = response.body().size_hint().exact() {
                response
                    .headers_mut()
                    .insert(header::CONTENT_LENGTH, len.into());
            }
        } else {
            return response;
        }
        response.map(|body| {
            response::boxed(body.map_frame(move |frame| {
                if let Some((copied, _)) = &self.response {
                    copied.add(&frame);
                }
                frame
            }))
        })
    }

    fn send(&self, stage: Stage) {
        if self.rule.omit_stages.contains(&stage) {
            return;
        }
        let mut event = Event {
            stage,
            stage_timestamp: Timestamp::now(),
            ..self.event.clone()
        };
        self.annotations.with(|noted| {
            event.annotations = noted.annotations.clone();
            event.impersonated_user = noted.impersonated.clone().map(User);
        });
        if stage == Stage::ResponseComplete {
            let take = |copied: &Option<(Copied, String)>| {
                let (copied, media_type) = copied.as_ref()?;
                Some(Recorded {
                    bytes: copied.take(),
                    media_type: media_type.clone(),
                })
            };
            (event.request, event.response) = (take(&self.request), take(&self.response));
        }
        self.queue.send(event);
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if self.event.response_status.is_none() {
            // The client disconnected.
            let status = json!({
                "metadata": {},
                "status": "Success",
                "message": "Connection closed early",
                "code": 200,
            });
            self.event.response_status = Some(status);
        }
        self.send(Stage::ResponseComplete);
    }
}

/// The addresses that proxies report, and the peer address.
fn source_ips(headers: &HeaderMap, peer: Option<SocketAddr>) -> Vec<String> {
    let text = |name: &str| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let forwarded = text("x-forwarded-for")
        .split(',')
        .chain([text("x-real-ip")])
        .map(str::trim);
    let mut all: Vec<String> = Vec::new();
    let addresses = forwarded
        .filter_map(|address| address.parse().ok())
        .chain(peer.map(|peer| peer.ip().to_canonical()));
    for address in addresses.map(|address: std::net::IpAddr| address.to_string()) {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all
}
