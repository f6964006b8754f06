//! Fetches the objects that tell why policies deny a connection.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use skep_inspect::v1;
use skep_netcheck::{Denied, Finding, Remote, why_denied};
use skep_netmodel::{Direction, dns_server_pod};

use super::super::client::{addresses, is_in_host_network, optional};
use super::{Connection, Origin, service_name};
use crate::query::context::Context;
use crate::query::object::has_finished;
use crate::transport::api::list;

/// The findings that suggest that a rule was written for other traffic.
const UNRELATED_RULES: [&str; 3] = ["NoRuleMatches", "PortNotAllowed", "PodLabelsDiffer"];

/// The cause and the remedy of an outcome that a policy has dropped.
pub(super) async fn cause(connection: &Connection<'_>, failure: &v1::Outcome) -> Option<String> {
    if let Some(cause) = cluster_rule(failure) {
        return Some(cause);
    }
    let finding = nearest_rule(connection, failure, None).await?;
    Some(format!("{}: {}", finding.cause, finding.remedy))
}

/// The causes of a query to a DNS server that an egress policy has dropped.
pub(in super::super) async fn why_dns_is_denied(
    cx: &Context,
    client: Option<&Pod>,
    server: SocketAddr,
    is_cluster_dns: bool,
    failure: &v1::Outcome,
) -> Vec<String> {
    let general = "a policy blocks DNS: allow egress to UDP and TCP port 53 of the DNS server \
                   (the cluster's has the label k8s-app=kube-dns in kube-system)";
    let connection = Connection {
        cx,
        origin: client.map_or(Origin::Unknown, Origin::Pod),
        asked: server,
        protocol: "UDP",
        service: None,
    };

    // Policies see the node's own DNS server as a pod.
    let stand_in = dns_server_pod(&[server.ip()]).filter(|_| is_cluster_dns);
    let nearest = nearest_rule(&connection, failure, stand_in).await;
    let nearest = nearest.filter(|it| !UNRELATED_RULES.contains(&it.reason));
    let specific = nearest.map(|it| format!("{}: {}", it.cause, it.remedy));
    std::iter::once(general.to_owned())
        .chain(specific)
        .collect()
}

/// The pod that has an address in its own network. `namespace` is where it probably is.
pub(super) async fn pod_at(cx: &Context, address: IpAddr, namespace: Option<&str>) -> Option<Pod> {
    let api = cx.client().ok()?;
    let is_owner = |pod: &Pod| {
        !has_finished(pod) && !is_in_host_network(pod) && addresses(pod).contains(&address)
    };

    let wanted = ListParams::default().fields(&format!("status.podIP={address}"));
    let anywhere = optional(async { Ok(Api::<Pod>::all(api.clone()).list(&wanted).await?.items) });
    if let Some(pod) = anywhere.await.into_iter().flatten().find(is_owner) {
        return Some(pod);
    }

    // The field has only a pod's first address, and a tenant cannot list all namespaces.
    let pods = optional(list::<Pod>(&api, Some(namespace?), "")).await?;
    pods.into_iter().find(is_owner)
}

/// Cluster-scoped policies deny by a rule, which the node names.
fn cluster_rule(failure: &v1::Outcome) -> Option<String> {
    let rule = failure.policies.first()?;
    let (kind, remedy) = match rule.split_once(':')?.0 {
        _ if failure.reason.starts_with("node_") => ("NodeNetworkPolicy", ""),
        "Admin" => (
            "ClusterNetworkPolicy",
            ", because no NetworkPolicy overrides it",
        ),
        _ => ("ClusterNetworkPolicy", ", or allow it in a NetworkPolicy"),
    };
    Some(format!(
        "the {kind} rule {rule} denies it: add an Accept rule before it{remedy}"
    ))
}

/// `stand_in` is the destination if no pod has its address.
async fn nearest_rule(
    connection: &Connection<'_>,
    failure: &v1::Outcome,
    stand_in: Option<Pod>,
) -> Option<Finding> {
    let Connection {
        cx,
        origin,
        asked,
        protocol,
        ..
    } = *connection;
    let api = cx.client().ok()?;
    let (namespace, _) = service_name(failure.policies.first()?)?;
    let source = failure.source.parse::<SocketAddr>().ok().map(|it| it.ip());
    let destination: SocketAddr = failure.destination.parse().ok()?;
    let is_ingress = failure.reason == "ingress_policy";

    let likely = connection.service.as_ref().filter(|_| !is_ingress);
    let likely = likely.map_or(&namespace, |(namespace, _)| namespace);
    let server = pod_at(cx, destination.ip(), Some(likely))
        .await
        .or(stand_in);

    let (direction, subject, remote, address) = match origin {
        _ if is_ingress => (
            Direction::Ingress,
            server.as_ref()?,
            client(origin, source?)?,
            source?,
        ),
        Origin::Pod(pod) => {
            let remote = server
                .as_ref()
                .map_or(Remote::Unknown, |pod| Remote::Pod(pod, None));
            (Direction::Egress, pod, remote, destination.ip())
        }
        _ => return None,
    };

    let mut remote_namespace = None;
    if let Remote::Pod(pod, _) = remote {
        let namespaces = Api::<Namespace>::all(api.clone());
        let name = pod.namespace()?;
        remote_namespace = optional(async { Ok(namespaces.get_metadata(&name).await?) }).await;
    }
    let remote = match remote {
        Remote::Pod(pod, _) => Remote::Pod(pod, remote_namespace.as_ref().map(|it| it.labels())),
        other => other,
    };

    let policies = optional(list::<NetworkPolicy>(&api, Some(&namespace), "")).await?;
    let denied = Denied {
        direction,
        subject,
        remote,
        address,
        port: destination.port(),
        protocol,
        frontend: (asked != destination).then_some(asked),
    };
    why_denied(&policies, &denied)
}

/// The client for the server's policies, which see the address `source`.
fn client(origin: Origin<'_>, source: IpAddr) -> Option<Remote<'_>> {
    match origin {
        Origin::Pod(pod) if addresses(pod).contains(&source) => Some(Remote::Pod(pod, None)),
        Origin::Address(own) if own == source => Some(Remote::Unknown),
        Origin::Pod(_) | Origin::Address(_) => Some(Remote::Masqueraded),
        Origin::Node => Some(Remote::Node),
        Origin::Unknown => None,
    }
}
