//! Cluster DNS: the node answers the queries of its pods itself, at the address that all nodes have
//! for it (ADR 73). The server is a process that outlives the daemon.

mod zone;

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use skep_cni::{Attachment, Network, add_loopback_address, remove_loopback_address};
use skep_dns::{Change, PodInterface, Process};
use skep_netstream::Replica;
use skep_telemetry::Component;
use tokio_stream::wrappers::WatchStream;

use crate::linked::LinkedClusters;
use crate::options::Options;
use crate::quarantine::Quarantine;
use crate::settings::{ParseError, parse_domain};

/// The directory of the DNS server, which holds its copy of the zone.
fn dns_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("dns")
}

/// The directory of the node's DNS server, if it runs one.
pub(crate) fn server_dir(options: &Options) -> Option<PathBuf> {
    (!options.dns_addresses().is_empty()).then(|| dns_dir(&options.state_dir))
}

/// Adds the server's addresses to the node, and returns the fallback socket at the first. Without
/// addresses, ends the server of an earlier daemon.
///
/// # Errors
/// An address cannot be added, or another process uses the port.
pub(crate) async fn reserve(options: &Options) -> Result<Option<OwnedFd>> {
    for address in options.dns_addresses() {
        add_loopback_address(*address)
            .await
            .with_context(|| format!("add the cluster DNS address {address}"))?;
    }
    let Some(first) = options.dns_addresses().first() else {
        skep_dns::stop(&dns_dir(&options.state_dir))
            .context("stop the DNS server of an earlier daemon")?;
        return Ok(None);
    };
    let socket = skep_dns::reserve(*first)
        .with_context(|| format!("use port {} of {first}", skep_dns::PORT))?;
    Ok(Some(socket))
}

/// The loop that runs the DNS server, without the state of one run.
#[derive(Clone)]
pub(crate) struct DnsLoop {
    server: skep_dns::Options,
    network: Arc<Network>,
    replica: Replica,
    linked: Arc<LinkedClusters>,
    quarantine: Quarantine,
}

impl DnsLoop {
    /// Also registers the server's metrics.
    ///
    /// # Errors
    /// The cluster's domain is invalid.
    pub(crate) fn new(
        options: &Options,
        network: Arc<Network>,
        replica: Replica,
        linked: Arc<LinkedClusters>,
        quarantine: Quarantine,
    ) -> Result<Self, ParseError> {
        let dns = &options.dns;
        let server = skep_dns::Options {
            addresses: options.dns_addresses().to_vec(),
            domain: parse_domain(&dns.cluster_domain)?,
            resolv_conf: dns.resolv_conf().to_owned(),
            stubs: dns.stub_domains.iter().map(|stub| stub.0.clone()).collect(),
            dir: dns_dir(&options.state_dir),
            pin_dir: Some(options.pin_dir()),
            fqdn_ttl_min_s: dns.fqdn_min_ttl,
        };

        let dir = server.dir.clone();
        let running = Arc::downgrade(&network);
        Component::Node.registry().add_source(move |text| {
            // The registry is global, and outlives the node.
            if running.strong_count() > 0 {
                skep_dns::write_metrics(text, &dir);
            }
        });
        Ok(Self {
            server,
            network,
            replica,
            linked,
            quarantine,
        })
    }

    /// Starts a new server, which takes over from the last one. Returns if the server fails.
    pub(crate) async fn run(self) {
        let interfaces = WatchStream::new(self.network.subscribe())
            .map(|attachments| attachments.iter().map(interface).collect::<Vec<_>>())
            .boxed();
        let changes = zone::changes(
            self.replica.events(),
            self.replica.slices(),
            &self.quarantine,
        );
        let outages = self.linked.unreachable().map(Change::unreachable).boxed();
        if let Err(error) = serve(self.server, interfaces, changes, outages).await {
            tracing::error!(%error, "the DNS server failed; starting a new one");
        }
    }
}

/// Starts a server, and keeps it up to date until it fails or an input ends.
async fn serve(
    options: skep_dns::Options,
    mut interfaces: BoxStream<'static, Vec<PodInterface>>,
    mut changes: BoxStream<'static, Change>,
    mut outages: BoxStream<'static, Change>,
) -> io::Result<()> {
    let mut server = Process::start(options, interfaces.next().await.unwrap_or_default()).await?;
    loop {
        tokio::select! {
            next = interfaces.next() => match next {
                Some(next) => server.set_interfaces(next).await?,
                None => return Ok(()),
            },
            next = changes.next() => match next {
                Some(next) => server.apply(next).await?,
                None => return Ok(()),
            },
            Some(next) = outages.next() => server.apply(next).await?,
            status = server.exited() => return Err(io::Error::other(status?.to_string())),
        }
    }
}

/// Removes the server's addresses from the node.
///
/// # Errors
/// A netlink request fails.
pub(crate) async fn remove_addresses(addresses: &[IpAddr]) -> Result<()> {
    for &address in addresses {
        remove_loopback_address(address)
            .await
            .with_context(|| format!("remove the address {address}"))?;
    }
    Ok(())
}

fn interface(attachment: &Attachment) -> PodInterface {
    let namespace = attachment.pod_namespace.clone();
    let pod = attachment.pod_name.clone();
    PodInterface {
        name: attachment.host_ifname.clone(),
        namespace,
        pod,
        search: attachment.search.clone(),
    }
}
