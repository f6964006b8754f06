//! `/exec`, `/attach`, `/portForward` and `/run`.
//!
//! The runtime returns a URL of its own streaming server, and the client's connection is forwarded
//! to it unchanged. Protocols that this server does not speak are translated in [`super::tunnel`].

use std::collections::HashMap;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use k8s_openapi::api::core::v1::Pod;
use skep_cri::v1;
use skep_streaming::WebSocketOffer;

use super::remote_command::Streams;
use super::{Rejection, Server, bad, internal, tunnel};
use crate::config::LABEL;

type Names = HashMap<String, String>;

pub(super) async fn exec(
    State(server): State<Server>,
    Path(names): Path<Names>,
    Query(query): Query<Vec<(String, String)>>,
    request: Request,
) -> Result<Response, Rejection> {
    let streams = Streams::of(&query)?;
    let container_id = running_container(&server, &names)
        .await?
        .ok_or_else(|| not_found(&names))?;
    let exec = v1::ExecRequest {
        container_id,
        cmd: query_values(&query, "command"),
        tty: streams.tty,
        stdin: streams.stdin,
        stdout: streams.stdout,
        stderr: streams.stderr,
    };
    let answer = server.context.cri.exec(exec).await.map_err(runtime_error)?;
    connect(&server, &answer.url, Some(streams), request).await
}

pub(super) async fn attach(
    State(server): State<Server>,
    Path(names): Path<Names>,
    Query(query): Query<Vec<(String, String)>>,
    request: Request,
) -> Result<Response, Rejection> {
    let mut streams = Streams::of(&query)?;
    let Some(container_id) = running_container(&server, &names).await? else {
        let [container, pod, namespace] =
            ["container", "pod", "namespace"].map(|key| name(&names, key));
        return Err(internal(&format!(
            "container {container} not found in pod {pod}_{namespace}"
        )));
    };
    // The TTY setting was fixed when the container was created.
    streams.tty = server
        .pods
        .find(name(&names, "namespace"), name(&names, "pod"))
        .is_some_and(|pod| {
            crate::pod::container(&pod, name(&names, "container"))
                .is_some_and(|it| it.tty == Some(true))
        });
    streams.stderr &= !streams.tty;
    let attach = v1::AttachRequest {
        container_id,
        stdin: streams.stdin,
        tty: streams.tty,
        stdout: streams.stdout,
        stderr: streams.stderr,
    };
    let answer = server
        .context
        .cri
        .attach(attach)
        .await
        .map_err(runtime_error)?;
    connect(&server, &answer.url, Some(streams), request).await
}

pub(super) async fn port_forward(
    State(server): State<Server>,
    Path(names): Path<Names>,
    Query(query): Query<Vec<(String, String)>>,
    request: Request,
) -> Result<Response, Rejection> {
    let pod = pod(&server, &names)?;
    let lists = query_values(&query, "port");
    let ports = lists.iter().flat_map(|list| list.split(','));
    let port = ports.map(|text| {
        text.trim()
            .parse()
            .map_err(|_| bad(format!("invalid port {text:?}")))
    });
    let port = port.collect::<Result<Vec<i32>, Rejection>>()?;
    let pod_sandbox_id = ready_sandbox(&server, &pod, &names).await?;
    let forward = v1::PortForwardRequest {
        pod_sandbox_id,
        port,
    };
    let answer = server
        .context
        .cri
        .port_forward(forward)
        .await
        .map_err(runtime_error)?;
    connect(&server, &answer.url, None, request).await
}

/// Runs a command without streams, and returns its output.
pub(super) async fn run(
    State(server): State<Server>,
    Path(names): Path<Names>,
    Query(query): Query<HashMap<String, String>>,
) -> Result<Response, Rejection> {
    let container_id = running_container(&server, &names)
        .await?
        .ok_or_else(|| not_found(&names))?;
    let command = query.get("cmd").map(String::as_str).unwrap_or_default();
    let cmd: Vec<String> = command.split(' ').map(str::to_owned).collect();
    let request = v1::ExecSyncRequest {
        container_id,
        cmd,
        timeout: 0,
    };
    let answer = server
        .context
        .cri
        .exec_sync(request)
        .await
        .map_err(runtime_error)?;
    let output = [answer.stdout, answer.stderr].concat();
    match answer.exit_code {
        0 => Ok(Body::from(output).into_response()),
        code => {
            let text = String::from_utf8_lossy(&output);
            Err((
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("command '{command}' exited with {code}: {text}"),
            ))
        }
    }
}

/// Forwards a client's connection to the runtime's URL.
async fn connect(
    server: &Server,
    url: &str,
    streams: Option<Streams>,
    mut request: Request,
) -> Result<Response, Rejection> {
    let upgrade = skep_streaming::take_upgrade(&mut request)
        .filter(|_| skep_streaming::is_upgrade(request.headers()));
    let client = upgrade.ok_or_else(|| bad("Upgrade request required".to_owned()))?;
    let url: http::Uri = url.parse().map_err(|error| {
        internal(&format!(
            "the runtime returned an invalid URL {url:?}: {error}"
        ))
    })?;
    let offer = WebSocketOffer::of(request.headers());
    let tunnelled = offer.and_then(|offer| Some((tunnel::Tunnel::of(&offer, streams)?, offer)));
    if let Some((kind, offer)) = tunnelled {
        return tunnel::open(&url, kind, offer, client, server.stop.clone()).await;
    }
    let headers = skep_streaming::headers_to_pass(request.headers());
    let answer = tunnel::request_upgrade(&url, request.method().clone(), headers).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(answer.map(Body::new));
    }
    Ok(skep_streaming::relay(client, answer, server.stop.clone(), ()).map(|()| Body::empty()))
}

fn name<'a>(names: &'a Names, key: &str) -> &'a str {
    names.get(key).map(String::as_str).unwrap_or_default()
}

fn query_values(query: &[(String, String)], key: &str) -> Vec<String> {
    query
        .iter()
        .filter(|(it, _)| it == key)
        .map(|(_, value)| value.clone())
        .collect()
}

fn pod(server: &Server, names: &Names) -> Result<std::sync::Arc<Pod>, Rejection> {
    let found = server
        .pods
        .find(name(names, "namespace"), name(names, "pod"));
    let uid = names.get("uid");
    found
        .filter(|pod| uid.is_none() || pod.metadata.uid.as_ref() == uid)
        .ok_or_else(|| (StatusCode::NOT_FOUND, "pod does not exist".to_owned()))
}

/// The id of the running instance of a container, if it runs.
async fn running_container(server: &Server, names: &Names) -> Result<Option<String>, Rejection> {
    let pod = pod(server, names)?;
    let container = name(names, "container");
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let selector = HashMap::from([
        (LABEL.pod_uid.to_owned(), uid),
        (LABEL.container.to_owned(), container.to_owned()),
    ]);
    let state = Some(v1::ContainerStateValue {
        state: v1::ContainerState::ContainerRunning as i32,
    });
    let filter = v1::ContainerFilter {
        label_selector: selector,
        state,
        ..v1::ContainerFilter::default()
    };
    let listed = server
        .context
        .cri
        .list_containers(v1::ListContainersRequest {
            filter: Some(filter),
        })
        .await;
    let newest = listed
        .map_err(runtime_error)?
        .containers
        .into_iter()
        .max_by_key(|container| container.metadata.as_ref().map(|own| own.attempt));
    Ok(newest.map(|it| it.id))
}

/// Upstream's response to a command for a container that is not running.
fn not_found(names: &Names) -> Rejection {
    internal(&format!(
        "container not found ({:?})",
        name(names, "container")
    ))
}

/// The id of the pod's sandbox, which has its network.
async fn ready_sandbox(server: &Server, pod: &Pod, names: &Names) -> Result<String, Rejection> {
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let state = Some(v1::PodSandboxStateValue {
        state: v1::PodSandboxState::SandboxReady as i32,
    });
    let label_selector = HashMap::from([(LABEL.pod_uid.to_owned(), uid)]);
    let filter = Some(v1::PodSandboxFilter {
        label_selector,
        state,
        ..v1::PodSandboxFilter::default()
    });
    let listed = server
        .context
        .cri
        .list_pod_sandbox(v1::ListPodSandboxRequest { filter })
        .await;
    let newest = listed
        .map_err(runtime_error)?
        .items
        .into_iter()
        .max_by_key(|item| item.metadata.as_ref().map(|own| own.attempt));
    let full = format!("{}_{}", name(names, "pod"), name(names, "namespace"));
    newest
        .map(|it| it.id)
        .ok_or_else(|| internal(&format!("pod not found ({full:?})")))
}

/// Maps an error of the runtime to a status code, as upstream does.
fn runtime_error(error: skep_cri::Error) -> Rejection {
    let text = error.to_string();
    if error.is_not_found() {
        (StatusCode::NOT_FOUND, text)
    } else {
        internal(&text)
    }
}
