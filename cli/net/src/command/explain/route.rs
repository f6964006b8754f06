//! Follows a request through an ingress proxy.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use serde_json::Value;
use skep_httproute::{PROXY_PORTS, Trace, intersects};
use skep_inspect::v1;

use super::cause::{Origin, add_causes, causes};
use super::client::optional;
use super::leg::{Leg, refused, step};
use super::path::{EXPLAINED_ADDRESSES_MAX, connect};
use crate::name::is_name;
use crate::query::context::Context;
use crate::transport::source::Source;

const GATEWAY_API: &str = "/apis/gateway.networking.k8s.io/v1";
const NO_RULE: &str = "no rule that the proxy serves has this host and path: correct the host, path \
                       or pathType, and run skep net check for Ingresses that are not served";

/// The legs after a connection that began on the node `first`. None unless it ends at a proxy.
pub(super) async fn onward(
    cx: &Context,
    first: &Source,
    legs: &[Leg],
    url: &str,
) -> Result<Vec<Leg>> {
    let end = legs.last().and_then(|leg| leg.answer.outcome.as_ref());
    if first.is_tenant()
        && end.is_some_and(|end| end.verdict == "forwarded" && !end.receiver.contains('/'))
        && let Ok(parsed) = url::Url::parse(url)
        && let Some((object, _)) = published(cx, parsed.host_str().unwrap_or_default()).await
    {
        anyhow::bail!(
            "this requires nodes/proxy; for {object}, run skep net check, or explain its backend Service"
        );
    }

    let Some((last, client, proxy)) = legs.last().and_then(|leg| arrival(&leg.answer)) else {
        return Ok(Vec::new());
    };
    let node = if legs.len() == 1 {
        first.clone()
    } else {
        cx.node(last).await?
    };

    let port = proxy.port().to_string();
    let address = client.ip().to_string();
    let trace = match node
        .get::<Option<Trace>>(
            "http-route",
            &[("port", &port), ("client", &address), ("url", url)],
        )
        .await
    {
        Ok(Some(trace)) => trace,
        Err(error) if PROXY_PORTS.contains(&proxy.port()) => return Err(error),
        _ => return Ok(Vec::new()),
    };

    let at = if trace.object.is_empty() {
        "proxy"
    } else {
        trace.object.as_str()
    };

    let steps = trace
        .decisions
        .iter()
        .map(|decision| step(at, decision.clone()));

    // Each backend gets its turn before a second endpoint of another.
    let nth = |index: usize| {
        trace
            .backends
            .iter()
            .filter_map(move |backend| backend.endpoints.get(index))
    };

    let endpoints = (0..EXPLAINED_ADDRESSES_MAX)
        .flat_map(nth)
        .take(EXPLAINED_ADDRESSES_MAX);
    let mut legs = connect(
        cx,
        &node,
        "node",
        &Vec::from_iter(endpoints.map(ToString::to_string)),
        false,
    )
    .await?;
    if legs.is_empty() {
        let outcome = match trace.status {
            Some(status @ ..400) => v1::Outcome {
                verdict: "answered".to_owned(),
                ..refused(&format!("http_{status}"), url)
            },
            Some(status) => refused(&format!("http_{status}"), url),
            None => refused(
                if trace.backends.is_empty() {
                    "no_listener"
                } else {
                    "no_backend"
                },
                url,
            ),
        };
        let destination = url.to_owned();
        let node = last.to_owned();
        let outcome = Some(outcome);
        legs.push(Leg::from(v1::Explanation {
            destination,
            node,
            outcome,
            ..v1::Explanation::default()
        }));
    }

    "the ingress proxy".clone_into(&mut legs[0].answer.source);
    legs[0].answer.steps.splice(..0, steps);

    if trace.status == Some(404) && trace.object.is_empty() {
        legs[0].causes.push(NO_RULE.to_owned());
    }

    let backends = trace.backends.iter().take(EXPLAINED_ADDRESSES_MAX);
    let (empty, served): (Vec<_>, Vec<_>) = backends.partition(|it| it.endpoints.is_empty());
    for backend in empty {
        legs[0].causes.extend(causes(cx, &backend.service).await);
    }
    if let Some(backend) = served.first() {
        add_causes(cx, &node, Origin::Node, Some(&backend.service), &mut legs).await;
    }
    Ok(legs)
}

/// The node and both ends of a TCP connection that a host process accepts.
fn arrival(answer: &v1::Explanation) -> Option<(&str, SocketAddr, SocketAddr)> {
    let is_tcp = answer.destination.ends_with("TCP");
    let outcome = answer
        .outcome
        .as_ref()
        .filter(|it| is_tcp && it.verdict == "forwarded" && it.receiver == "node")?;
    Some((
        &answer.node,
        outcome.source.parse().ok()?,
        outcome.destination.parse().ok()?,
    ))
}

/// An Ingress or a Gateway that serves a host, and its address.
pub(super) async fn published(cx: &Context, host: &str) -> Option<(String, IpAddr)> {
    let is_host = |name: &Value| {
        name.as_str()
            .is_some_and(|name| !name.is_empty() && intersects(name, host))
    };

    let describe = |kind: &str, object: &Value, address: &str| {
        let namespace = object["metadata"]["namespace"].as_str()?;
        let name = object["metadata"]["name"].as_str()?;
        Some((
            format!("{kind} {namespace}/{name}"),
            object.pointer(address)?.as_str()?.parse::<IpAddr>().ok()?,
        ))
    };

    let ingresses = list(cx, "/apis/networking.k8s.io/v1", "ingresses").await;
    let mut serving = each(&ingresses["items"])
        .filter(|it| each(&it["spec"]["rules"]).any(|it| is_host(&it["host"])));
    if let Some(found) =
        serving.find_map(|it| describe("Ingress", it, "/status/loadBalancer/ingress/0/ip"))
    {
        return Some(found);
    }

    let routes = list(cx, GATEWAY_API, "httproutes").await;
    let route =
        each(&routes["items"]).find(|route| each(&route["spec"]["hostnames"]).any(is_host))?;
    let parent = &route["spec"]["parentRefs"][0];
    let namespace = parent["namespace"]
        .as_str()
        .or(route["metadata"]["namespace"].as_str())?;

    // The route's author chooses the name, and the request has the user's credentials.
    let name = parent["name"]
        .as_str()
        .filter(|name| is_name(name) && is_name(namespace))?;
    let gateway = get(
        cx,
        format!("{GATEWAY_API}/namespaces/{namespace}/gateways/{name}"),
    )
    .await?;
    describe("Gateway", &gateway, "/status/addresses/0/value")
}

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The objects of all namespaces, or those of a tenant's.
async fn list(cx: &Context, api: &str, resource: &str) -> Value {
    let scope = optional(cx.tenant(""))
        .await
        .flatten()
        .map(|it| format!("/namespaces/{it}"))
        .unwrap_or_default();
    get(cx, format!("{api}{scope}/{resource}"))
        .await
        .unwrap_or_default()
}

async fn get(cx: &Context, path: String) -> Option<Value> {
    optional(async {
        Ok(cx
            .client()?
            .request::<Value>(http::Request::get(path).body(Vec::new())?)
            .await?)
    })
    .await
}
