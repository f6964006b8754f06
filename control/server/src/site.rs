//! The paths below `/skep`, for operations that have no Kubernetes resource.
//!
//! | request | response |
//! |---|---|
//! | `POST /skep/join`, `GET /skep/servers`, `DELETE /skep/servers/ID` | [`crate::membership`] |
//! | `GET /skep/trust` | the cluster's CAs, for nodes |
//! | `GET /skep/rotation`, `POST /skep/rotation` | [`crate::rotation`] |

use std::pin::Pin;
use std::sync::Arc;

use anyhow::Context as _;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_apiserver::{Body, Caller, Site};

use crate::membership::Membership;
use crate::rotation::Rotation;

const REQUEST_LEN_MAX: usize = 64 << 10;

/// Serves requests below `/skep`.
#[derive(Clone)]
pub(crate) struct SkepSite {
    /// `None` if no other server can join.
    pub(crate) membership: Option<Arc<Membership>>,
    pub(crate) rotation: Arc<Rotation>,
}

/// A refusal, with the message for the client.
pub(crate) struct Refusal(pub(crate) StatusCode, pub(crate) String);

impl From<anyhow::Error> for Refusal {
    fn from(error: anyhow::Error) -> Self {
        tracing::warn!(error = &*error, "/skep request failed");
        Self(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}"))
    }
}

impl Site for SkepSite {
    fn prefix(&self) -> &str {
        "skep"
    }

    fn answer(
        &self,
        request: Request<Body>,
        caller: Caller,
    ) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> {
        let site = self.clone();
        Box::pin(async move {
            let (code, value) = match site.route(request, caller).await {
                Ok(value) => (StatusCode::OK, value),
                Err(Refusal(code, message)) => {
                    let status = json!({
                        "kind": "Status",
                        "apiVersion": "v1",
                        "status": "Failure",
                        "reason": "",
                        "code": code.as_u16(),
                        "message": message,
                    });
                    (code, status)
                }
            };
            let body = Full::from(value.to_string())
                .map_err(|never| match never {})
                .boxed_unsync();
            let mut response = Response::new(body);
            *response.status_mut() = code;
            let json = header::HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, json);
            response
        })
    }
}

impl SkepSite {
    async fn route(&self, request: Request<Body>, caller: Caller) -> Result<Value, Refusal> {
        let (parts, body) = request.into_parts();
        let segments: Vec<&str> = parts.uri.path().split('/').skip(2).collect();
        let method = &parts.method;
        let token = bearer(&parts.headers);
        if let (&Method::POST, ["join"]) = (method, segments.as_slice()) {
            self.membership()?
                .check_token(token.unwrap_or_default())
                .await?;
            return encode(
                self.membership()?
                    .admit(read(&parts.headers, body).await?)
                    .await?,
            );
        }
        // Each node polls this every few seconds, and the response is public.
        if !(segments == ["trust"] && caller.has_certificate()) {
            let caller = match token {
                Some(token) => caller.with_token(token).ok_or_else(not_found)?,
                None => caller,
            };
            check_access(&caller, parts.uri.path(), method).await?;
        }
        match (method, segments.as_slice()) {
            (&Method::GET, ["servers"]) => encode(self.membership()?.list().await?),
            (&Method::DELETE, ["servers", id]) => {
                self.membership()?.remove(id).await.map(|()| json!({}))
            }
            (&Method::GET, ["trust"]) => encode(&*self.rotation.trust.borrow()),
            (&Method::GET, ["rotation"]) => encode(self.rotation.status().await?),
            (&Method::POST, ["rotation"]) => encode(
                self.rotation
                    .step(read(&parts.headers, body).await?)
                    .await?,
            ),
            _ => Err(not_found()),
        }
    }

    fn membership(&self) -> Result<&Membership, Refusal> {
        let why = "this server does not accept joins: set --peer-port on it";
        self.membership
            .as_deref()
            .ok_or_else(|| Refusal(StatusCode::NOT_FOUND, why.to_owned()))
    }
}

fn encode(answer: impl Serialize) -> Result<Value, Refusal> {
    Ok(serde_json::to_value(answer).context("encode response")?)
}

async fn read<T: DeserializeOwned>(headers: &HeaderMap, mut body: Body) -> Result<T, Refusal> {
    let refused = |why: String| Refusal(StatusCode::BAD_REQUEST, why);
    // A browser with a client certificate sends other types to any origin.
    if headers
        .get(header::CONTENT_TYPE)
        .is_none_or(|given| given != "application/json")
    {
        return Err(Refusal(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "Content-Type must be application/json".to_owned(),
        ));
    }
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| refused(error.to_string()))?;
        bytes.extend_from_slice(frame.data_ref().map(AsRef::as_ref).unwrap_or_default());
        if bytes.len() > REQUEST_LEN_MAX {
            return Err(refused("the request is too large".to_owned()));
        }
    }
    serde_json::from_slice(&bytes).map_err(|error| refused(error.to_string()))
}

fn not_found() -> Refusal {
    Refusal(StatusCode::NOT_FOUND, "path not found".to_owned())
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .strip_prefix("Bearer ")
}

/// Rejects callers that are not authorized for the path.
async fn check_access(caller: &Caller, path: &str, method: &Method) -> Result<(), Refusal> {
    let verb = method.as_str().to_lowercase();
    let review = json!({"spec": {"nonResourceAttributes": {"path": path, "verb": verb}}});
    let request = Request::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
        .header(header::CONTENT_TYPE, "application/json")
        .body(
            Full::from(review.to_string())
                .map_err(|never| match never {})
                .boxed_unsync(),
        );
    let answer = caller
        .send(request.context("check access")?)
        .await
        .into_body()
        .collect()
        .await;
    let answer = answer
        .map_err(|error| anyhow::anyhow!("check access: {error}"))?
        .to_bytes();
    let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
    if answer.pointer("/status/allowed") == Some(&Value::Bool(true)) {
        return Ok(());
    }
    if answer["code"].as_u64().is_some_and(|code| code >= 500) {
        let why = format!(
            "failed to check permissions: {}",
            answer["message"].as_str().unwrap_or_default()
        );
        return Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, why));
    }
    Err(Refusal(
        StatusCode::FORBIDDEN,
        format!("not allowed to {verb} {path}"),
    ))
}
