//! Turns the destination on the command line into those that a node takes.

use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use skep_inspect::{port_name, v1};
use url::{Position, Url};

use super::cause::causes;
use super::client::{Client, addresses, optional};
use super::dns::{Answer, Lookup, Records};
use super::leg::{Leg, refused, step};
use super::path::EXPLAINED_ADDRESSES_MAX;
use super::route;
use crate::query::context::Context;
use crate::query::object::{Kind, Object};

/// How a DNS name is resolved.
#[derive(Clone, Copy)]
pub(super) struct DnsOptions {
    /// The address to use instead of asking DNS.
    pub(super) address: Option<IpAddr>,
    /// Whether the programs cannot see the socket that sends the query.
    pub(super) without_socket: bool,
}

/// A destination as it was written.
#[derive(Debug, Default, PartialEq, Eq)]
struct Written {
    /// An address, a DNS name, `node`, or an object with a slash.
    host: String,
    /// A number or a name.
    port: Option<String>,
    /// Empty, or with its slash.
    protocol: String,
    /// Without credentials.
    url: Option<String>,
}

/// A resolved destination.
#[derive(Default)]
pub(super) struct Destination {
    /// The text for headings.
    pub(super) title: String,
    /// The alternatives, as a node takes them. Empty only after a failure.
    pub(super) targets: Vec<String>,
    /// The first alternative's address, unless the node finds it.
    pub(super) address: Option<IpAddr>,
    /// The request, in case the connection ends at an ingress proxy.
    pub(super) url: Option<String>,
    /// The decisions that led to the targets.
    pub(super) steps: Vec<v1::Step>,
    /// Why the client gets no address.
    pub(super) failure: Option<Leg>,
}

struct Finder<'a> {
    cx: &'a Context,
    client: &'a Client,
    options: DnsOptions,
    written: Written,
    found: Destination,
}

pub(super) async fn find(
    cx: &Context,
    client: &Client,
    text: &str,
    options: DnsOptions,
) -> Result<Destination> {
    let written = Written::parse(text)?;
    let host = written.host.clone();
    let url = written.url.clone();
    let title = url.clone().unwrap_or_else(|| text.to_owned());
    let is_bare = url.is_none() && !host.contains('.');
    let is_pod = client.pod.is_some() || client.name.contains('/');
    let mut finder = Finder {
        cx,
        client,
        options,
        written,
        found: Destination {
            title,
            url,
            ..Destination::default()
        },
    };

    match (host.parse(), cx.object(&host)) {
        (Ok(address), _) => finder.set_addresses(vec![address])?,
        (_, Some(object)) if matches!(object.kind, Kind::Service) => {
            finder.find_object(&object.full_name()).await?;
        }
        (_, Some(object)) => finder.find_pods(&object).await?,
        _ if is_bare && host == "node" => finder.set_name("node"),
        _ if host.contains('/') || (is_bare && !is_pod) => {
            finder.find_object(&cx.qualify(&host)).await?;
        }
        _ => finder.resolve(&host, is_bare).await?,
    }
    Ok(finder.found)
}

impl Written {
    fn parse(text: &str) -> Result<Self> {
        if text.contains("://") {
            return Self::parse_url(text);
        }
        let is_protocol = |name: &str| {
            ["tcp", "udp", "icmp"]
                .iter()
                .any(|it| name.eq_ignore_ascii_case(it))
        };

        // A Service may be called `default/tcp`.
        let (end, protocol) = match text.rsplit_once('/') {
            Some((end, last)) if is_protocol(last) && end.contains(['/', ':', '.']) => {
                (end, format!("/{last}"))
            }
            _ => (text, String::new()),
        };

        let (host, port) = match end.rsplit_once(':') {
            Some((host, port)) if end.parse::<IpAddr>().is_err() && !end.ends_with(']') => {
                (host, Some(port))
            }
            _ => (end, None),
        };

        let has_path = host
            .split_once('/')
            .is_some_and(|(first, _)| first.contains('.'));
        ensure!(
            !has_path && !port.is_some_and(|port| port.contains('/')),
            "{text} does not end in one of the protocols TCP, UDP and ICMP; a URL needs a scheme, such as http://"
        );
        ensure!(!host.is_empty(), "the destination has no host");
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        Ok(Self {
            host,
            port: port.map(str::to_owned),
            protocol,
            url: None,
        })
    }

    fn parse_url(text: &str) -> Result<Self> {
        let url = Url::parse(text).context("parse the destination")?;
        Ok(Self {
            host: url
                .host_str()
                .context("the URL has no host")?
                .trim_matches(['[', ']'])
                .to_ascii_lowercase(),
            port: url.port_or_known_default().map(|port| port.to_string()),
            protocol: if url.scheme() == "udp" {
                "/UDP".to_owned()
            } else {
                String::new()
            },
            url: Some(format!(
                "{}://{}",
                url.scheme(),
                &url[Position::BeforeHost..Position::AfterQuery]
            )),
        })
    }

    fn number(&self) -> Option<u16> {
        self.port.as_ref()?.parse().ok()
    }

    /// Replaces the port's name, or a missing port, if one of `ports` fits. Each has a name, a
    /// number and a protocol.
    fn choose_port(&mut self, mut ports: Vec<(Option<String>, i32, Option<String>)>) {
        ports.retain(|(name, ..)| self.port.is_none() || *name == self.port);
        ports.dedup();
        if let [(_, number, protocol)] = &ports[..] {
            self.port = Some(number.to_string());
            if self.protocol.is_empty() {
                self.protocol = format!("/{}", protocol.as_deref().unwrap_or("TCP"));
            }
        }
    }
}

impl Finder<'_> {
    fn set_name(&mut self, name: &str) {
        let port = self
            .written
            .port
            .as_ref()
            .map(|port| format!(":{port}"))
            .unwrap_or_default();
        self.found.targets = vec![format!("{name}{port}{}", self.written.protocol)];
    }

    fn set_addresses(&mut self, all: Vec<IpAddr>) -> Result<()> {
        let all = self.client.reachable(all);
        let written = &self.written;
        match (&written.port, written.number()) {
            (Some(port), None) => bail!("{} has no port {port:?}: give a number", written.host),
            (None, _) => ensure!(
                written.url.is_none(),
                "add the port to {}",
                self.found.title
            ),
            _ => {}
        }

        if all.len() > EXPLAINED_ADDRESSES_MAX {
            let decision = format!(
                "only {EXPLAINED_ADDRESSES_MAX} of {} addresses are followed",
                all.len()
            );
            self.found.steps.push(step("name", decision));
        }

        let target = |address: &IpAddr| match written.number() {
            Some(port) => format!(
                "{}{}",
                std::net::SocketAddr::new(*address, port),
                written.protocol
            ),
            None => format!("{address}{}", written.protocol),
        };

        self.found.targets = all
            .iter()
            .take(EXPLAINED_ADDRESSES_MAX)
            .map(target)
            .collect();
        self.found.address = all.first().copied();
        Ok(())
    }

    fn fail(&mut self, outcome: v1::Outcome, causes: Vec<String>) {
        let source = self.client.name.clone();
        let destination = self.found.title.clone();
        let steps = std::mem::take(&mut self.found.steps);
        let outcome = Some(outcome);
        let answer = v1::Explanation {
            source,
            destination,
            steps,
            outcome,
            ..v1::Explanation::default()
        };
        self.found.failure = Some(Leg { answer, causes });
    }

    /// A Service or a pod. Nodes know no Service without a cluster IP.
    async fn find_object(&mut self, name: &str) -> Result<()> {
        match optional(Records::of_service(self.cx, name, None)).await {
            Some(Records::Alias(target)) => {
                self.found.steps.push(step(
                    "name",
                    format!("Service {name} has the external name {target}"),
                ));
                self.resolve(&format!("{target}."), false).await?;
            }
            Some(Records::Headless { addresses, ports }) => {
                self.found.steps.push(step(
                    "name",
                    format!("Service {name} is headless: clients connect to its pods"),
                ));
                if addresses.is_empty() {
                    self.fail(refused("no_backend", name), causes(self.cx, name).await);
                    return Ok(());
                }
                let ports = ports.into_iter().map(|port| {
                    let name = Some(port.name).filter(|name| !name.is_empty());
                    (name, port.number.into(), Some(port.protocol.to_string()))
                });
                self.written.choose_port(ports.collect());
                self.set_addresses(addresses)?;
            }
            _ => self.set_name(name),
        }
        Ok(())
    }

    async fn find_pods(&mut self, object: &Object) -> Result<()> {
        let pods = object.pods(&self.cx.client()?).await?;
        let all = Vec::from_iter(pods.iter().flat_map(addresses));
        ensure!(
            !all.is_empty(),
            "{} has no pod with an address",
            self.written.host
        );
        let containers = pods
            .iter()
            .take(1)
            .flat_map(|pod| &pod.spec)
            .flat_map(|spec| &spec.containers);
        let ports = containers.flat_map(|container| container.ports.iter().flatten().cloned());
        self.written.choose_port(
            ports
                .map(|port| (port.name, port.container_port, port.protocol))
                .collect(),
        );
        self.set_addresses(all)
    }

    /// A DNS name. If it `is_bare`, it may also be that of a pod.
    async fn resolve(&mut self, name: &str, is_bare: bool) -> Result<()> {
        self.found
            .url
            .get_or_insert_with(|| format!("tcp://{}/", name.trim_end_matches('.')));
        if let Some(address) = self.options.address {
            return self.set_addresses(vec![address]);
        }

        let cx = self.cx;
        let client = self.client;
        let without_socket = self.options.without_socket;
        let answer = Lookup {
            cx,
            client,
            without_socket,
            steps: &mut self.found.steps,
        }
        .run(name)
        .await;
        let is_known = !matches!(answer, Answer::Unknown(_));
        match answer {
            Answer::Found(addresses) => return self.set_resolved(addresses).await,
            _ if is_bare && (!is_known || self.may_be_pod(name).await) => {
                self.found.steps.clear();
                self.set_name(&cx.qualify(name));
                return Ok(());
            }
            Answer::Failed(outcome, causes) => self.fail(*outcome, causes),
            Answer::Unknown(why) => self.found.steps.push(step("DNS", why)),
        }

        if let Some((object, address)) = route::published(cx, name).await {
            self.found.steps.push(step(
                "name",
                format!("assuming that {name} had the address of {object}, {address}"),
            ));
            self.written.port.get_or_insert_with(|| "80".to_owned());
            return self.set_addresses(vec![address]);
        }

        let why = self
            .found
            .steps
            .last()
            .map(|step| step.decision.as_str())
            .unwrap_or_default();
        ensure!(is_known, "{why}; give the address of {name} with --resolve");
        Ok(())
    }

    /// Nodes prefer a Service to a pod of the same name, which would hide that DNS has failed.
    async fn may_be_pod(&self, name: &str) -> bool {
        let service = self.cx.qualify(name);
        let records = optional(Records::of_service(self.cx, &service, None)).await;
        if !matches!(records, None | Some(Records::Missing)) {
            return false;
        }

        let get = async {
            Ok(
                Api::<Pod>::namespaced(self.cx.client()?, &self.cx.default_namespace())
                    .get_opt(name)
                    .await?,
            )
        };
        optional(get).await.is_none_or(|pod| pod.is_some())
    }

    /// Without a port's number, the node chooses among those of the Service at the addresses.
    async fn set_resolved(&mut self, addresses: Vec<IpAddr>) -> Result<()> {
        if self.written.number().is_none() {
            let is_there =
                |row: &&v1::Service| row.address.parse().is_ok_and(|it| addresses.contains(&it));
            let rows = self.client.node.services(true).await?;
            if let Some(row) = rows
                .iter()
                .filter(|row| row.kind == "ClusterIP" && row.port != 0)
                .find(is_there)
            {
                self.set_name(port_name(&row.name).split(':').next().unwrap_or_default());
                return Ok(());
            }
        }
        self.set_addresses(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_addresses_and_urls_are_split() {
        for (text, expected) in [
            ("default/tcp", "default/tcp   "),
            ("svc/shop/web:http", "svc/shop/web http  "),
            ("Web.shop.:53/udp", "web.shop. 53 /udp "),
            ("fd00::1", "fd00::1   "),
            ("[fd00::1]:53/UDP", "fd00::1 53 /UDP "),
            (
                "https://[fd00::1]/tcp?a#b",
                "fd00::1 443  https://[fd00::1]/tcp?a",
            ),
            (
                "postgres://user:secret@db:5432/shop",
                "db 5432  postgres://db:5432/shop",
            ),
        ] {
            let Written {
                host,
                port,
                protocol,
                url,
            } = Written::parse(text).unwrap();
            assert_eq!(
                [
                    host,
                    port.unwrap_or_default(),
                    protocol,
                    url.unwrap_or_default()
                ]
                .join(" "),
                expected
            );
        }
        for (text, expected) in [
            ("web:80/SCTP", "one of the protocols"),
            ("shop.example/cart", "a URL needs a scheme"),
            (":80", "has no host"),
            ("http://", "parse the destination"),
        ] {
            let error = Written::parse(text).map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
