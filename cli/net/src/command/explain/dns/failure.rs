//! Finds the Service that a name without an address was meant for, and why the lookup misses it.

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use skep_netcheck::is_typo;
use skep_resolvconf::{NodeDns, ResolvConf};

use super::super::cause::causes;
use super::super::client::{Client, is_in_host_network, optional};
use super::{Records, service_of};
use crate::name::is_name;
use crate::query::context::Context;

/// The Services of a namespace among which `skep net explain` looks for a misspelled name. Further
/// ones are not suggested.
#[doc(alias = "limit")]
const SUGGESTED_SERVICES_MAX: u32 = 5_000;
/// The namespaces that are named if several have a Service with the name.
const NAMESPACES_MAX: usize = 4;

struct Failure<'a> {
    cx: &'a Context,
    pod: Option<&'a Pod>,
    /// The client's, or the one on the command line if the client is no pod.
    namespace: String,
    /// As the client asks for it.
    name: &'a str,
    conf: &'a ResolvConf,
    node: &'a NodeDns,
}

/// The causes and remedies for a `name` that the client cannot resolve with its `conf`.
pub(super) async fn diagnose(
    cx: &Context,
    client: &Client,
    name: &str,
    conf: &ResolvConf,
    node: &NodeDns,
) -> Vec<String> {
    // The labels become a part of requests.
    if !name.trim_end_matches('.').split('.').all(is_name) {
        return Vec::new();
    }
    let pod = client.pod.as_ref();
    let failure = Failure {
        cx,
        pod,
        namespace: pod
            .and_then(Pod::namespace)
            .unwrap_or_else(|| cx.default_namespace()),
        name,
        conf,
        node,
    };

    for full in failure.usual_candidates() {
        let Some((service, hostname)) = service_of(&full, &node.cluster_domain) else {
            continue;
        };
        // `shop.web` is more likely a swap than the pod `shop` of the Service `shop/web`.
        if hostname.is_some() && hostname.as_deref() == service.split('/').next() {
            continue;
        }
        match optional(Records::of_service(cx, &service, None)).await {
            None | Some(Records::Missing) => {}
            Some(records) => {
                return failure
                    .of_existing(&full, &service, hostname, records)
                    .await;
            }
        }
    }
    Vec::from_iter(failure.of_missing().await)
}

impl Failure<'_> {
    /// The names that a pod with the default DNS settings would try.
    fn usual_candidates(&self) -> Vec<String> {
        let mut pod = Pod::default();
        pod.metadata.namespace = Some(self.namespace.clone());
        let usual = self.node.for_pod(&pod).config;
        usual.candidates(self.name.trim_end_matches('.'))
    }

    /// The name stands for `full`, which is in the zone of an existing `service`.
    async fn of_existing(
        &self,
        full: &str,
        service: &str,
        hostname: Option<String>,
        records: Records,
    ) -> Vec<String> {
        if let Some(cause) = self.other_server().or_else(|| self.not_searched(full)) {
            return vec![cause];
        }

        match (records, hostname) {
            (Records::Headless { addresses, .. }, _) if addresses.is_empty() => {
                causes(self.cx, service).await
            }
            (Records::Headless { .. } | Records::ClusterIps(_), Some(hostname)) => {
                let own = optional(Records::of_service(self.cx, service, Some(&hostname))).await;
                match own {
                    Some(Records::Headless { addresses, .. }) if addresses.is_empty() => {
                        vec![self.no_hostname(service, &hostname).await]
                    }
                    // The record should exist, so the fault is the server's.
                    _ => Vec::new(),
                }
            }
            (Records::Alias(target), None) => {
                let findings = causes(self.cx, service).await;
                if !findings.is_empty() {
                    return findings;
                }
                vec![format!(
                    "Service {service} is an alias for {target}, which the lookup did not resolve: \
                     externalName must be a full name, because no search list applies to it"
                )]
            }
            _ => Vec::new(),
        }
    }

    /// Why the client does not ask the cluster's DNS server.
    fn other_server(&self) -> Option<String> {
        let cluster_dns = self.node.cluster_dns.first()?;
        let servers = self.conf.addresses();
        // A server's denial is final, so the further ones do not help.
        let first = servers.into_iter().next();
        if first.is_some_and(|it| self.node.cluster_dns.contains(&it)) {
            return None;
        }
        let Some(pod) = self.pod else {
            return Some(format!(
                "the node's DNS servers do not know Services: use the cluster IP, or ask {cluster_dns}"
            ));
        };

        let policy = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.dns_policy.as_deref());
        let policy = policy.unwrap_or("ClusterFirst");
        Some(if policy == "None" {
            format!(
                "the pod has dnsPolicy None, and asks another DNS server than the cluster's: put \
                 {cluster_dns} first in dnsConfig.nameservers"
            )
        } else if is_in_host_network(pod) {
            format!(
                "with hostNetwork, dnsPolicy {policy} gives the pod the node's DNS servers, which \
                 do not know Services: set dnsPolicy to ClusterFirstWithHostNet"
            )
        } else {
            format!(
                "dnsPolicy {policy} gives the pod the node's DNS servers, which do not know \
                 Services: set dnsPolicy to ClusterFirst"
            )
        })
    }

    /// Why the client never asks for the name `full`.
    fn not_searched(&self, full: &str) -> Option<String> {
        if self.conf.candidates(self.name).iter().any(|it| it == full) {
            return None;
        }
        Some(match full.strip_prefix(&format!("{}.", self.name)) {
            Some(domain) => format!(
                "the pod's search list lacks {domain}: use {full}, or add the domain to \
                 dnsConfig.searches"
            ),
            None => format!("a final dot turns off the search list: remove it, or use {full}"),
        })
    }

    /// A Service has no ready pod with this hostname.
    async fn no_hostname(&self, service: &str, hostname: &str) -> String {
        let (namespace, name) = service.split_once('/').unwrap_or_default();
        let spec = self
            .get_pod(namespace, hostname)
            .await
            .and_then(|pod| pod.spec);

        match spec.map(|spec| spec.subdomain) {
            Some(Some(other)) if other != name => format!(
                "pod {hostname} has the subdomain {other}: set its StatefulSet's serviceName, or \
                 its subdomain, to {name}"
            ),
            Some(None) => format!(
                "pod {hostname} has no subdomain: set its hostname to {hostname}, and its \
                 subdomain to {name}"
            ),
            _ => format!(
                "Service {service} has no ready pod with the hostname {hostname}: correct the \
                 name, or set publishNotReadyAddresses if pods must find each other to start"
            ),
        }
    }

    /// No Service has the name. Looks for one that the author may have meant.
    async fn of_missing(&self) -> Option<String> {
        let domain = self.node.cluster_domain.trim_end_matches('.');
        let written = self.name.trim_end_matches('.');
        let labels = Vec::from_iter(written.split('.'));
        let name = labels[0];
        let namespace = labels.get(1).copied().unwrap_or(&self.namespace);

        let owners = self.namespaces_with(name).await;
        if owners.iter().any(|it| it == namespace) {
            return Some(format!(
                "the name of Service {namespace}/{name} is {name}.{namespace}.svc.{domain}: use \
                 that, or {name}.{namespace}"
            ));
        }

        // Any longer name is probably outside the cluster.
        if labels.len() > 2 && labels[2] != "svc" {
            return None;
        }
        if !owners.is_empty() {
            let names = owners
                .iter()
                .take(NAMESPACES_MAX)
                .map(|it| format!("{name}.{it}"));
            return Some(format!(
                "namespace {namespace} has no Service {name}, but another namespace has: use {}",
                Vec::from_iter(names).join(" or ")
            ));
        }
        if labels.len() > 1
            && self
                .namespaces_with(namespace)
                .await
                .iter()
                .any(|it| it == name)
        {
            return Some(format!(
                "the Service comes before its namespace in a name: use {namespace}.{name}"
            ));
        }
        if self.get_pod(namespace, name).await.is_some() {
            return Some(format!(
                "{name} is a pod, and DNS does not know pods by their names: create a Service for it"
            ));
        }

        let services = self.services_in(namespace).await?;
        let remedy = match services.iter().find(|it| is_typo(it, name)) {
            Some(nearest) => format!("the nearest is {nearest}, so correct the name"),
            // The second label may be a top-level domain.
            None if services.is_empty() && labels.len() == 2 => return None,
            None => "correct the name, or create the Service".to_owned(),
        };
        Some(format!(
            "namespace {namespace} has no Service {name}: {remedy}"
        ))
    }

    /// The namespaces that have a Service with a name, if the user may list all.
    async fn namespaces_with(&self, name: &str) -> Vec<String> {
        let wanted = ListParams::default().fields(&format!("metadata.name={name}"));
        let found = optional(async {
            Ok(Api::<Service>::all(self.cx.client()?)
                .list_metadata(&wanted)
                .await?)
        });
        let found = found.await.into_iter().flatten();
        found.filter_map(|service| service.namespace()).collect()
    }

    async fn services_in(&self, namespace: &str) -> Option<Vec<String>> {
        let api = Api::<Service>::namespaced(self.cx.client().ok()?, namespace);
        let first = ListParams::default().limit(SUGGESTED_SERVICES_MAX);
        let found = optional(async { Ok(api.list_metadata(&first).await?) }).await?;
        Some(found.iter().map(|service| service.name_any()).collect())
    }

    async fn get_pod(&self, namespace: &str, name: &str) -> Option<Pod> {
        let api = Api::<Pod>::namespaced(self.cx.client().ok()?, namespace);
        optional(async { Ok(api.get(name).await?) }).await
    }
}
