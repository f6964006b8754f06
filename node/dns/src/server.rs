//! The node's DNS server.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, RwLock};
use std::thread::JoinHandle;
use std::time::Duration;

use hickory_proto::rr::Name;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::link::Link;
use crate::resolver::Resolver;
use crate::{PORT, Stub, Zone};

/// The interface of host processes and host-network pods.
const LOOPBACK: &str = "lo";
/// The interval for retrying failed interfaces and rereading `resolv.conf`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The settings of the DNS server.
#[derive(Clone, Debug)]
pub struct Options {
    /// The listen addresses. They must exist on the node.
    pub addresses: Vec<IpAddr>,
    /// The file that lists the DNS servers for all names outside the cluster.
    pub resolv_conf: PathBuf,
    /// Stub domains, which have their own DNS servers.
    pub stubs: Vec<Stub>,
}

/// A pod's interface and its search list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodLink {
    /// The name of the interface on the node.
    pub name: String,
    /// The domains in the pod's `resolv.conf`.
    pub search: Vec<String>,
}

/// Serves the pods of `links` and host processes until `stop`. Runs on its own thread, so that
/// other work in the process does not delay answers.
///
/// # Errors
/// The thread cannot be started.
pub fn spawn(
    options: Options,
    zone: Arc<RwLock<Zone>>,
    links: watch::Receiver<Vec<PodLink>>,
    stop: CancellationToken,
) -> io::Result<JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let serve = move || {
        runtime.block_on(async {
            let resolver = Arc::new(Resolver::new(zone, options.stubs.clone()));
            let run = || {
                let (options, resolver) = (options.clone(), Arc::clone(&resolver));
                let server = Server { options, resolver, served: BTreeMap::new(), upstreams: Vec::new() };
                stop.run_until_cancelled(server.run(links.clone()))
            };
            skep_supervisor::supervise("dns-server", &stop, run).await;
        });
    };
    std::thread::Builder::new().name("dns".to_owned()).spawn(serve)
}

struct Server {
    options: Options,
    resolver: Arc<Resolver>,
    /// By interface: its search list, and the tasks that serve it.
    served: BTreeMap<String, (Vec<String>, JoinSet<()>)>,
    upstreams: Vec<IpAddr>,
}

impl Server {
    async fn run(mut self, mut links: watch::Receiver<Vec<PodLink>>) {
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                _ = check.tick() => self.read_upstreams(),
                changed = links.changed() => if changed.is_err() { return },
            }
            let wanted = links.borrow_and_update().clone();
            self.sync(&wanted);
        }
    }

    fn read_upstreams(&mut self) {
        let path = &self.options.resolv_conf;
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "failed to read the upstream DNS servers");
                return;
            }
        };
        let mut upstreams = name_servers(&text);
        // Otherwise queries would loop.
        upstreams.retain(|server| !self.options.addresses.contains(server));
        if upstreams != self.upstreams {
            tracing::info!(servers = ?upstreams, "upstream DNS servers updated");
            let servers: Vec<SocketAddr> = upstreams.iter().map(|ip| (*ip, PORT).into()).collect();
            self.resolver.set_upstreams(&servers);
            self.upstreams = upstreams;
        }
    }

    /// Opens sockets on new interfaces, and closes those of removed ones.
    fn sync(&mut self, links: &[PodLink]) {
        let own = PodLink { name: LOOPBACK.to_owned(), search: Vec::new() };
        let wanted: BTreeMap<&str, &Vec<String>> =
            links.iter().chain([&own]).map(|link| (link.name.as_str(), &link.search)).collect();
        // An interface's task only ends by a panic. Its sockets are then reopened.
        self.served.retain(|name, (search, tasks)| {
            wanted.get(name.as_str()) == Some(&&*search) && tasks.try_join_next().is_none()
        });
        for (name, search) in wanted {
            if self.served.contains_key(name) {
                continue;
            }
            match self.open(name, search) {
                Ok(tasks) => {
                    self.served.insert(name.to_owned(), (search.clone(), tasks));
                }
                Err(error) => tracing::warn!(link = name, %error, "failed to serve DNS on the interface; retrying"),
            }
        }
    }

    fn open(&self, link: &str, search: &[String]) -> io::Result<JoinSet<()>> {
        let search: Vec<Name> = search.iter().filter_map(|domain| absolute(domain)).collect();
        let mut tasks = JoinSet::new();
        for address in &self.options.addresses {
            tasks.spawn(Link::open(link, *address, Arc::clone(&self.resolver), search.clone())?.serve());
        }
        Ok(tasks)
    }
}

/// Parses a search domain. It is fully qualified with or without a trailing dot.
fn absolute(domain: &str) -> Option<Name> {
    let mut name = Name::from_ascii(domain).ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// The addresses in a `resolv.conf`.
fn name_servers(text: &str) -> Vec<IpAddr> {
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    lines.filter_map(|rest| rest.split_whitespace().next()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nameservers_are_listed_line_by_line() {
        let text = "# nameserver 192.0.2.9\nnameserver 192.0.2.1\nnameserver fe80::1%eth0\n\tnameserver  2001:db8::1 # x\nsearch a";
        let found: Vec<String> = name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["192.0.2.1", "2001:db8::1"]);
    }
}
