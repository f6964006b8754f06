//! Cluster DNS: the node answers the queries of its pods itself, at the address that all nodes have
//! for it (ADR 73).

mod zone;

use std::collections::BTreeMap;
use std::net::{AddrParseError, IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::str::FromStr;
use std::sync::{Arc, RwLock};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodIP, PodSpec, PodStatus, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_cni::{Attachment, Network, add_loopback_address, remove_loopback_address};
use skep_dns::{Name, PodLink, Stub, Zone};
use skep_informer::Feed;
use skep_supervisor::Tasks;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use crate::Options;
use crate::quarantine::Quarantine;

/// A domain outside the cluster with its name servers: `corp.example=192.0.2.1,192.0.2.2:5353`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StubDomain(Stub);

impl FromStr for StubDomain {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (domain, servers) = text.split_once('=').context("expected DOMAIN=ADDRESS,…")?;
        let address = |text: &str| text.parse().or_else(|_| Ok((text.parse::<IpAddr>()?, skep_dns::PORT).into()));
        let servers: Result<Vec<SocketAddr>, AddrParseError> = servers.split(',').map(address).collect();
        let servers = servers.with_context(|| format!("name servers of {domain}"))?;
        Ok(Self(Stub { domain: parse_domain(domain)?, servers }))
    }
}

fn parse_domain(text: &str) -> Result<Name> {
    let name = Name::from_ascii(text).ok().filter(|name| name.iter().len() > 0);
    let mut name = name.with_context(|| format!("{text:?} is not a domain"))?;
    name.set_fqdn(true);
    Ok(name)
}

/// # Errors
/// The first invalid option, by name.
pub(crate) fn validate(options: &Options) -> Result<()> {
    parse_domain(&options.cluster_domain).map_err(|error| anyhow!("cluster_domain: {error}"))?;
    ensure!(!options.serve_dns || !options.cluster_dns.is_empty(), "cluster_dns: DNS needs an address");
    Ok(())
}

/// The addresses at which the node answers DNS queries.
pub(crate) fn own_addresses(options: &Options) -> Vec<IpAddr> {
    if options.serve_dns { options.cluster_dns.clone() } else { Vec::new() }
}

/// Adds the addresses of cluster DNS to the node. Returns a socket at the first one. As long as it
/// is open, queries remain without an answer while no server runs, and clients repeat them.
/// Otherwise they would fail at once.
///
/// # Errors
/// The node cannot have an address, or another program uses the port.
pub(crate) async fn reserve(options: &Options) -> Result<Option<OwnedFd>> {
    let addresses = own_addresses(options);
    for address in &addresses {
        add_loopback_address(*address).await.with_context(|| format!("add the address {address} of cluster DNS"))?;
    }
    let Some(first) = addresses.first() else { return Ok(None) };
    let socket = skep_dns::reserve(*first).with_context(|| format!("use port {} of {first}", skep_dns::PORT))?;
    Ok(Some(socket))
}

/// Starts the server. It keeps its names while the API server is away.
///
/// # Errors
/// The thread cannot be started.
pub(crate) fn start(
    options: &Options,
    network: Arc<Network>,
    (services, slices): (Feed<Service>, Feed<EndpointSlice>),
    quarantine: Quarantine,
    tasks: &mut Tasks,
    stop: &CancellationToken,
) -> Result<JoinHandle<()>> {
    let addresses = own_addresses(options);
    let zone = Arc::new(RwLock::new(Zone::new(parse_domain(&options.cluster_domain)?, addresses.clone())));
    let (sender, links) = watch::channel(Vec::new());
    let followed = Arc::clone(&zone);
    tasks.spawn("dns-zone", move |stop| {
        let (services, slices) = (quarantine.filter(services.events()), quarantine.filter(slices.events()));
        stop.run_until_cancelled_owned(zone::follow(Arc::clone(&followed), services, slices, quarantine.clone()))
    });
    tasks.spawn("dns-links", move |stop| {
        let sender = sender.clone();
        stop.run_until_cancelled_owned(WatchStream::new(network.subscribe()).for_each(move |attachments| {
            sender.send_replace(attachments.iter().map(link).collect());
            std::future::ready(())
        }))
    });
    let server = skep_dns::Options {
        addresses,
        resolv_conf: options.resolv_conf.clone(),
        stubs: options.stub_domains.iter().map(|stub| stub.0.clone()).collect(),
    };
    skep_dns::spawn(server, zone, links, stop.clone()).context("start the name server")
}

/// Removes the server's addresses from the node.
///
/// # Errors
/// Those of netlink.
pub(crate) async fn remove_addresses(options: &Options) -> Result<()> {
    for address in own_addresses(options) {
        remove_loopback_address(address).await.with_context(|| format!("remove the address {address}"))?;
    }
    Ok(())
}

fn link(attachment: &Attachment) -> PodLink {
    PodLink { name: attachment.host_ifname.clone(), search: attachment.search.clone() }
}

/// What the name server looks like to network policy. Policies allow DNS by these labels, which
/// upstream's name servers have.
pub(crate) fn as_pod(options: &Options) -> Option<Pod> {
    let addresses = own_addresses(options);
    let first = addresses.first()?;
    let pod_ips = addresses.iter().map(|address| PodIP { ip: address.to_string() }).collect();
    Some(Pod {
        metadata: ObjectMeta {
            namespace: Some("kube-system".to_owned()),
            name: Some("kube-dns".to_owned()),
            labels: Some(BTreeMap::from([("k8s-app".to_owned(), "kube-dns".to_owned())])),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec {
            containers: vec![Container {
                ports: Some(vec![port("dns", "UDP"), port("dns-tcp", "TCP")]),
                ..Container::default()
            }],
            ..PodSpec::default()
        }),
        status: Some(PodStatus { pod_ip: Some(first.to_string()), pod_ips: Some(pod_ips), ..PodStatus::default() }),
    })
}

fn port(name: &str, protocol: &str) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        container_port: 53,
        ..ContainerPort::default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn stub_domains_have_servers() {
        let StubDomain(stub) = "corp.example=192.0.2.1:8600,2001:db8::1".parse().unwrap();
        assert_eq!(stub.domain.to_string(), "corp.example.");
        assert_eq!(stub.servers, ["192.0.2.1:8600", "[2001:db8::1]:53"].map(|text| text.parse().unwrap()));
        for bad in ["corp.example", "corp.example=", "=192.0.2.1", "a..b=192.0.2.1", "corp.example=ns1"] {
            assert!(bad.parse::<StubDomain>().is_err(), "{bad}");
        }
    }
}
