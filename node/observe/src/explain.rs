//! `skep net explain`: resolves names, and runs the programs.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use skep_abi::{PROTO_ICMP, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP};
use skep_bpf::{Error, ExplainContext, Explainer, Explanation, Inspector, Outcome, Question, Step};
use skep_inspect::{full_name, port_name};

use crate::nouns::entry;
use crate::v1;

/// Failure to explain a connection.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// The request is invalid.
    #[error("{0}")]
    Question(String),
    /// The datapath returns an error.
    #[error("cannot run the eBPF programs")]
    Datapath(#[from] Error),
}

/// Finds the addresses of a pod of the cluster by namespace and name.
pub type FindPod<'a> = &'a dyn Fn(&str, &str) -> Vec<IpAddr>;

/// Answers a request. Call it in the node's network namespace.
///
/// # Errors
/// A name or port is unknown, or a program cannot be run.
pub fn explain(
    kernel: &Inspector,
    context: &ExplainContext,
    find_pod: FindPod<'_>,
    request: &v1::ExplainRequest,
) -> Result<v1::Explanation, ExplainError> {
    let names = Names { kernel, find_pod };
    let sources = names.source(&request.source)?;
    let targets = names.destination(&request.destination)?;
    let is_same_family = |source: &Option<IpAddr>, target: &Target| {
        source.is_none_or(|source| source.is_ipv4() == target.address.is_ipv4())
    };

    // The node has addresses of both families, so it fits any target.
    let mut pairs = targets
        .iter()
        .flat_map(|target| sources.iter().map(move |source| (source, target)));
    let Some((source, target)) = pairs.find(|(source, target)| is_same_family(source, target))
    else {
        let text = format!(
            "{} and {} have no address of the same family",
            request.source, request.destination
        );
        return Err(ExplainError::Question(text));
    };

    let destination = target.address;
    let port = target.port;
    let has_socket = !request.without_socket;
    let question = Question {
        source: *source,
        destination,
        port,
        proto: target.proto,
        has_socket,
    };

    let answer = Explainer::open(kernel, context)?.explain(&question)?;
    let asked = SocketAddr::new(destination, port);
    let source = source.map(|source| source.to_string());
    Ok(message(answer, request, source, asked, target.proto))
}

/// Converts an explanation to the protocol's message, with the names that the user gave.
fn message(
    answer: Explanation,
    request: &v1::ExplainRequest,
    source: Option<String>,
    asked: SocketAddr,
    proto: u8,
) -> v1::Explanation {
    let protocol_name = |proto| match proto {
        PROTO_TCP => "TCP",
        PROTO_UDP => "UDP",
        _ => "ICMP",
    };
    let protocol = protocol_name(proto);

    let end = |end: SocketAddr| {
        if end.port() == 0 {
            end.ip().to_string()
        } else {
            end.to_string()
        }
    };

    let named = |name: &str, address: String| {
        if name == address || name.parse::<SocketAddr>().is_ok() {
            address
        } else {
            format!("{name} ({address})")
        }
    };

    let step = |Step {
                    at,
                    decision,
                    entries,
                }| v1::Step {
        at,
        decision,
        entries: entries.into_iter().map(entry).collect(),
    };

    let listener = |one: &skep_bpf::Listener| v1::Listener {
        address: one.address.to_string(),
        protocol: protocol_name(one.proto).to_owned(),
    };

    let outcome = |one: Outcome| v1::Outcome {
        verdict: one.verdict.name().to_owned(),
        reason: one.reason,
        policies: one.policies,
        // The client sends this request to the next node, to continue the path there.
        question: one.next.is_some().then(|| v1::ExplainRequest {
            source: one.source.ip().to_string(),
            destination: format!("{}/{protocol}", end(one.destination)),
            without_socket: request.without_socket,
        }),
        source: end(one.source),
        destination: end(one.destination),
        receiver: one.receiver,
        next: one.next.unwrap_or_default(),
        listeners: one.listeners.iter().map(listener).collect(),
    };

    let source = source.map_or_else(
        || "node".to_owned(),
        |source| named(&request.source, source),
    );
    let (name, _) = split_protocol(&request.destination);
    v1::Explanation {
        source,
        destination: format!("{} {protocol}", named(name, end(asked))),
        steps: answer.steps.into_iter().map(step).collect(),
        outcome: Some(outcome(answer.outcome)),
        others: answer.others.into_iter().map(outcome).collect(),
        node: String::new(),
    }
}

/// A destination whose name has been resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    address: IpAddr,
    /// 0 for an echo request.
    port: u16,
    proto: u8,
}

/// Finds addresses by name.
struct Names<'a> {
    kernel: &'a Inspector,
    find_pod: FindPod<'a>,
}

impl Names<'_> {
    /// The source's addresses; `None` is the node itself.
    fn source(&self, text: &str) -> Result<Vec<Option<IpAddr>>, ExplainError> {
        if text == "node" {
            return Ok(vec![None]);
        }
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(vec![Some(address)]);
        }
        let found = self.pod(text)?;
        if found.is_empty() {
            return Err(unknown(text, "pod"));
        }
        Ok(found.into_iter().map(Some).collect())
    }

    /// The addresses of `HOST[:PORT][/PROTOCOL]`. Without a port, that is a Service's only port, or
    /// else an echo request.
    fn destination(&self, text: &str) -> Result<Vec<Target>, ExplainError> {
        let (host, protocol) = split_protocol(text);
        let wanted = protocol.map(|name| match name.to_ascii_uppercase().as_str() {
            "TCP" => PROTO_TCP,
            "UDP" => PROTO_UDP,
            _ => PROTO_ICMP,
        });
        let at = |address: IpAddr, port: Option<u16>| {
            let echo = if address.is_ipv4() {
                PROTO_ICMP
            } else {
                PROTO_ICMPV6
            };
            let proto = match wanted {
                Some(PROTO_ICMP) => echo,
                Some(proto) => proto,
                None if port.is_none() => echo,
                None => PROTO_TCP,
            };
            Target {
                address,
                port: if proto == echo { 0 } else { port.unwrap_or(0) },
                proto,
            }
        };

        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![at(address, None)]);
        }
        if let Ok(end) = host.parse::<SocketAddr>() {
            return Ok(vec![at(end.ip(), Some(end.port()))]);
        }

        let (name, port) = host
            .split_once(':')
            .map_or((host, None), |(name, port)| (name, Some(port)));
        if name == "node" {
            let port = port.map(|port| number(port, text)).transpose()?;
            let own = self
                .kernel
                .node_addresses()?
                .into_iter()
                .filter(|address| !address.is_loopback());
            return Ok(own.map(|address| at(address, port)).collect());
        }

        // A Service wins over a pod with the same name.
        let services = self.service(&full_name(name), port, wanted)?;
        if !services.is_empty() {
            return only_port(services, text);
        }

        let port = port.map(|port| number(port, text)).transpose()?;
        let pods = self.pod(name)?;
        if pods.is_empty() {
            return Err(unknown(text, "Service or pod"));
        }
        Ok(pods.into_iter().map(|address| at(address, port)).collect())
    }

    /// The cluster IPs of a Service, with the ports that match. `port` is a number or name.
    fn service(
        &self,
        name: &str,
        port: Option<&str>,
        proto: Option<u8>,
    ) -> Result<Vec<Target>, ExplainError> {
        let mut found: Vec<Target> = Vec::new();
        let is_named = |list: &str| port_name(list).split(':').next() == Some(name);
        for row in self.kernel.select_frontends(&is_named)? {
            let number = port
                .and_then(|port| port.parse().ok())
                .filter(|number| row.serves(*number))
                .unwrap_or(row.port);
            let target = match row.protocol.as_str() {
                "TCP" => Target {
                    address: row.address,
                    port: number,
                    proto: PROTO_TCP,
                },
                "UDP" => Target {
                    address: row.address,
                    port: number,
                    proto: PROTO_UDP,
                },
                _ => continue,
            };
            let current = port_name(&row.name);
            let own_port = current.split_once(':').map_or("", |(_, port)| port);
            let is_port =
                port.is_none_or(|port| port == own_port || port.parse() == Ok(target.port));
            if is_port && proto.is_none_or(|proto| proto == target.proto) {
                found.push(target);
            }
        }

        found.sort_unstable();
        found.dedup();
        // A port number without a protocol means TCP, even if the Service has that port only for
        // UDP.
        if proto.is_none() && port.is_some_and(|port| port.parse::<u16>().is_ok()) {
            found.iter_mut().for_each(|target| target.proto = PROTO_TCP);
            found.dedup();
        }
        Ok(found)
    }

    fn pod(&self, name: &str) -> Result<Vec<IpAddr>, ExplainError> {
        let full = full_name(name);
        // Local pods come from the kernel, so they are also found without a daemon.
        let own = self
            .kernel
            .endpoints()?
            .into_iter()
            .filter(|row| row.pod == full);
        let own: Vec<IpAddr> = own.map(|row| row.address).collect();
        let (namespace, name) = full.split_once('/').unwrap_or(("default", &full));
        Ok(if own.is_empty() {
            (self.find_pod)(namespace, name)
        } else {
            own
        })
    }
}

/// Fails if a Service has several ports, and the question does not say which.
fn only_port(targets: Vec<Target>, text: &str) -> Result<Vec<Target>, ExplainError> {
    let mut ports: Vec<(u16, u8)> = targets
        .iter()
        .map(|target| (target.port, target.proto))
        .collect();
    ports.sort_unstable();
    ports.dedup();
    if ports.len() == 1 {
        return Ok(targets);
    }

    let mut list = String::new();
    for (port, proto) in ports {
        let _ = write!(
            list,
            " {text}:{port}{}",
            if proto == PROTO_UDP { "/UDP" } else { "" }
        );
    }

    Err(ExplainError::Question(format!(
        "{text} has several ports: specify one of{list}"
    )))
}

fn unknown(text: &str, kind: &str) -> ExplainError {
    ExplainError::Question(format!(
        "this node's tables have no {kind} {text}: check the name and the port, or give an address"
    ))
}

fn number(port: &str, text: &str) -> Result<u16, ExplainError> {
    let wrong = || match port.split_once('/') {
        Some((_, protocol)) => {
            format!("{protocol:?} in {text} is not one of the protocols TCP, UDP and ICMP")
        }
        None => format!("{port:?} in {text} is not a port"),
    };
    port.parse().map_err(|_| ExplainError::Question(wrong()))
}

/// Splits `HOST/PROTOCOL`. `default/tcp` is the name of a Service, and is not split.
pub(crate) fn split_protocol(text: &str) -> (&str, Option<&str>) {
    let Some((host, last)) = text.rsplit_once('/') else {
        return (text, None);
    };
    let is_protocol = ["tcp", "udp", "icmp"]
        .iter()
        .any(|name| last.eq_ignore_ascii_case(name));
    let is_host = host.contains('/') || host.contains(':') || host.parse::<IpAddr>().is_ok();
    if is_protocol && is_host {
        (host, Some(last))
    } else {
        (text, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_is_no_name() {
        for (text, parts) in [
            ("default/web:80/udp", ("default/web:80", Some("udp"))),
            ("default/tcp", ("default/tcp", None)),
            ("default/tcp/TCP", ("default/tcp", Some("TCP"))),
            ("10.0.0.1:53/UDP", ("10.0.0.1:53", Some("UDP"))),
            ("10.0.0.1/ICMP", ("10.0.0.1", Some("ICMP"))),
            ("[fd00::1]:53/UDP", ("[fd00::1]:53", Some("UDP"))),
            ("web", ("web", None)),
        ] {
            assert_eq!(split_protocol(text), parts);
        }
    }

    #[test]
    fn several_ports_need_a_choice() {
        let target = |port, proto| Target {
            address: [10, 96, 0, 10].into(),
            port,
            proto,
        };
        let text = only_port(
            vec![target(53, PROTO_TCP), target(53, PROTO_UDP)],
            "kube-system/dns",
        );
        let text = text.map_err(|error| error.to_string());
        assert!(
            text.is_err_and(|text| text.ends_with("kube-system/dns:53 kube-system/dns:53/UDP"))
        );
        assert!(only_port(vec![target(80, PROTO_TCP)], "web").is_ok());
    }
}
