//! The name server of a node.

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

/// The link of the node's own programs, and of pods in its network.
const LOOPBACK: &str = "lo";
/// How often failed links are tried again, and `resolv.conf` is read.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The settings of the name server.
#[derive(Clone, Debug)]
pub struct Options {
    /// The addresses at which it answers. The node must have them.
    pub addresses: Vec<IpAddr>,
    /// The file that lists the name servers for all names outside the cluster.
    pub resolv_conf: PathBuf,
    /// Domains with name servers of their own.
    pub stubs: Vec<Stub>,
}

/// A pod's link and its search list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodLink {
    /// The name of the interface on the node.
    pub name: String,
    /// The domains in the pod's `resolv.conf`.
    pub search: Vec<String>,
}

/// Answers the pods of `links` and the node's own programs until `stop`, in a thread of its own. So
/// no other work of the process delays the answers.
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
    /// By link: its search list, and the tasks that answer there.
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
                tracing::debug!(path = %path.display(), %error, "the list of name servers cannot be read");
                return;
            }
        };
        let mut upstreams = name_servers(&text);
        // Otherwise a question would go round in circles.
        upstreams.retain(|server| !self.options.addresses.contains(server));
        if upstreams != self.upstreams {
            tracing::info!(servers = ?upstreams, "names outside the cluster are resolved by these servers");
            let servers: Vec<SocketAddr> = upstreams.iter().map(|ip| (*ip, PORT).into()).collect();
            self.resolver.set_upstreams(&servers);
            self.upstreams = upstreams;
        }
    }

    /// Opens the sockets of new links, and closes those of former ones.
    fn sync(&mut self, links: &[PodLink]) {
        let own = PodLink { name: LOOPBACK.to_owned(), search: Vec::new() };
        let wanted: BTreeMap<&str, &Vec<String>> =
            links.iter().chain([&own]).map(|link| (link.name.as_str(), &link.search)).collect();
        // A link's task only ends by a panic. Its sockets are then opened again.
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
                Err(error) => tracing::warn!(link = name, %error, "DNS is not available on this link; retrying"),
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

/// A domain of a search list. They are complete with and without a dot at the end.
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
    fn name_servers_are_listed_line_by_line() {
        let text = "# nameserver 192.0.2.9\nnameserver 192.0.2.1\nnameserver fe80::1%eth0\n\tnameserver  2001:db8::1 # x\nsearch a";
        let found: Vec<String> = name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["192.0.2.1", "2001:db8::1"]);
    }
}
