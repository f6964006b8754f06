//! The reports for `skep net lag`, `wait`, `service history`, `policy preview` and `policy
//! suggest`. Each needs the permission to list what it is about.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_apiserver::{Body, Caller, Site};
use skep_fair::FairPool;
use skep_netmodel::ObjectName;
use skep_netreport::server::{PREFIX, Wait};
use tokio::time::{Instant, timeout};

use crate::hub::{Hub, blocking, pace};
use crate::observed::read;
use crate::preview::Previewer;
use crate::wait::Audience;

/// How long one request of `skep net wait` waits. The command repeats it until its own timeout.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The bytes of the policies in one request of `skep net policy preview`. More get 400.
#[doc(alias = "limit")]
const BODY_BYTES_MAX: usize = 3 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

const CLUSTER_POLICIES: &str = "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies";
const NODE_POLICIES: &str = "/apis/skep.io/v1alpha1/nodenetworkpolicies";

#[derive(Clone)]
pub(crate) struct ReportSite {
    hub: Arc<Hub>,
    previewer: Arc<Previewer>,
    waits: FairPool,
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

    fn answer(
        &self,
        request: Request<Body>,
        caller: Caller,
    ) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> {
        let token = request
            .headers()
            .get(header::AUTHORIZATION)
            .and_then(|it| it.to_str().ok()?.strip_prefix("Bearer "));
        let with_token = token
            .filter(|_| !caller.has_certificate())
            .and_then(|it| caller.clone().with_token(it));
        let site = self.clone();
        let caller = with_token.unwrap_or(caller);
        Box::pin(async move {
            site.route(request, &caller)
                .await
                .unwrap_or_else(|refusal| *refusal)
        })
    }
}

impl ReportSite {
    pub(crate) fn new(hub: &Arc<Hub>, previewer: &Arc<Previewer>) -> Self {
        Self {
            hub: Arc::clone(hub),
            previewer: Arc::clone(previewer),
            waits: FairPool::new(skep_shares::NET_WAITS),
        }
    }

    async fn route(
        &self,
        request: Request<Body>,
        caller: &Caller,
    ) -> Result<Response<Body>, Refusal> {
        let (head, body) = request.into_parts();
        let parts: Vec<&str> = head.uri.path().split('/').skip(2).collect();
        let method = if parts.first() == Some(&"preview") {
            Method::POST
        } else {
            Method::GET
        };
        if head.method != method {
            return Err(refusal(
                StatusCode::METHOD_NOT_ALLOWED,
                &format!("only {method} is allowed"),
            ));
        }
        let named = async |base: &str, resource: &str, namespace: &str, name: &str| {
            let path = format!(
                "{base}/namespaces/{namespace}/{resource}?fieldSelector=metadata.name%3D{name}"
            );
            list(caller, &path).await
        };
        match parts[..] {
            _ if !parts.iter().copied().all(is_name) => Err(refusal(
                StatusCode::BAD_REQUEST,
                "names may have only letters, digits, '-' and '.'",
            )),
            ["lag"] => {
                self.catch_up(&list(caller, "/api/v1/nodes?limit=1").await?)
                    .await?;
                Ok(respond(
                    StatusCode::OK,
                    &self
                        .hub
                        .read("", |state| state.plan_lag(Instant::now()))
                        .await,
                ))
            }
            ["history", namespace, name] => {
                self.catch_up(&named("/api/v1", "services", namespace, name).await?)
                    .await?;
                let history = self
                    .hub
                    .read(namespace, |state| {
                        state.history.of(&ObjectName::new(namespace, name))
                    })
                    .await;
                let missing = || {
                    refusal(
                        StatusCode::NOT_FOUND,
                        &format!("there is no Service {namespace}/{name}"),
                    )
                };
                Ok(respond(StatusCode::OK, &history.ok_or_else(missing)?))
            }
            ["wait", "services", namespace, name] => {
                self.wait(
                    namespace,
                    &named("/api/v1", "services", namespace, name).await?,
                    Some(ObjectName::new(namespace, name)),
                )
                .await
            }
            ["wait", "networkpolicies", namespace, name] => {
                self.wait(
                    namespace,
                    &named(
                        "/apis/networking.k8s.io/v1",
                        "networkpolicies",
                        namespace,
                        name,
                    )
                    .await?,
                    None,
                )
                .await
            }
            [
                "wait",
                resource @ ("clusternetworkpolicies" | "nodenetworkpolicies"),
                name,
            ] => {
                let path = if resource == "nodenetworkpolicies" {
                    NODE_POLICIES
                } else {
                    CLUSTER_POLICIES
                };
                self.wait(
                    "",
                    &list(
                        caller,
                        &format!("{path}?fieldSelector=metadata.name%3D{name}"),
                    )
                    .await?,
                    None,
                )
                .await
            }
            ["preview", since_s] => self.preview(caller, body, seconds(since_s)?).await,
            ["suggest", namespace, since_s] => {
                self.catch_up(
                    &list(
                        caller,
                        &format!("/api/v1/namespaces/{namespace}/pods?limit=1"),
                    )
                    .await?,
                )
                .await?;
                let suggestion = self
                    .previewer
                    .suggest(caller, namespace, seconds(since_s)?)
                    .await;
                Ok(respond(
                    StatusCode::OK,
                    &suggestion.ok_or_else(|| {
                        refusal(StatusCode::TOO_MANY_REQUESTS, "the server is busy")
                    })?,
                ))
            }
            _ => Err(refusal(
                StatusCode::NOT_FOUND,
                "the server could not find the requested resource",
            )),
        }
    }

    /// A preview reveals the current policies, so the caller must be able to list those too.
    async fn preview(
        &self,
        caller: &Caller,
        body: Body,
        since_s: u32,
    ) -> Result<Response<Body>, Refusal> {
        let invalid = |error: &dyn std::fmt::Display| {
            refusal(
                StatusCode::BAD_REQUEST,
                &format!("invalid list of policies: {error}"),
            )
        };
        // Authenticates the user before any body is read.
        review(caller, "list", ("pods", ""), "").await?;
        let _memory = caller
            .reserve(BODY_BYTES_MAX)
            .map_err(|error| refusal(StatusCode::TOO_MANY_REQUESTS, &error.to_string()))?;
        let body = timeout(BODY_TIMEOUT, read(body, BODY_BYTES_MAX))
            .await
            .map_err(|error| invalid(&error))?;
        let body = body.map_err(|error| invalid(&error))?;
        let objects: Vec<Value> = blocking(move || serde_json::from_slice(&body))
            .await
            .map_err(|error| invalid(&error))?;
        let mut paths = BTreeSet::new();
        for object in &objects {
            match (
                object["kind"].as_str(),
                object["metadata"]["namespace"]
                    .as_str()
                    .filter(|it| is_name(it)),
            ) {
                (Some("ClusterNetworkPolicy"), _) => paths.extend([CLUSTER_POLICIES.to_owned()]),
                (Some("NodeNetworkPolicy"), _) => paths.extend([NODE_POLICIES.to_owned()]),
                (_, Some(namespace)) => paths.extend([
                    format!("/api/v1/namespaces/{namespace}/pods"),
                    format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"),
                ]),
                (_, None) => return Err(invalid(&"a NetworkPolicy has no valid namespace")),
            }
        }
        if paths.is_empty() {
            return Err(invalid(&"it is empty"));
        }
        for path in paths {
            self.catch_up(&list(caller, &format!("{path}?limit=1")).await?)
                .await?;
        }
        let new = self
            .previewer
            .candidates(objects)
            .await
            .map_err(|error| invalid(&error))?;
        Ok(respond(
            StatusCode::OK,
            &self.previewer.preview(caller, new, since_s).await,
        ))
    }

    async fn catch_up(&self, listed: &Listed) -> Result<(), Refusal> {
        let waited = self.hub.reach(listed.revision, WAIT_TIMEOUT).await;
        waited.map_err(|problem| refusal(StatusCode::SERVICE_UNAVAILABLE, &problem))
    }

    async fn wait(
        &self,
        namespace: &str,
        listed: &Listed,
        service: Option<ObjectName>,
    ) -> Result<Response<Body>, Refusal> {
        let Ok(Ok(_permit)) = timeout(WAIT_TIMEOUT, self.waits.acquire(namespace)).await else {
            return Err(refusal(StatusCode::TOO_MANY_REQUESTS, "too many waits"));
        };
        let mut nodes = 0;
        let patience = self
            .hub
            .read(namespace, |state| pace(state.nodes.len()))
            .await
            .saturating_mul(4);
        let waited = self.hub.wait(
            (namespace, namespace),
            listed.revision,
            WAIT_TIMEOUT.saturating_add(patience),
            |state| {
                nodes = state.live().count();
                match &service {
                    Some(name) if state.services.lacks_slices(name) => {
                        Err("the Service has no EndpointSlice".to_owned())
                    }
                    _ => Ok(Audience::All),
                }
            },
        );
        let problem = waited.await.err();
        Ok(respond(
            StatusCode::OK,
            &Wait {
                exists: !listed.is_empty,
                nodes,
                problem,
            },
        ))
    }
}

/// Lists objects as the caller. The error is the API's response.
pub(crate) async fn list(caller: &Caller, path: &str) -> Result<Listed, Refusal> {
    #[derive(Deserialize)]
    struct List {
        metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta,
        items: Vec<IgnoredAny>,
    }
    let List { metadata, items } = send(caller, Request::get(path), Body::default()).await?;
    Ok(Listed {
        revision: metadata
            .resource_version
            .and_then(|it| it.parse().ok())
            .unwrap_or(0),
        is_empty: items.is_empty(),
    })
}

/// Whether the caller may use a resource and subresource of the core group in a namespace, or with
/// an empty one in all.
pub(crate) async fn may(
    caller: &Caller,
    verb: &str,
    resource: (&str, &str),
    namespace: &str,
) -> bool {
    review(caller, verb, resource, namespace)
        .await
        .unwrap_or(false)
}

/// As [`may`]. The error is the API's response, as for a caller without credentials.
async fn review(
    caller: &Caller,
    verb: &str,
    (resource, subresource): (&str, &str),
    namespace: &str,
) -> Result<bool, Refusal> {
    let attributes = json!({
        "verb": verb,
        "resource": resource,
        "subresource": subresource,
        "namespace": namespace,
    });
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": attributes},
    });
    let request = Request::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
        .header(header::CONTENT_TYPE, "application/json");
    Ok(send::<Value>(caller, request, encode(&review)).await?["status"]["allowed"] == true)
}

async fn send<T: DeserializeOwned>(
    caller: &Caller,
    request: http::request::Builder,
    body: Body,
) -> Result<T, Refusal> {
    let failed = |error: &dyn std::fmt::Display| {
        refusal(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())
    };
    let response = caller
        .send(request.body(body).map_err(|error| failed(&error))?)
        .await;
    if !response.status().is_success() {
        return Err(Box::new(response));
    }
    let body = response
        .into_body()
        .collect()
        .await
        .map_err(|error| failed(&error))?
        .to_bytes();
    serde_json::from_slice(&body).map_err(|error| failed(&error))
}

fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it))
}

fn seconds(text: &str) -> Result<u32, Refusal> {
    text.parse().map_err(|_| {
        refusal(
            StatusCode::BAD_REQUEST,
            "the path must end in a number of seconds",
        )
    })
}

fn encode(value: &impl Serialize) -> Body {
    Full::from(serde_json::to_vec(value).unwrap_or_default())
        .map_err(|never| match never {})
        .boxed_unsync()
}

fn refusal(code: StatusCode, message: &str) -> Refusal {
    let reason = code.canonical_reason().unwrap_or_default().replace(' ', "");
    let status = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "message": message,
        "reason": reason,
        "code": code.as_u16(),
    });
    Box::new(respond(code, &status))
}

fn respond(code: StatusCode, value: &impl Serialize) -> Response<Body> {
    let mut response = Response::new(encode(value));
    *response.status_mut() = code;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static("application/json"),
    );
    response
}
