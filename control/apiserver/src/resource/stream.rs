//! Exec, attach and port-forward: upgraded connections to the pod's node.
//!
//! This code does not interpret the protocol. It translates the options to the kubelet's, sends the
//! request to the node, and copies bytes in both directions after the node has accepted.

use http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use skep_registry::Subresource;
use tokio_util::sync::CancellationToken;

use super::Context;
use super::kubelet::{Kubelet, container};
use crate::request::Call;
use crate::request::query::{Query, encode};
use crate::response::status::ApiError;
use crate::response::{self, Body, BoxError};
use crate::storage::Target;

pub(super) async fn connect(
    context: &Context<'_>,
    target: &Target,
    subresource: Subresource,
    mut call: Call,
) -> Result<Response<Body>, ApiError> {
    if !matches!(call.method, Method::GET | Method::POST) {
        return Err(ApiError::method_not_allowed());
    }
    let pod = context.writer.storage.current(target).await?.value();
    let namespace = target.namespace.as_deref().unwrap_or_default();
    let name = &target.name;
    let path = match subresource {
        Subresource::PortForward => {
            let ports = call.query.all("ports").collect::<Vec<_>>().join(",");
            let query = if ports.is_empty() {
                ports
            } else {
                format!("?port={}", encode(&ports))
            };
            format!("/portForward/{namespace}/{name}{query}")
        }
        _ => {
            let container = container(name, &pod, call.query.get("container"))?;
            let verb = if subresource == Subresource::Exec {
                "exec"
            } else {
                "attach"
            };
            format!(
                "/{verb}/{namespace}/{name}/{container}{}",
                options(&call.query)
            )
        }
    };
    let node = Kubelet::of_pod(context, name, &pod).await?;
    let upgrade = call
        .upgrade
        .take()
        .filter(|_| skep_streaming::is_upgrade(&call.headers));
    let Some(client) = upgrade else {
        return Err(ApiError::bad_request("Upgrade request required"));
    };
    let headers = skep_streaming::headers_to_pass(&call.headers);
    let answer = node
        .request(call.method, &path, headers, response::full(""))
        .await;
    relay_upgrade(client, answer, call.stop)
}

/// Handles an upgrade request. If the other side accepted, its connection is joined to the
/// client's.
pub(crate) fn relay_upgrade(
    client: OnUpgrade,
    answer: Result<Response<Incoming>, BoxError>,
    stop: CancellationToken,
) -> Result<Response<Body>, ApiError> {
    let mut answer =
        answer.map_err(|error| ApiError::unnamed(&format!("error dialing backend: {error}")))?;
    super::proxy::confine(answer.headers_mut());
    match answer.status() {
        StatusCode::SWITCHING_PROTOCOLS => {
            Ok(skep_streaming::relay(client, answer, stop, ()).map(|()| response::full("")))
        }
        code if code.as_u16() < 400 => Err(ApiError::unnamed(&format!(
            "invalid upgrade response: status code {}",
            code.as_u16()
        ))),
        // Forwards the other side's error.
        _ => Ok(answer.map(response::boxed)),
    }
}

/// `PodExecOptions` and `PodAttachOptions` in the kubelet's form.
fn options(query: &Query) -> String {
    let mut pairs = Vec::new();
    for (ours, theirs) in [
        ("stdin", "input"),
        ("stdout", "output"),
        ("stderr", "error"),
        ("tty", "tty"),
    ] {
        if query.flag(ours) {
            pairs.push(format!("{theirs}=1"));
        }
    }
    pairs.extend(
        query
            .all("command")
            .map(|word| format!("command={}", encode(word))),
    );
    if pairs.is_empty() {
        String::new()
    } else {
        format!("?{}", pairs.join("&"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_translated_for_the_kubelet() {
        let query = Query::parse(Some(
            "command=sh&command=-c&command=exit+3%26%26x&stdin=true&stdout=true&tty=false",
        ));
        assert_eq!(
            options(&query),
            "?input=1&output=1&command=sh&command=%2Dc&command=exit%203%26%26x"
        );
        assert_eq!(options(&Query::default()), "");
    }
}
