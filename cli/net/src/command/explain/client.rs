//! Finds the client of a connection, and its node.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use skep_inspect::v1;

use crate::query::context::Context;
use crate::transport::source::Source;

/// A node answers without the API server, so an outage must not hold up the command.
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// The end that connects.
pub(super) struct Client {
    /// As a node takes it: `namespace/name`, an address, or `node`.
    pub(super) name: String,
    /// The first node to ask.
    pub(super) node: Source,
    pub(super) pod: Option<Pod>,
}

impl Client {
    pub(super) async fn find(cx: &Context, text: &str) -> Result<Self> {
        let host = |node| Client {
            name: "node".to_owned(),
            node,
            pod: None,
        };

        if text == "node" {
            return Ok(host(
                cx.chosen()
                    .await?
                    .context("name the client's node, as in node/worker-1")?,
            ));
        }

        if let Some(name) = text.strip_prefix("node/") {
            return Ok(host(cx.node(name).await?));
        }
        let chosen = cx.chosen().await?;
        if let Ok(address) = text.parse() {
            return Self::at(cx, address, chosen).await;
        }

        if let Some(object) = cx.object(text) {
            let pod = object.pods(&cx.client()?).await?.into_iter().next();
            return Self::of(
                cx,
                pod.with_context(|| format!("{text} has no running pod"))?,
                chosen,
            )
            .await;
        }

        let name = cx.qualify(text);
        let (namespace, own) = name.split_once('/').unwrap_or_default();
        let get = async {
            Ok(Api::<Pod>::namespaced(cx.client()?, namespace)
                .get(own)
                .await?)
        };

        let Some(node) = chosen else {
            return Self::of(
                cx,
                get.await
                    .with_context(|| format!("find the client {name}"))?,
                None,
            )
            .await;
        };

        match optional(get).await {
            Some(pod) => Self::of(cx, pod, Some(node)).await,
            None => Ok(Client {
                name,
                node,
                pod: None,
            }),
        }
    }

    async fn of(cx: &Context, pod: Pod, chosen: Option<Source>) -> Result<Self> {
        let name = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
        let spec = pod.spec.clone().unwrap_or_default();
        let host = spec.node_name.filter(|_| !addresses(&pod).is_empty());
        let host = host
            .with_context(|| format!("pod {name} has no address yet: see kubectl describe pod"))?;
        if spec.host_network == Some(true) {
            return Ok(Client {
                name: "node".to_owned(),
                node: cx.node(&host).await?,
                pod: Some(pod),
            });
        }

        let node = match chosen {
            Some(node) if cx.names_node() || has_pod(&node, &name).await => node,
            _ => cx.node(&host).await?,
        };

        Ok(Client {
            name,
            node,
            pod: Some(pod),
        })
    }

    async fn at(cx: &Context, address: IpAddr, chosen: Option<Source>) -> Result<Self> {
        let name = address.to_string();
        let found = optional(async {
            let api = cx.client()?;
            let wanted = ListParams::default().fields(&format!("status.podIP={address}"));
            let pods = cx.namespace().map_or_else(
                || Api::<Pod>::all(api.clone()),
                |it| Api::namespaced(api.clone(), it),
            );
            Ok(pods.list(&wanted).await?.items)
        });
        let is_owner = |pod: &Pod| {
            pod.spec
                .as_ref()
                .is_some_and(|spec| spec.host_network != Some(true))
                && pod
                    .status
                    .as_ref()
                    .is_some_and(|status| status.phase.as_deref() == Some("Running"))
        };

        if let Some(pod) = found.await.into_iter().flatten().find(is_owner) {
            return Self::of(cx, pod, chosen).await;
        }
        let node = match chosen {
            Some(node) => node,
            None => {
                cx.all_nodes()
                    .await?
                    .into_iter()
                    .next()
                    .context("the cluster has no node")?
                    .1
            }
        };

        Ok(Client {
            name,
            node,
            pod: None,
        })
    }

    /// The address of a client that is no pod.
    pub(super) fn outside(&self) -> Option<IpAddr> {
        self.name.parse().ok()
    }

    /// The pod's address for a connection to `to`, if its node may not know pods by name.
    pub(super) async fn foreign_address(&self, to: Option<IpAddr>) -> Option<IpAddr> {
        let pod = self.pod.as_ref().filter(|pod| !is_in_host_network(pod))?;
        let config: v1::Config = self.node.get("config", &[]).await.ok()?;
        let mut own = addresses(pod);
        own.sort_by_key(|it| to.is_some_and(|to| to.is_ipv4() != it.is_ipv4()));
        own.first().copied().filter(|_| config.foreign_pods)
    }

    /// Starts the path of a client that is no pod at the node that has its address, or `to`.
    pub(super) async fn enter_at(&mut self, cx: &Context, to: Option<IpAddr>) -> Result<()> {
        let Some(own) = self.outside().filter(|_| cx.is_cluster()) else {
            return Ok(());
        };
        let nodes = optional(async {
            Ok(Api::<Node>::all(cx.client()?)
                .list(&ListParams::default())
                .await?
                .items)
        });
        let nodes = nodes.await.unwrap_or_default();
        let has = |node: &Node, address: IpAddr| {
            let mut all = node
                .status
                .iter()
                .flat_map(|status| status.addresses.iter().flatten());
            all.any(|it| it.address.parse() == Ok(address))
        };

        match [own]
            .into_iter()
            .chain(to)
            .find_map(|address| nodes.iter().find(|node| has(node, address)))
        {
            Some(node) => self.node = cx.node(&node.name_any()).await?,
            None => {
                eprintln!(
                    "skep: assuming that the connection enters at the first node; choose another with --node"
                );
            }
        }
        Ok(())
    }

    /// The addresses of the first family that the client has too.
    pub(super) fn reachable(&self, mut all: Vec<IpAddr>) -> Vec<IpAddr> {
        let own = Vec::from_iter(self.pod.iter().flat_map(addresses).chain(self.outside()));
        let first = all
            .iter()
            .find(|it| own.iter().any(|own| own.is_ipv4() == it.is_ipv4()))
            .or(all.first());
        let is_ipv4 = first.is_some_and(IpAddr::is_ipv4);
        all.retain(|it| it.is_ipv4() == is_ipv4);
        all
    }
}

/// The result of a request that an explanation can do without.
pub(super) async fn optional<T>(request: impl Future<Output = Result<T>>) -> Option<T> {
    tokio::time::timeout(API_TIMEOUT, request).await.ok()?.ok()
}

pub(super) fn is_in_host_network(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .is_some_and(|spec| spec.host_network == Some(true))
}

pub(super) fn addresses(pod: &Pod) -> Vec<IpAddr> {
    pod.status
        .iter()
        .flat_map(|status| status.pod_ips.iter().flatten())
        .filter_map(|it| it.ip.parse().ok())
        .collect()
}

async fn has_pod(node: &Source, name: &str) -> bool {
    node.get::<Vec<v1::Endpoint>>("endpoint", &[])
        .await
        .is_ok_and(|rows| rows.iter().any(|row| row.pod == name))
}
