//! Checks that one cluster's pods reach the backends of another, also with full-sized packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{Api, ListParams};
use skep_inspect::v1;
use skep_multicluster::{LinkPath, LinkSpec};

use super::member::Member;
use crate::output::printer::warn;
use crate::query::selection::{full_name, own_addresses};
use crate::transport::api::{self, answered};

/// The nodes of each cluster that take part, and the pods among which they are found.
const NODES_MAX: usize = 8;
const PODS_LISTED_MAX: u32 = 500;
/// Nodes may still be writing the routes of the link.
const ATTEMPTS: usize = 2;

/// A node, and its pod from which the probes are sent.
type Sender = (String, Option<String>);

/// Returns a summary.
///
/// # Errors
/// No probe is answered, or a path loses large packets silently.
pub(super) async fn run(importer: &Member, exporter: &Member, link: &LinkSpec) -> Result<String> {
    let targets = targets(exporter, link).await?;
    if targets.is_empty() {
        let name = &exporter.name;
        return Ok(format!(
            "not probed, because {name} has no backend in these ranges yet"
        ));
    }
    let senders = senders(importer).await?;
    if senders.is_empty() {
        return Ok(format!(
            "not probed, because {} has no nodes",
            importer.name
        ));
    }

    let mut results = Vec::new();
    for _ in 0..ATTEMPTS {
        let asked = senders.iter().map(|sender| ask(importer, sender, &targets));
        let answers: Result<Vec<_>> = join_all(asked).await.into_iter().collect();
        results = answers?.concat();
        if results
            .iter()
            .all(|(_, it)| it.answers && (it.fits || it.mtu == 0))
        {
            break;
        }
    }

    let has_pods = senders.iter().any(|(_, pod)| pod.is_some());
    if !has_pods && link.path == LinkPath::Routed {
        let name = &importer.name;
        warn(&format!(
            "{name} runs no pod, so the routes back to its pods are not checked"
        ));
    }
    judge(&results, link.path)
}

/// `results` has the name of each probe's sender.
fn judge(results: &[(String, v1::Reach)], path: LinkPath) -> Result<String> {
    let (answered, silent): (Vec<_>, Vec<_>) = results.iter().partition(|(_, it)| it.answers);
    if let Some((sender, reach)) = silent.first() {
        let silence = format!("{sender} gets no answer from {}", reach.address);
        let remedy = match path {
            LinkPath::Routed => "add routes between the pod ranges both ways, and allow ICMP",
            LinkPath::Tunnel => {
                "both clusters need --routing vxlan or the same --encryption, and the tunnel's \
                 UDP ports open between all nodes"
            }
            LinkPath::LoadBalancer => "check the route to it, and its loadBalancerSourceRanges",
        };
        ensure!(!answered.is_empty(), "{silence}: {remedy}");
        // A policy may isolate these pods.
        warn(&format!(
            "{silence}; unless a NetworkPolicy isolates it, {remedy}"
        ));
    }

    let sized = answered.iter().filter(|(_, it)| it.mtu != 0);
    if let Some((sender, reach)) = sized.clone().find(|(_, it)| !it.fits) {
        bail!(
            "{} answers small packets from {sender}, but those of {} bytes are lost without an \
             ICMP error: raise the MTU of the path, or let its routers send that error",
            reach.address,
            reach.mtu
        );
    }

    let mtu = match sized.map(|(_, it)| it.mtu).min() {
        Some(mtu) => format!("the path MTU is {mtu}"),
        None => "the MTU is not checked, because load balancers answer no ICMP".to_owned(),
    };
    Ok(format!(
        "{} of {} probes are answered; {mtu}",
        answered.len(),
        results.len()
    ))
}

async fn ask(
    member: &Member,
    (node, pod): &Sender,
    targets: &[SocketAddr],
) -> Result<Vec<(String, v1::Reach)>> {
    let targets = Vec::from_iter(targets.iter().map(ToString::to_string)).join(",");
    let mut query = vec![("targets", targets.as_str())];
    query.extend(pod.as_deref().map(|pod| ("client", pod)));
    let rows = async {
        member
            .cx
            .node(node)
            .await?
            .get::<Vec<_>>("reach", &query)
            .await
    };
    let rows = rows
        .await
        .with_context(|| format!("probe from the node {node}"))?;

    let sender = match pod {
        Some(pod) => format!("the pod {pod} on {node}"),
        None => format!("the node {node}"),
    };
    Ok(rows.into_iter().map(|row| (sender.clone(), row)).collect())
}

/// Pods on different nodes, or nodes if there is no pod.
async fn senders(member: &Member) -> Result<Vec<Sender>> {
    let pods = pods_by_node(member).await?.into_iter();
    let pods = Vec::from_iter(pods.map(|(node, pod)| (node, Some(full_name(&pod)))));
    if !pods.is_empty() {
        return Ok(pods);
    }
    let nodes = api::node_names(&member.client, None).await?.into_iter();
    Ok(nodes.take(NODES_MAX).map(|node| (node, None)).collect())
}

/// Pods with the port 0, or load balancers with a TCP port.
async fn targets(member: &Member, link: &LinkSpec) -> Result<Vec<SocketAddr>> {
    let mut all = BTreeSet::new();
    if link.path == LinkPath::LoadBalancer {
        let services = api::list::<Service>(&member.client, None, "").await?;
        all.extend(services.iter().filter_map(load_balancer));
    } else {
        let pods = pods_by_node(member).await?;
        let addresses = pods.values().flat_map(own_addresses);
        all.extend(addresses.filter_map(|it| Some(SocketAddr::new(it.parse().ok()?, 0))));
    }

    let ranges = link.ranges();
    all.retain(|target| ranges.iter().any(|range| range.contains(&target.ip())));
    Ok(all.into_iter().take(NODES_MAX).collect())
}

/// A running pod with an address of its own for some nodes.
async fn pods_by_node(member: &Member) -> Result<BTreeMap<String, Pod>> {
    let running = ListParams::default()
        .fields("status.phase=Running")
        .limit(PODS_LISTED_MAX);
    let pods = answered(Api::<Pod>::all(member.client.clone()).list(&running)).await;
    let pods = pods.with_context(|| format!("list the pods of {}", member.context))?;

    let mut by_node = BTreeMap::new();
    let is_usable = |pod: &Pod| {
        let status = pod
            .status
            .iter()
            .flat_map(|it| it.conditions.iter().flatten());
        let is_ready = status
            .into_iter()
            .any(|it| it.type_ == "Ready" && it.status == "True");
        is_ready && pod.metadata.deletion_timestamp.is_none() && own_addresses(pod).count() > 0
    };
    for pod in pods.into_iter().filter(is_usable) {
        let node = pod.spec.as_ref().and_then(|it| it.node_name.clone());
        by_node.entry(node.unwrap_or_default()).or_insert(pod);
    }
    Ok(by_node.into_iter().take(NODES_MAX).collect())
}

fn load_balancer(service: &Service) -> Option<SocketAddr> {
    let ingress = service
        .status
        .as_ref()?
        .load_balancer
        .as_ref()?
        .ingress
        .as_ref()?;
    let address: IpAddr = ingress.iter().find_map(|it| it.ip.as_ref()?.parse().ok())?;
    let mut ports = service.spec.as_ref()?.ports.iter().flatten();
    let port = ports.find(|it| it.protocol.as_deref() == Some("TCP"))?;
    Some(SocketAddr::new(address, port.port.try_into().ok()?))
}
