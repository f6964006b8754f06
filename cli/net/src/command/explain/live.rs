//! `skep net explain --live`: traces the datapath's decisions for one real connection.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use skep_clock::InstantExt as _;
use skep_httproute::PROXY_PORTS;
use skep_inspect::{full_name, port_name, v1};
use tokio::time::{Instant, sleep_until, timeout};

use super::client::Client;
use super::destination::Destination;
use super::leg::{exit_code, text};
use super::simulate::simulate;
use crate::output::printer::warn;
use crate::output::text::printable;
use crate::query::context::{Context, ask};
use crate::query::flows::Merged;
use crate::table::flow::end;
use crate::table::service::has_port;
use crate::transport::flows::Batches;
use crate::transport::source::Source;

/// Timeout for connecting to the other nodes.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to follow a flow that reports no end, such as UDP.
const DATAGRAM_FLOW_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints the events of the next connection until it is established or fails.
///
/// # Errors
/// The node is unreachable, or does not know the source.
pub(super) async fn follow(cx: &Context, client: &Client, to: &Destination) -> Result<ExitCode> {
    let source = &client.node;
    let out = &cx.out;
    // Tenants may read neither `config` nor `status`.
    let has_node = to
        .targets
        .iter()
        .chain([&client.name])
        .any(|end| end.split(':').next() == Some("node"));
    let config = if has_node {
        source.get("config", &[]).await?
    } else {
        v1::Config::default()
    };

    let own = match client
        .pod
        .as_ref()
        .and_then(|pod| pod.spec.as_ref()?.node_name.clone())
    {
        Some(name) if !cx.names_node() => name,
        _ => source.status().await?.node,
    };

    let services = source.services(true).await?;
    let targets = Vec::from_iter(
        to.targets
            .iter()
            .map(|text| Target::new(text, &services, &config)),
    );
    let pod = match client.name.as_str() {
        "node" if config.node_ipv4.is_empty() => config.node_ipv6,
        "node" => config.node_ipv4,
        name => full_name(name),
    };

    let wanted = v1::WatchFlowsRequest {
        pod,
        verdict: "forwarded,refused,dropped,decided".to_owned(),
        ..v1::WatchFlowsRequest::default()
    };

    let mut nodes = Vec::new();
    match timeout(NODE_TIMEOUT, flows_of_others(cx, &own, &wanted)).await {
        Ok(Ok(others)) => nodes.extend(others),
        Ok(Err(error)) => {
            warn(&format!(
                "failed to watch other nodes; tracing only {own}: {}",
                crate::describe(&error)
            ));
        }
        Err(_) => warn(&format!(
            "the API server is not responding; tracing only node {own}"
        )),
    }

    // Watch this node last, so that the other nodes see the whole connection.
    nodes.push((own, source.watch_flows(wanted).await?));
    for step in &to.steps {
        eprintln!("{}: {}", step.at, printable(&step.decision));
    }

    eprintln!(
        "waiting for a connection from {} to {}, until Ctrl-C",
        client.name, to.title
    );

    let mut connection = Connection {
        since: Timestamp::now(),
        ..Connection::default()
    };

    let mut events = Merged::new(nodes);
    let mut until = None;
    loop {
        let batch = tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            () = wait(until) => return Ok(ExitCode::SUCCESS),
            batch = events.next() => batch?,
        };
        for event in batch {
            if !connection.has(&event, &targets) {
                continue;
            }
            if !out.lines(std::slice::from_ref(&event), |event| connection.line(event))? {
                return Ok(ExitCode::SUCCESS);
            }
            match event.verdict.as_deref() {
                Some("refused" | "dropped") => return Ok(diagnose(cx, client, to).await),
                Some("forwarded") if event.latency_us.is_some() => {
                    return route(cx, client, to, &event).await;
                }
                // Only TCP sockets report an end.
                _ if event.protocol.as_deref() != Some("TCP") => {
                    until.get_or_insert_with(|| Instant::now().plus(DATAGRAM_FLOW_TIMEOUT));
                }
                _ => {}
            }
        }
    }
}

/// Prints the causes that a simulation finds for a real connection's failure.
async fn diagnose(cx: &Context, client: &Client, to: &Destination) -> ExitCode {
    if let Ok((legs, _)) = simulate(cx, client, to, false).await {
        for cause in legs.iter().flat_map(|leg| &leg.causes) {
            eprintln!("cause: {}", printable(cause));
        }
    }
    ExitCode::FAILURE
}

/// Simulates the rest of the path after a connection to an ingress proxy. The proxy reuses its
/// connections to backends, so there may be no events for them.
async fn route(
    cx: &Context,
    client: &Client,
    to: &Destination,
    established: &v1::FlowEvent,
) -> Result<ExitCode> {
    let port = established
        .destination
        .as_ref()
        .and_then(|end| u16::try_from(end.port?).ok());
    if to.url.is_none() || !port.is_some_and(|port| PROXY_PORTS.contains(&port)) {
        return Ok(ExitCode::SUCCESS);
    }
    let legs = simulate(cx, client, to, false).await?.1?;
    if !legs.is_empty() {
        cx.out.line(&legs, || {
            format!("\nsimulated from here:\n{}", text(&legs).trim_end())
        })?;
    }
    Ok(exit_code(&legs))
}

/// Follows the flows of all nodes but `own`, and reports those that are unreachable.
async fn flows_of_others(
    cx: &Context,
    own: &str,
    wanted: &v1::WatchFlowsRequest,
) -> Result<Vec<(String, Batches)>> {
    let mut nodes = cx.all_nodes().await?;
    ensure!(
        nodes.iter().any(|(name, _)| name == own),
        "the kubeconfig is for another cluster"
    );
    nodes.retain(|(name, _)| name != own);
    let watch = async |source: &Source| source.watch_flows(wanted.clone()).await;
    let answers: Vec<_> = ask(&nodes, &watch).collect().await;
    let report = |error: &anyhow::Error| warn(&crate::describe(error));
    Ok(answers
        .into_iter()
        .filter_map(|(name, batches)| Some((name, batches.inspect_err(report).ok()?)))
        .collect())
}

async fn wait(until: Option<Instant>) {
    match until {
        Some(until) => sleep_until(until).await,
        None => std::future::pending().await,
    }
}

/// The destination of the connection.
#[derive(Debug, Default, PartialEq, Eq)]
struct Target {
    /// Service ports, as `namespace/name:port`.
    services: Vec<String>,
    /// Addresses, or the pod's name.
    hosts: Vec<String>,
    port: Option<u32>,
}

impl Target {
    /// Parses `SERVICE`, `POD`, `ADDRESS` or `node`, then `[:PORT]`.
    fn new(text: &str, services: &[v1::Service], config: &v1::Config) -> Self {
        let text = ["/TCP", "/UDP", "/tcp", "/udp"]
            .iter()
            .find_map(|end| text.strip_suffix(end))
            .unwrap_or(text);
        let (host, port) = match text.parse::<std::net::SocketAddr>() {
            Ok(end) => (end.ip().to_string(), Some(end.port().to_string())),
            Err(_) if text.parse::<std::net::IpAddr>().is_ok() => (text.to_owned(), None),
            Err(_) => match text.split_once(':') {
                Some((name, port)) => (full_name(name), Some(port.to_owned())),
                None => (full_name(text), None),
            },
        };

        let is_wanted = |row: &&v1::Service| {
            let current = port_name(&row.name);
            let (service, name) = current.split_once(':').unwrap_or((current, ""));
            let is_port =
                |port: &String| port == name || port.parse().is_ok_and(|port| has_port(row, port));
            (service == host || row.address == host) && port.as_ref().is_none_or(is_port)
        };

        let name = |row: &v1::Service| {
            row.name
                .strip_suffix(" (external)")
                .unwrap_or(&row.name)
                .to_owned()
        };

        let services = services.iter().filter(is_wanted).map(name).collect();
        let hosts = if text.split(':').next() == Some("node") {
            [&config.node_ipv4, &config.node_ipv6]
                .into_iter()
                .filter(|own| !own.is_empty())
                .cloned()
                .collect()
        } else {
            vec![host]
        };

        Self {
            services,
            hosts,
            port: port.and_then(|port| port.parse().ok()),
        }
    }

    fn is_of(&self, event: &v1::FlowEvent) -> bool {
        if let Some(service) = &event.service {
            return self.services.contains(service);
        }
        let Some(to) = &event.destination else {
            return false;
        };
        let is_host = [&to.ip, &to.pod]
            .into_iter()
            .flatten()
            .any(|it| self.hosts.contains(it));
        is_host && (self.port.is_none() || self.port == to.port)
    }
}

/// The known state of the traced connection.
#[derive(Default)]
struct Connection {
    /// Connections that started earlier are ignored, because their first events are missing.
    since: Timestamp,
    protocol: Option<String>,
    from: (Option<String>, Option<u32>),
    to: (Option<String>, Option<u32>),
}

impl Connection {
    /// Whether an event belongs to the connection. The first event that matches a target starts it.
    fn has(&mut self, event: &v1::FlowEvent, targets: &[Target]) -> bool {
        let (Some(source), Some(destination)) = (
            ends(event.source.as_ref()),
            ends(event.destination.as_ref()),
        ) else {
            return false;
        };

        // No connection is being traced yet.
        if self.protocol.is_none() {
            if !targets.iter().any(|target| target.is_of(event))
                || began(event).is_some_and(|began| began < self.since)
            {
                return false;
            }
            self.protocol = event.protocol.clone();
            self.from = source;
            self.to = destination;
            return true;
        }

        if event.protocol != self.protocol {
            return false;
        }
        // Only the first `connect()` belongs to it. Later events supply the source port.
        let is_from = |end: &(Option<String>, Option<u32>)| {
            end.0 == self.from.0
                && end.1.is_some()
                && (end.1 == self.from.1 || self.from.1.is_none())
        };

        // A reply.
        if source == self.to && is_from(&destination) {
            return true;
        }

        let is_own = is_from(&source) && destination == self.to;
        if is_own && self.from.1.is_none() {
            self.from.1 = source.1;
        }
        is_own
    }

    /// Formats an event as a line of text.
    fn line(&self, event: &v1::FlowEvent) -> String {
        let time = event.time.clone().unwrap_or_default();
        let clock = time
            .split_once('T')
            .map_or(time.as_str(), |(_, clock)| clock.trim_end_matches('Z'));
        let is_answer = ends(event.source.as_ref()).is_some_and(|source| source == self.to);
        let answer = if is_answer { "reply: " } else { "" };
        format!(
            "{clock}  {}  {answer}{}",
            event.node.as_deref().unwrap_or_default(),
            decision(event)
        )
    }
}

/// Returns the start time of an established connection.
fn began(event: &v1::FlowEvent) -> Option<Timestamp> {
    let time: Timestamp = event.time.as_ref()?.parse().ok()?;
    time.checked_sub(SignedDuration::from_micros(event.latency_us?.into()))
        .ok()
}

/// Address and port.
fn ends(end: Option<&v1::FlowEnd>) -> Option<(Option<String>, Option<u32>)> {
    end.map(|end| (end.ip.clone(), end.port))
}

fn decision(event: &v1::FlowEvent) -> String {
    let to = end(event.destination.as_ref());
    let reason = event.reason.as_deref().unwrap_or_default();
    let by = event
        .policy
        .as_ref()
        .map(|policy| format!(", by {policy}"))
        .unwrap_or_default();
    match (event.verdict.as_deref().unwrap_or_default(), reason) {
        ("decided", "connect") => {
            format!(
                "connect() to Service {} goes to {to}",
                event.service.as_deref().unwrap_or_default()
            )
        }
        ("decided", "allowed") => "allowed by policy".to_owned(),
        ("decided", "waiting") => "waits for the Service to wake".to_owned(),
        ("decided", "local_delivery") => format!("goes to {to} on the same node"),
        ("decided", "remote_delivery") => format!("comes in from outside the node, for {to}"),
        ("decided", "pod_to_link") => "leaves through a host interface".to_owned(),
        ("decided", "pod_to_tunnel") => "leaves through the tunnel".to_owned(),
        ("decided", "pod_to_stack") => "is passed to the node's network stack".to_owned(),
        ("decided", "masquerade_forward") => "is masqueraded to the node's address".to_owned(),
        ("decided", "xdp_forward") => "leaves through a host interface, by XDP".to_owned(),
        ("decided", "dsr_forward") => "is forwarded to the backend's node (DSR)".to_owned(),
        ("forwarded", _) => match (event.latency_us, &event.service) {
            (Some(latency_us), _) => format!("established with {to} after {latency_us} µs"),
            (None, Some(service)) => format!("Service {service} sends it to {to}"),
            (None, None) => format!("goes to {to}"),
        },
        (verdict, reason) => format!("{verdict}: {reason}{by}, on the way to {to}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(
        node: &str,
        verdict: &str,
        reason: &str,
        from: (&str, u32),
        to: (&str, u32),
    ) -> v1::FlowEvent {
        let end = |(ip, port): (&str, u32)| {
            Some(v1::FlowEnd {
                ip: Some(ip.to_owned()),
                port: (port != 0).then_some(port),
                ..v1::FlowEnd::default()
            })
        };
        v1::FlowEvent {
            time: Some("2026-01-02T03:04:05.000001Z".to_owned()),
            node: Some(node.to_owned()),
            protocol: Some("TCP".to_owned()),
            source: end(from),
            destination: end(to),
            verdict: Some(verdict.to_owned()),
            reason: (!reason.is_empty()).then(|| reason.to_owned()),
            ..v1::FlowEvent::default()
        }
    }

    fn target(text: &str) -> Target {
        let service = |name: &str, port| v1::Service {
            name: name.to_owned(),
            address: "10.96.0.10".to_owned(),
            port,
            ..v1::Service::default()
        };
        let services = [
            service("default/web:http", 80),
            service("default/web:admin", 81),
            service("a/web:http", 80),
        ];
        Target::new(text, &services[..2], &v1::Config::default())
    }

    #[test]
    fn a_target_is_a_service_a_pod_or_an_address() {
        assert_eq!(
            target("web").services,
            ["default/web:http", "default/web:admin"]
        );
        for text in ["default/web:http", "web:80", "web:80/TCP", "10.96.0.10:80"] {
            assert_eq!(target(text).services, ["default/web:http"], "{text}");
        }
        let pod = target("a/pod-0:8080");
        assert_eq!(
            (pod.services.len(), pod.hosts, pod.port),
            (0, vec!["a/pod-0".to_owned()], Some(8080))
        );
    }

    #[test]
    fn only_one_connection_is_traced() {
        let client = "10.42.0.7";
        let backend = ("10.42.1.5", 8080);
        let call = v1::FlowEvent {
            service: Some("default/web:http".to_owned()),
            ..event("a", "decided", "connect", (client, 0), backend)
        };
        let done = v1::FlowEvent {
            latency_us: Some(90),
            ..event("a", "forwarded", "", (client, 40_001), backend)
        };
        let story = [
            // Events from another pod, and to another Service.
            (
                event(
                    "a",
                    "decided",
                    "pod_to_link",
                    ("10.42.0.8", 40_001),
                    backend,
                ),
                None,
            ),
            (
                event(
                    "a",
                    "decided",
                    "pod_to_link",
                    (client, 40_001),
                    ("10.42.1.6", 80),
                ),
                None,
            ),
            (
                call,
                Some("a  connect() to Service default/web:http goes to 10.42.1.5:8080"),
            ),
            (
                event("a", "decided", "pod_to_link", (client, 40_001), backend),
                Some("a  leaves through a host interface"),
            ),
            // The same pod connects to the same backend again.
            (event("a", "decided", "connect", (client, 0), backend), None),
            (
                event("a", "decided", "pod_to_link", (client, 40_002), backend),
                None,
            ),
            (
                event("b", "decided", "allowed", (client, 40_001), backend),
                Some("b  allowed by policy"),
            ),
            (
                event("b", "decided", "pod_to_link", backend, (client, 40_001)),
                Some("b  reply: leaves through a host interface"),
            ),
            (done, Some("a  established with 10.42.1.5:8080 after 90 µs")),
        ];
        let mut connection = Connection::default();
        let target = [target("web")];
        for (event, line) in story {
            let told = connection
                .has(&event, &target)
                .then(|| connection.line(&event));
            assert_eq!(
                told,
                line.map(|line| format!("03:04:05.000001  {line}")),
                "{event:?}"
            );
        }
    }
}
