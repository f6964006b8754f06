//! Cluster DNS: the node answers the queries of its pods itself, at the address that all nodes have
//! for it (ADR 73).

mod zone;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, RwLock};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodIP, PodSpec, PodStatus, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_cni::{Attachment, Network, add_loopback_address, remove_loopback_address};
use skep_dns::{PodLink, Zone};
use skep_informer::Feed;
use skep_supervisor::Tasks;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use crate::options::{Options, parse_domain};
use crate::quarantine::Quarantine;

pub(crate) async fn reserve(addresses: &[IpAddr]) -> Result<Option<OwnedFd>> {
    for address in addresses {
        add_loopback_address(*address).await.with_context(|| format!("add the cluster DNS address {address}"))?;
    }
    let Some(first) = addresses.first() else { return Ok(None) };
    let socket = skep_dns::reserve(*first).with_context(|| format!("use port {} of {first}", skep_dns::PORT))?;
    Ok(Some(socket))
}

/// Starts the DNS server, which keeps its records while the API server is unreachable.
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
    let addresses = options.dns_addresses.clone();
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
    skep_dns::spawn(server, zone, links, stop.clone()).context("start the DNS server")
}

/// Removes the server's addresses from the node.
///
/// # Errors
/// A netlink request fails.
pub(crate) async fn remove_addresses(addresses: &[IpAddr]) -> Result<()> {
    for &address in addresses {
        remove_loopback_address(address).await.with_context(|| format!("remove the address {address}"))?;
    }
    Ok(())
}

fn link(attachment: &Attachment) -> PodLink {
    PodLink { name: attachment.host_ifname.clone(), search: attachment.search.clone() }
}

/// The DNS server as a pod, for network policy. Policies allow DNS by these labels, which
/// upstream's DNS pods have.
pub(crate) fn as_pod(addresses: &[IpAddr]) -> Option<Pod> {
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
