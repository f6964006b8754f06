//! The reports for `skep net lag`, `wait` and `service history`. Each needs the permission to list
//! what it is about.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skep_apiserver::{Body, Caller, Site};
use skep_netmodel::ObjectName;
use skep_netstream::report::{PREFIX, Wait};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::hub::Hub;
use crate::wait::Audience;

/// How long one request of `skep net wait` waits. The command repeats it until its own timeout.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Concurrent requests of `skep net wait` on one server. Further ones get 429.
#[doc(alias = "limit")]
const WAITS_MAX: usize = 1_024;

#[derive(Clone)]
pub(crate) struct ReportSite {
    hub: Arc<Hub>,
    waits: Arc<Semaphore>,
}

/// The result of a list.
pub(crate) struct Listed {
    pub(crate) revision: u64,
    is_empty: bool,
}

type Refusal = Box<Response<Body>>;

impl Site for ReportSite {
    fn prefix(&self) -> &str {
        PREFIX
    }

    fn answer(&self, request: Request<Body>, caller: Caller) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> {
        let token =
            request.headers().get(header::AUTHORIZATION).and_then(|it| it.to_str().ok()?.strip_prefix("Bearer "));
        let with_token = token.filter(|_| !caller.has_certificate()).and_then(|it| caller.clone().with_token(it));
        let (site, path, is_get) = (self.clone(), request.uri().path().to_owned(), request.method() == Method::GET);
        Box::pin(async move {
            if !is_get {
                return *refusal(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed");
            }
            site.route(&path, &with_token.unwrap_or(caller)).await.unwrap_or_else(|refusal| *refusal)
        })
    }
}

impl ReportSite {
    pub(crate) fn new(hub: &Arc<Hub>) -> Self {
        Self { hub: Arc::clone(hub), waits: Arc::new(Semaphore::new(WAITS_MAX)) }
    }

    async fn route(&self, path: &str, caller: &Caller) -> Result<Response<Body>, Refusal> {
        let is_name =
            |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it));
        let parts: Vec<&str> = path.split('/').skip(2).collect();
        let named = async |base: &str, resource: &str, namespace: &str, name: &str| {
            let path = format!("{base}/namespaces/{namespace}/{resource}?fieldSelector=metadata.name%3D{name}");
            list(caller, &path).await
        };
        match parts[..] {
            _ if !parts.iter().copied().all(is_name) => {
                Err(refusal(StatusCode::BAD_REQUEST, "names may have only letters, digits, '-' and '.'"))
            }
            ["lag"] => {
                self.catch_up(&list(caller, "/api/v1/nodes?limit=1").await?).await?;
                Ok(respond(StatusCode::OK, &self.hub.state.lock().await.plan_lag(Instant::now())))
            }
            ["history", namespace, name] => {
                self.catch_up(&named("/api/v1", "services", namespace, name).await?).await?;
                let history = self.hub.state.lock().await.history.of(&ObjectName::new(namespace, name));
                let missing = || refusal(StatusCode::NOT_FOUND, &format!("there is no Service {namespace}/{name}"));
                Ok(respond(StatusCode::OK, &history.ok_or_else(missing)?))
            }
            ["wait", "services", namespace, name] => {
                self.wait(&named("/api/v1", "services", namespace, name).await?, Some(ObjectName::new(namespace, name)))
                    .await
            }
            ["wait", "networkpolicies", namespace, name] => {
                self.wait(&named("/apis/networking.k8s.io/v1", "networkpolicies", namespace, name).await?, None).await
            }
            ["wait", resource @ "clusternetworkpolicies", name] => {
                let path =
                    format!("/apis/policy.networking.k8s.io/v1alpha2/{resource}?fieldSelector=metadata.name%3D{name}");
                self.wait(&list(caller, &path).await?, None).await
            }
            _ => Err(refusal(StatusCode::NOT_FOUND, "the server could not find the requested resource")),
        }
    }

    async fn catch_up(&self, listed: &Listed) -> Result<(), Refusal> {
        let waited = self.hub.wait(listed.revision, WAIT_TIMEOUT, |_| Ok(Audience::Only([].into()))).await;
        waited.map_err(|problem| refusal(StatusCode::SERVICE_UNAVAILABLE, &problem))
    }

    async fn wait(&self, listed: &Listed, service: Option<ObjectName>) -> Result<Response<Body>, Refusal> {
        let _permit = self.waits.try_acquire().map_err(|_| refusal(StatusCode::TOO_MANY_REQUESTS, "too many waits"))?;
        let (mut nodes, patience) = (0, crate::hub::pace(self.hub.state.lock().await.nodes.len()).saturating_mul(4));
        let waited = self.hub.wait(listed.revision, WAIT_TIMEOUT.saturating_add(patience), |state| {
            nodes = state.live().count();
            match &service {
                Some(name) if state.services.lacks_slices(name) => Err("the Service has no EndpointSlice".to_owned()),
                _ => Ok(Audience::All),
            }
        });
        let problem = waited.await.err();
        Ok(respond(StatusCode::OK, &Wait { exists: !listed.is_empty, nodes, problem }))
    }
}

/// Lists objects as the caller. The error is the API's response.
pub(crate) async fn list(caller: &Caller, path: &str) -> Result<Listed, Refusal> {
    #[derive(Deserialize)]
    struct List {
        metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta,
        items: Vec<IgnoredAny>,
    }
    let failed = |error: &dyn std::fmt::Display| refusal(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string());
    let response = caller.send(Request::get(path).body(Body::default()).map_err(|error| failed(&error))?).await;
    if !response.status().is_success() {
        return Err(Box::new(response));
    }
    let body = response.into_body().collect().await.map_err(|error| failed(&error))?.to_bytes();
    let List { metadata, items } = serde_json::from_slice(&body).map_err(|error| failed(&error))?;
    Ok(Listed {
        revision: metadata.resource_version.and_then(|it| it.parse().ok()).unwrap_or(0),
        is_empty: items.is_empty(),
    })
}

fn refusal(code: StatusCode, message: &str) -> Refusal {
    let reason = code.canonical_reason().unwrap_or_default().replace(' ', "");
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "reason": reason, "code": code.as_u16(),
    });
    Box::new(respond(code, &status))
}

fn respond(code: StatusCode, value: &impl Serialize) -> Response<Body> {
    let body = Full::from(serde_json::to_vec(value).unwrap_or_default());
    let mut response = Response::new(body.map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}
