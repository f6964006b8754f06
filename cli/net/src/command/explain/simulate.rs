//! Traces a connection without sending a packet, up to and beyond the ingress proxy.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use skep_inspect::v1;

use super::client::Client;
use super::destination::Destination;
use super::leg::Leg;
use super::path::{add_causes, connect};
use super::route;
use crate::query::context::Context;
use crate::table::service;
use crate::transport::source::Source;

/// The legs of the client's connection, and those from an ingress proxy onward.
pub(super) async fn simulate(
    cx: &Context,
    client: &Client,
    to: &Destination,
    without_socket: bool,
) -> Result<(Vec<Leg>, Result<Vec<Leg>>)> {
    let mut legs = connect(cx, &client.node, &client.name, &to.targets, without_socket).await?;
    let mut steps = legs.iter().flat_map(|leg| &leg.answer.steps);
    if let Some(service) = steps
        .find_map(|step| step.decision.strip_prefix("Service "))
        .map(str::to_owned)
    {
        add_causes(cx, &mut legs, &service).await;
    }

    if let Some(Leg { answer, causes }) = legs.first_mut() {
        causes.extend(other_ports(&client.node, answer).await);
        answer.steps.splice(..0, to.steps.iter().cloned());
        if let Some((address, protocol)) = to.address.and(answer.destination.split_once(' '))
            && !to.title.starts_with(address)
        {
            answer.destination = format!("{} ({address}) {protocol}", to.title);
        }
    }

    let onward = match &to.url {
        Some(url) => route::onward(cx, &client.node, &legs, url).await,
        None => Ok(Vec::new()),
    };
    Ok((legs, onward))
}

/// The ports of a Service that was asked for one that it lacks.
async fn other_ports(node: &Source, answer: &v1::Explanation) -> Option<String> {
    let asked: SocketAddr = answer
        .outcome
        .as_ref()
        .filter(|it| it.reason == "rejected")?
        .destination
        .parse()
        .ok()?;
    let mut rows = node.services(true).await.ok()?;
    rows.retain(|row| row.port != 0 && row.address.parse::<IpAddr>() == Ok(asked.ip()));
    let name = rows.first()?.name.split([':', ' ']).next()?;
    let mut ports = Vec::from_iter(
        rows.iter()
            .map(|row| format!("{}/{}", service::ports(row), row.protocol)),
    );
    ports.dedup();
    Some(format!(
        "Service {name} has only {}: connect there, or add the port to the Service",
        ports.join(", ")
    ))
}
