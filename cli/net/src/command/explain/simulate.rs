//! Traces a connection without sending a packet, up to and beyond the ingress proxy.

use anyhow::Result;

use super::cause::{Origin, add_causes};
use super::client::Client;
use super::destination::Destination;
use super::leg::Leg;
use super::path::connect;
use super::route;
use crate::query::context::Context;

/// The legs of the client's connection, and those from an ingress proxy onward.
pub(super) async fn simulate(
    cx: &Context,
    client: &Client,
    to: &Destination,
    without_socket: bool,
) -> Result<(Vec<Leg>, Result<Vec<Leg>>)> {
    let address = client.foreign_address(to.address).await;
    let source = address.map_or_else(|| client.name.clone(), |it| it.to_string());
    let mut legs = connect(cx, &client.node, &source, &to.targets, without_socket).await?;
    let origin = match (&client.pod, client.outside()) {
        _ if client.name == "node" => Origin::Node,
        (Some(pod), _) => Origin::Pod(pod),
        (None, Some(address)) => Origin::Address(address),
        (None, None) => Origin::Unknown,
    };
    add_causes(cx, &client.node, origin, None, &mut legs).await;

    if let Some(Leg { answer, .. }) = legs.first_mut() {
        if address.is_some() {
            answer.source = format!("{} ({source})", client.name);
        }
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
