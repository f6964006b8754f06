//! Finds the mistake behind a connection that a node refuses or drops, and its remedy.

mod listener;
mod policy;

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod, Service, ServiceSpec};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use skep_inspect::v1;

pub(super) use self::policy::why_dns_is_denied;
use super::client::optional;
use super::leg::{Leg, has_failed};
use crate::command::check::why_no_backend;
use crate::name::is_name;
use crate::query::context::Context;
use crate::table::service::{has_port, ports};
use crate::transport::source::Source;

/// The end that connects.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// A pod with its own network.
    Pod(&'a Pod),
    /// A process or a pod in a node's network.
    Node,
    /// Any other host.
    Address(IpAddr),
    /// A pod that the API server has not returned.
    Unknown,
}

/// The facts about a connection that its outcomes share.
struct Connection<'a> {
    cx: &'a Context,
    origin: Origin<'a>,
    /// The destination before translation.
    asked: SocketAddr,
    /// `TCP` or `UDP`.
    protocol: &'a str,
    /// The namespace and name of the Service that the connection is for.
    service: Option<(String, String)>,
}

/// Adds the causes of failures to the last leg. `node` is that of the first. `service` starts with
/// `namespace/name`, and is needed if the client itself has chosen the backend.
pub(super) async fn add_causes(
    cx: &Context,
    node: &Source,
    origin: Origin<'_>,
    service: Option<&str>,
    legs: &mut [Leg],
) {
    let Some((asked, protocol)) = legs.first().and_then(|leg| asked(&leg.answer)) else {
        return;
    };
    let mut decisions = legs.iter().flat_map(|leg| &leg.answer.steps);
    let translator = decisions.find_map(|step| step.decision.strip_prefix("Service "));
    let connection = Connection {
        cx,
        origin,
        asked,
        protocol,
        service: service.or(translator).and_then(service_name),
    };

    let causes = connection.diagnose(node, legs).await;
    if let Some(last) = legs.last_mut() {
        last.causes.extend(causes);
    }
}

/// The mistakes in the Service with whose `namespace/name` a text begins.
pub(super) async fn causes(cx: &Context, text: &str) -> Vec<String> {
    match (cx.client(), service_name(text)) {
        (Ok(api), Some((namespace, name))) => why_no_backend(&api, &namespace, &name).await,
        _ => Vec::new(),
    }
}

impl Connection<'_> {
    async fn diagnose(mut self, first: &Source, legs: &[Leg]) -> Vec<String> {
        let Some(last) = legs.last() else {
            return Vec::new();
        };
        let others = legs.iter().flat_map(|leg| &leg.answer.others);
        let outcomes = Vec::from_iter(last.answer.outcome.iter().chain(others));
        let mut failures = Vec::from_iter(outcomes.iter().copied().filter(|it| has_failed(it)));

        let mut causes = Vec::new();
        if !failures.is_empty() && failures.len() < outcomes.len() {
            causes.push(format!(
                "only {} of {} backends {}: if the selector is too wide, narrow it",
                failures.len(),
                outcomes.len(),
                if failures.len() == 1 { "fails" } else { "fail" }
            ));
        }

        // One backend stands for all that fail in the same way.
        failures.sort_by_key(|it| (&it.reason, &it.destination));
        failures.dedup_by_key(|it| it.reason.clone());
        for failure in failures {
            causes.extend(self.of_failure(first, &last.answer.node, failure).await);
        }

        if self.service.is_none() && outcomes.iter().any(|it| it.receiver == "outside") {
            causes.extend(optional(self.unused_cluster_ip()).await.flatten());
        }
        causes
    }

    /// `last` is the name of the node at which the first backend's path ends.
    async fn of_failure(
        &mut self,
        first: &Source,
        last: &str,
        failure: &v1::Outcome,
    ) -> Vec<String> {
        let reason = failure.reason.as_str();
        // The programs for packets do not report the Service that they refuse.
        if self.service.is_none() && matches!(reason, "no_backend" | "no_local_backend") {
            self.service = self.find_service(first).await;
        }

        let cause = match reason {
            "no_backend" | "no_local_backend" => return self.no_backend(last, reason).await,
            "not_listening" => {
                let cause = listener::cause(failure, self.protocol, self.service.is_some());
                // The sockets say more than the ports that the pod declares.
                let is_certain = !failure.listeners.is_empty();
                let declared = if is_certain {
                    Vec::new()
                } else {
                    self.findings().await
                };
                return cause.into_iter().chain(declared).collect();
            }
            "ingress_policy" | "egress_policy" | "node_ingress_policy" | "node_egress_policy" => {
                policy::cause(self, failure).await
            }
            "rejected" => self.other_ports(first).await,
            "source" => source_ranges(failure),
            "not_exposed" => Some(format!(
                "{} is a cluster IP, which only pods and nodes reach: use a Service of the type \
                 NodePort or LoadBalancer",
                self.asked.ip()
            )),
            "no_route" => optional(self.unused_pod_ip(last, failure)).await.flatten(),
            _ => None,
        };
        Vec::from_iter(cause)
    }

    async fn no_backend(&self, node: &str, reason: &str) -> Vec<String> {
        let mut causes = self.findings().await;
        let Some(spec) = self.spec().await else {
            return causes;
        };

        let mut cluster_ips = spec.cluster_ips.iter().flatten();
        let is_cluster_ip = cluster_ips.any(|it| it.parse() == Ok(self.asked.ip()));
        let field = match spec.internal_traffic_policy.as_deref() {
            Some("Local") if is_cluster_ip => "internalTrafficPolicy",
            _ if reason == "no_local_backend" => "externalTrafficPolicy",
            _ => return causes,
        };
        causes.push(format!(
            "the Service's {field} is Local, and node {node} has none of its ready pods: set it to \
             Cluster, or use a node that has one"
        ));
        causes
    }

    /// The ports of a Service that was asked for one that it lacks.
    async fn other_ports(&self, node: &Source) -> Option<String> {
        let mut rows = node.services(true).await.ok()?;
        rows.retain(|row| row.port != 0 && row.address.parse() == Ok(self.asked.ip()));
        let (namespace, name) = service_name(&rows.first()?.name)?;

        let text = |row: &v1::Service| format!("{}/{}", ports(row), row.protocol);
        let mut ports = Vec::from_iter(rows.iter().map(text));
        ports.dedup();
        Some(format!(
            "Service {namespace}/{name} has only {}: connect there, or add the port to the Service",
            ports.join(", ")
        ))
    }

    /// A node has no route to the addresses of its pod CIDR that are free.
    async fn unused_pod_ip(
        &self,
        node: &str,
        failure: &v1::Outcome,
    ) -> anyhow::Result<Option<String>> {
        let address = failure.destination.parse::<SocketAddr>()?.ip();
        let node = Api::<Node>::all(self.cx.client()?).get(node).await?;
        let cidrs = node.spec.and_then(|spec| spec.pod_cidrs);
        if !includes(cidrs, address) || policy::pod_at(self.cx, address, None).await.is_some() {
            return Ok(None);
        }

        let remedy = match self.service {
            Some(_) => "correct the Service's EndpointSlice, or give the Service a selector",
            None => "pods change their addresses, so connect to a Service",
        };
        Ok(Some(format!("no pod has the address {address}: {remedy}")))
    }

    /// Nodes route the free addresses of a ServiceCIDR like any others.
    async fn unused_cluster_ip(&self) -> anyhow::Result<Option<String>> {
        let address = self.asked.ip();
        let api = Api::<ServiceCIDR>::all(self.cx.client()?);
        let all = api.list(&ListParams::default()).await?;
        let has =
            |range: &&ServiceCIDR| includes(range.spec.clone().and_then(|it| it.cidrs), address);

        Ok(all.iter().find(has).map(|range| {
            format!(
                "{address} is in the ServiceCIDR {}, but the node has no such Service: a Service \
                 that is created again gets another address, so connect to its name",
                range.name_any()
            )
        }))
    }

    async fn find_service(&self, node: &Source) -> Option<(String, String)> {
        let mut rows = node.services(true).await.ok()?;
        rows.retain(|row| row.protocol == self.protocol && has_port(row, self.asked.port().into()));

        let exact = rows
            .iter()
            .find(|row| row.address.parse() == Ok(self.asked.ip()));
        let node_port = || rows.iter().find(|row| row.kind == "NodePort");
        service_name(&exact.or_else(node_port)?.name)
    }

    async fn findings(&self) -> Vec<String> {
        match &self.service {
            Some((namespace, name)) => causes(self.cx, &format!("{namespace}/{name}")).await,
            None => Vec::new(),
        }
    }

    async fn spec(&self) -> Option<ServiceSpec> {
        let (namespace, name) = self.service.as_ref()?;
        let api = Api::<Service>::namespaced(self.cx.client().ok()?, namespace);
        optional(async { Ok(api.get(name).await?) }).await?.spec
    }
}

fn source_ranges(failure: &v1::Outcome) -> Option<String> {
    let client = failure.source.parse::<SocketAddr>().ok()?.ip();
    Some(format!(
        "the client {client} is in none of the Service's loadBalancerSourceRanges: add a range for it"
    ))
}

/// Parses `ADDRESS:PORT PROTOCOL` or `NAME (ADDRESS:PORT) PROTOCOL`. `None` for a ping.
fn asked(answer: &v1::Explanation) -> Option<(SocketAddr, &str)> {
    let mut words = answer.destination.rsplit(' ');
    let protocol = words.next()?;
    let address = words.next()?.trim_matches(['(', ')']).parse().ok()?;
    Some((address, protocol))
}

/// The `namespace/name` with which a text of a node begins.
fn service_name(text: &str) -> Option<(String, String)> {
    let (namespace, name) = text.split([':', ',', ' ']).next()?.split_once('/')?;
    // The names become a part of requests with the user's credentials.
    (is_name(namespace) && is_name(name)).then(|| (namespace.to_owned(), name.to_owned()))
}

fn includes(cidrs: Option<Vec<String>>, address: IpAddr) -> bool {
    let mut networks = cidrs
        .into_iter()
        .flatten()
        .filter_map(|it| it.parse::<IpNet>().ok());
    networks.any(|network| network.contains(&address))
}
