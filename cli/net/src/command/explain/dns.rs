//! Resolves a name as the client would.

mod failure;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use serde_json::Value;
use skep_inspect::{Resolution, v1};
use skep_netmodel::slice::{Endpoint, Port, SERVICE_NAME, Slice};
use skep_resolvconf::{NodeDns, ResolvConf};

use super::cause::{causes, why_dns_is_denied};
use super::client::{Client, addresses, optional};
use super::leg::{refused, sentence, step};
use super::path::{EXPLAINED_ADDRESSES_MAX, follow};
use crate::query::context::Context;
use crate::transport::api::answered;

const DNS_PORT: u16 = 53;
/// As in the node's DNS server.
const ALIASES_MAX: usize = 8;

pub(super) enum Answer {
    Found(Vec<IpAddr>),
    /// The client gets no address. The lines say why.
    Failed(Box<v1::Outcome>, Vec<String>),
    /// The reason why the user cannot find out.
    Unknown(String),
}

/// The DNS records of a Service, according to the API server.
pub(super) enum Records {
    Missing,
    ClusterIps(Vec<IpAddr>),
    /// Without the final dot.
    Alias(String),
    /// The ready endpoints.
    Headless {
        addresses: Vec<IpAddr>,
        ports: Vec<Port>,
    },
}

pub(super) struct Lookup<'a> {
    pub(super) cx: &'a Context,
    pub(super) client: &'a Client,
    pub(super) without_socket: bool,
    pub(super) steps: &'a mut Vec<v1::Step>,
}

impl Lookup<'_> {
    pub(super) async fn run(mut self, name: &str) -> Answer {
        let listed = in_hosts_file(self.client.pod.as_ref(), name);
        if !listed.is_empty() {
            self.steps
                .push(step("/etc/hosts", format!("{name} is {}", list(&listed))));
            return Answer::Found(listed);
        }

        let node: NodeDns = match self.node_dns().await {
            Ok(node) => node,
            Err(error) => {
                return Answer::Unknown(format!(
                    "the node's DNS settings are unknown: {}",
                    crate::describe(&error)
                ));
            }
        };

        let conf = self.settings(&node);
        let mut answer = Answer::Failed(Box::new(refused("no_dns_server", name)), Vec::new());
        for server in conf.addresses() {
            answer = match self.check_path(server, &node).await {
                Some(blocked) => blocked,
                None => {
                    self.search(name, conf.candidates(name), server, &node)
                        .await
                }
            };
            if !matches!(&answer, Answer::Failed(outcome, _) if outcome.reason != "no_such_name") {
                break;
            }
        }

        match answer {
            Answer::Failed(..) if self.client.outside().is_some() => Answer::Unknown(
                "the node cannot resolve the name, but the client may have other DNS servers"
                    .to_owned(),
            ),
            Answer::Failed(outcome, causes) if causes.is_empty() => {
                let causes = failure::diagnose(self.cx, self.client, name, &conf, &node).await;
                Answer::Failed(outcome, causes)
            }
            answer => answer,
        }
    }

    /// The settings of the client's node.
    async fn node_dns(&self) -> Result<NodeDns> {
        let mut node: NodeDns = self.client.node.get("resolver", &[]).await?;
        let spec = self.client.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let name = spec.and_then(|spec| spec.node_name.as_ref());

        // A daemon of the chart does not know the settings of its kubelet.
        if let Some(name) = name.filter(|_| node.cluster_domain.is_empty()) {
            let request = http::Request::get(format!("/api/v1/nodes/{name}/proxy/configz"));
            let client = self.cx.client()?;
            let config = answered(client.request::<Value>(request.body(Vec::new())?)).await;
            let config = &config.context("read the kubelet's configuration")?["kubeletconfig"];
            let servers = config["clusterDNS"].as_array().into_iter().flatten();
            node.cluster_dns = servers.filter_map(|it| it.as_str()?.parse().ok()).collect();
            node.cluster_domain = config["clusterDomain"].as_str().unwrap_or_default().into();
        }
        Ok(node)
    }

    fn settings(&mut self, node: &NodeDns) -> ResolvConf {
        let (origin, conf) = match (&self.client.pod, self.client.name.split_once('/')) {
            (Some(pod), _) => {
                let policy = pod
                    .spec
                    .as_ref()
                    .and_then(|spec| spec.dns_policy.as_deref())
                    .unwrap_or("ClusterFirst");
                let network = if self.client.name == "node" {
                    " in the host network"
                } else {
                    ""
                };
                (
                    format!("dnsPolicy {policy}{network}"),
                    node.for_pod(pod).config,
                )
            }
            (None, Some((namespace, _))) => {
                let mut pod = Pod::default();
                pod.metadata.namespace = Some(namespace.to_owned());
                (
                    "the pod's spec is not available; assuming ClusterFirst".to_owned(),
                    node.for_pod(&pod).config,
                )
            }
            (None, None) => ("the node's".to_owned(), node.host.clone()),
        };

        let [servers, searches] = [&conf.servers, &conf.searches].map(|all| {
            if all.is_empty() {
                "none".to_owned()
            } else {
                all.join(" ")
            }
        });
        let decision = format!(
            "{origin}: server {servers}, ndots {}, search {searches}",
            conf.ndots()
        );
        self.steps.push(step("resolv.conf", decision));
        conf
    }

    /// The failure, if a pod's queries do not get to a server.
    async fn check_path(&mut self, server: IpAddr, node: &NodeDns) -> Option<Answer> {
        let source = Some(self.client.name.clone()).filter(|name| name.contains('/'))?;
        let address = SocketAddr::new(server, DNS_PORT);
        let destination = format!("{address}/UDP");
        let question = v1::ExplainRequest {
            source,
            destination,
            without_socket: self.without_socket,
        };

        let outcome = follow(self.cx, &self.client.node, &question)
            .await
            .ok()?
            .pop()?
            .outcome?;
        if outcome.verdict == "forwarded" {
            return None;
        }

        self.steps
            .push(step("DNS", format!("the query is {}", sentence(&outcome))));
        let mut causes = Vec::new();
        if outcome.reason == "egress_policy" {
            let client = self.client.pod.as_ref();
            let is_cluster_dns = node.cluster_dns.contains(&server);
            causes = why_dns_is_denied(self.cx, client, address, is_cluster_dns, &outcome).await;
        }
        Some(Answer::Failed(Box::new(outcome), causes))
    }

    async fn search(
        &mut self,
        name: &str,
        candidates: Vec<String>,
        server: IpAddr,
        node: &NodeDns,
    ) -> Answer {
        // Responses to a virtual machine do not reach a socket in its network namespace.
        let client = if self.without_socket {
            "node"
        } else {
            self.client.name.as_str()
        };

        let mut reason = "no_such_name";
        let address = server.to_string();
        for candidate in &candidates {
            let query = [
                ("name", candidate.as_str()),
                ("server", address.as_str()),
                ("client", client),
            ];
            let found = match self.client.node.get::<Resolution>("resolve", &query).await {
                Ok(found) => found,
                Err(_)
                    if node.cluster_dns.contains(&server)
                        && optional(self.cx.tenant("")).await.flatten().is_some() =>
                {
                    return self.read_services(&candidates, node).await;
                }
                Err(error) => {
                    return Answer::Unknown(format!(
                        "cannot send DNS queries: {}",
                        crate::describe(&error)
                    ));
                }
            };
            // The node's server follows the search list itself, and answers with an alias.
            let is_searched = found
                .aliases
                .first()
                .is_some_and(|alias| candidates.contains(alias));
            let names = [candidate]
                .into_iter()
                .chain(&found.aliases)
                .skip(is_searched.into())
                .map(String::as_str);
            let result = match &found.error {
                Some(error) => format!("fails at {server}: {error}"),
                None if found.addresses.is_empty() => "has no address".to_owned(),
                None => format!("is {}", list(&found.addresses)),
            };
            self.steps.push(step(
                "DNS",
                format!("{} {result}", Vec::from_iter(names).join(" -> ")),
            ));
            match found.error.as_deref() {
                None if found.addresses.is_empty() => {}
                None => return Answer::Found(found.addresses),
                Some("SERVFAIL") => reason = "dns_failure",
                Some(_) => {
                    reason = "dns_failure";
                    break;
                }
            }
        }

        Answer::Failed(Box::new(refused(reason, name)), Vec::new())
    }

    /// For users who may not send queries: finds the name among the Services that they can read.
    async fn read_services(&mut self, candidates: &[String], node: &NodeDns) -> Answer {
        for mut name in candidates.iter().cloned() {
            for _ in 0..ALIASES_MAX {
                let Some((service, hostname)) = service_of(&name, &node.cluster_domain) else {
                    break;
                };
                let found =
                    match optional(Records::of_service(self.cx, &service, hostname.as_deref()))
                        .await
                    {
                        None | Some(Records::Missing) => break,
                        Some(
                            Records::ClusterIps(addresses) | Records::Headless { addresses, .. },
                        ) => addresses,
                        Some(Records::Alias(target)) => {
                            self.steps.push(step("DNS", format!("{name} -> {target}")));
                            name = target;
                            continue;
                        }
                    };
                if found.is_empty() {
                    return Answer::Failed(
                        Box::new(refused("no_such_name", &name)),
                        causes(self.cx, &service).await,
                    );
                }
                self.steps.push(step(
                    "DNS",
                    format!("{name} is {}, according to the API server", list(&found)),
                ));
                return Answer::Found(found);
            }
        }

        Answer::Unknown(
            "no Service that you can read has the name, and DNS queries require nodes/proxy"
                .to_owned(),
        )
    }
}

impl Records {
    /// The records of `namespace/name`, or of one `hostname` below it.
    pub(super) async fn of_service(
        cx: &Context,
        service: &str,
        hostname: Option<&str>,
    ) -> Result<Self> {
        let api = cx.client()?;
        let (namespace, name) = service.split_once('/').unwrap_or_default();
        let service = Api::<Service>::namespaced(api.clone(), namespace)
            .get_opt(name)
            .await?;
        let Some(spec) = service.and_then(|it| it.spec) else {
            return Ok(Self::Missing);
        };

        let is_alias = spec.type_.as_deref() == Some("ExternalName");
        if let Some(target) = spec.external_name.filter(|_| is_alias) {
            return Ok(match hostname {
                Some(_) => Self::Missing,
                None => Self::Alias(target.trim_end_matches('.').to_owned()),
            });
        }
        // Endpoints have names whether or not their Service is headless.
        if hostname.is_none() && spec.cluster_ip.as_deref() != Some("None") {
            let addresses = spec.cluster_ips.iter().flatten();
            return Ok(Self::ClusterIps(
                addresses.filter_map(|it| it.parse().ok()).collect(),
            ));
        }

        let own = ListParams::default().labels(&format!("{SERVICE_NAME}={name}"));
        let slices = Api::<Slice>::namespaced(api, namespace)
            .list(&own)
            .await?
            .items;
        let ready = slices
            .iter()
            .flat_map(Slice::ready)
            .filter(|it| hostname.is_none() || it.hostname.as_deref() == hostname);
        Ok(Self::Headless {
            addresses: ready.flat_map(Endpoint::ips).collect(),
            ports: slices.iter().flat_map(Slice::ports).cloned().collect(),
        })
    }
}

/// The Service, as `namespace/name`, and the hostname in a name of the cluster's zone.
fn service_of(name: &str, domain: &str) -> Option<(String, Option<String>)> {
    let own = name
        .strip_suffix(domain.trim_end_matches('.'))?
        .strip_suffix(".svc.")?;
    match Vec::from_iter(own.split('.'))[..] {
        [service, namespace] => Some((format!("{namespace}/{service}"), None)),
        [hostname, service, namespace] => {
            Some((format!("{namespace}/{service}"), Some(hostname.to_owned())))
        }
        _ => None,
    }
}

fn in_hosts_file(pod: Option<&Pod>, name: &str) -> Vec<IpAddr> {
    if name == "localhost" {
        return vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    }
    let Some((pod, spec)) = pod.and_then(|pod| Some((pod, pod.spec.as_ref()?))) else {
        return Vec::new();
    };

    if spec.host_network != Some(true)
        && name == spec.hostname.clone().unwrap_or_else(|| pod.name_any())
    {
        return addresses(pod);
    }

    let aliases = spec
        .host_aliases
        .iter()
        .flatten()
        .filter(|it| it.hostnames.iter().flatten().any(|it| it == name));
    aliases.filter_map(|alias| alias.ip.parse().ok()).collect()
}

fn list(addresses: &[IpAddr]) -> String {
    let more = (addresses.len() > EXPLAINED_ADDRESSES_MAX).then(|| "...".to_owned());
    Vec::from_iter(
        addresses
            .iter()
            .take(EXPLAINED_ADDRESSES_MAX)
            .map(IpAddr::to_string)
            .chain(more),
    )
    .join(", ")
}
