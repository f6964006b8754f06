//! Authentication and authorization for the kubelet API. Clients have a certificate or a token that
//! the API server knows. Administrators, such as the API server, may do everything. For others, the
//! API server authorizes the Node subresource, as in upstream's webhook mode.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, StatusCode};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec, SubjectAccessReviewStatus,
};
use kube::api::{Api, PostParams};
use skep_https::{Account, Connection, Refusal, Subject};

use super::Server;

/// The group of administrators.
const ADMINISTRATORS: &str = "system:masters";

/// Subresources of which `proxy` is the older, wider permission (KEP-2862).
const FINE_GRAINED: [&str; 3] = ["configz", "healthz", "pods"];

/// Passes a permitted request on, and rejects others.
pub(super) async fn check(
    State(server): State<Server>,
    Extension(connection): Extension<Connection>,
    request: Request,
    next: Next,
) -> Response {
    within_limits(server, &connection, request, next)
        .await
        .unwrap_or_else(|refusal| refusal.response().into_response())
}

/// Authenticates a request, and charges it and its connection to the user.
async fn within_limits(
    server: Server,
    connection: &Connection,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let mut identity = request.extensions().get::<Arc<Subject>>().cloned();
    if identity.is_none()
        && let Some(token) = bearer_token(request.headers())
    {
        let _busy = connection.try_busy()?;
        let _turn = server.token_reviews.acquire().await;
        identity = owner(&server, token).await.map(Arc::new);
    }
    let Some(identity) = identity else {
        return Ok((StatusCode::UNAUTHORIZED, "Unauthorized").into_response());
    };
    let account = Account::of(&identity.user, &identity.groups);
    connection.authenticate(|| account.clone())?;
    let permit = server.requests.take(&account, 1)?;
    Ok(permit
        .attach(authorize(server, identity, request, next).await, connection)
        .map(Body::new))
}

async fn authorize(
    server: Server,
    identity: Arc<Subject>,
    request: Request,
    next: Next,
) -> Response {
    if identity.groups.iter().any(|group| group == ADMINISTRATORS) {
        return next.run(request).await;
    }
    let (verb, subresource) = attributes(request.method(), request.uri().path());
    let mut decision = allowed(&server, &identity, verb, subresource).await;
    if matches!(decision, Ok(false)) && FINE_GRAINED.contains(&subresource) {
        decision = allowed(&server, &identity, verb, "proxy").await;
    }
    match decision {
        Ok(true) => next.run(request).await,
        Ok(false) => {
            let user = &identity.user;
            let text = format!(
                "Forbidden (user={user}, verb={verb}, resource=nodes, subresource={subresource})"
            );
            (StatusCode::FORBIDDEN, text).into_response()
        }
        Err(error) => {
            let user = &identity.user;
            tracing::warn!(
                %error,
                user,
                verb,
                subresource,
                "failed to authorize a kubelet API request"
            );
            let text = format!(
                "Authorization error (user={user}, verb={verb}, resource=nodes, subresource={subresource})"
            );
            (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<String> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("Bearer")
        .then(|| token.trim().to_owned())
}

/// Authenticates a token with a `TokenReview`.
async fn owner(server: &Server, token: String) -> Option<Subject> {
    let spec = TokenReviewSpec {
        token,
        ..TokenReviewSpec::default()
    };
    let reviews: Api<TokenReview> = Api::all(server.context.client.clone());
    let review = reviews
        .create(
            &PostParams::default(),
            &TokenReview {
                spec,
                ..TokenReview::default()
            },
        )
        .await;
    let review = review.inspect_err(|error| tracing::warn!(%error, "token review failed"));
    let status = review
        .ok()?
        .status
        .filter(|status| status.authenticated == Some(true))?;
    let user = status.user?;
    Some(Subject {
        user: user.username?,
        groups: user.groups.unwrap_or_default(),
    })
}

/// The verb and the subresource that a request needs. A remote command that starts as a WebSocket
/// with GET is still a `create`.
fn attributes(method: &Method, path: &str) -> (&'static str, &'static str) {
    let first = path
        .split('/')
        .find(|segment| !segment.is_empty())
        .unwrap_or_default();
    let verb = match (first, method.as_str()) {
        ("exec" | "attach" | "portForward" | "run", _) | (_, "POST") => "create",
        (_, "PUT") => "update",
        (_, "PATCH") => "patch",
        (_, "DELETE") => "delete",
        _ => "get",
    };
    let subresource = match first {
        "stats" => "stats",
        "metrics" => "metrics",
        "logs" => "log",
        "healthz" => "healthz",
        "configz" => "configz",
        "pods" | "runningpods" => "pods",
        "volumes" => "volumes",
        _ => "proxy",
    };
    (verb, subresource)
}

async fn allowed(
    server: &Server,
    who: &Subject,
    verb: &str,
    subresource: &str,
) -> kube::Result<bool> {
    let attributes = ResourceAttributes {
        verb: Some(verb.to_owned()),
        version: Some("v1".to_owned()),
        resource: Some("nodes".to_owned()),
        subresource: Some(subresource.to_owned()),
        name: Some(server.context.options.node_name.clone()),
        ..ResourceAttributes::default()
    };
    let spec = SubjectAccessReviewSpec {
        user: Some(who.user.clone()),
        groups: Some([&who.groups[..], &["system:authenticated".to_owned()]].concat()),
        resource_attributes: Some(attributes),
        ..SubjectAccessReviewSpec::default()
    };
    let review = SubjectAccessReview {
        spec,
        ..SubjectAccessReview::default()
    };
    let reviews: Api<SubjectAccessReview> = Api::all(server.context.client.clone());
    match reviews.create(&PostParams::default(), &review).await {
        Ok(review) => Ok(matches!(
            review.status,
            Some(SubjectAccessReviewStatus { allowed: true, .. })
        )),
        // Without reviews, nobody is allowed.
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_attributes_match_upstream() {
        for (method, path, expected) in [
            (Method::GET, "/containerLogs/ns/pod/main", ("get", "proxy")),
            (Method::GET, "/exec/ns/pod/main", ("create", "proxy")),
            (Method::POST, "/run/ns/pod/main", ("create", "proxy")),
            (Method::GET, "/pods", ("get", "pods")),
            (Method::GET, "/metrics", ("get", "metrics")),
            (Method::GET, "/logs/syslog", ("get", "log")),
            (Method::PUT, "/volumes/driver/name", ("update", "volumes")),
            (Method::GET, "/skep/net/service", ("get", "proxy")),
        ] {
            assert_eq!(attributes(&method, path), expected, "{path}");
        }
    }
}
