//! The interfaces on which the server answers.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::interface::{Sockets, serve};
use crate::query_log::QueryLogs;
use crate::resolver::Resolver;

/// The interface of host processes and host-network pods.
const LOOPBACK: &str = "lo";

/// A pod's interface and its search list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodInterface {
    /// The name of the interface on the node.
    pub name: String,
    /// The pod's namespace, whose pods share caches and limits.
    #[serde(default)]
    pub namespace: String,
    /// The pod's name.
    pub pod: String,
    /// The domains in the pod's `resolv.conf`.
    pub search: Vec<String>,
}

/// The sockets and tasks of all interfaces.
pub(crate) struct Interfaces {
    addresses: Vec<IpAddr>,
    resolver: Arc<Resolver>,
    pub(crate) logs: Arc<QueryLogs>,
    /// The predecessor's sockets by interface and address, until the first sync.
    inherited: BTreeMap<(String, IpAddr), Sockets>,
    served: BTreeMap<String, Served>,
    stop: CancellationToken,
}

struct Served {
    interface: PodInterface,
    resolver: Arc<Resolver>,
    sockets: Vec<Arc<Sockets>>,
    tasks: JoinSet<()>,
}

impl Interfaces {
    pub(crate) fn new(
        addresses: Vec<IpAddr>,
        resolver: Arc<Resolver>,
        inherited: Vec<[OwnedFd; 2]>,
    ) -> Self {
        // An error means that the interface is gone.
        let inherited = inherited
            .into_iter()
            .filter_map(|fds| Sockets::adopt(fds).ok())
            .collect();
        let logs = Arc::new(QueryLogs::new());
        Self {
            addresses,
            resolver,
            logs,
            inherited,
            served: BTreeMap::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Opens sockets on new interfaces, and closes those of removed ones.
    pub(crate) fn sync(&mut self, interfaces: &[PodInterface]) {
        let own = PodInterface {
            name: LOOPBACK.to_owned(),
            ..PodInterface::default()
        };
        let wanted: BTreeMap<&str, &PodInterface> = interfaces
            .iter()
            .chain([&own])
            .map(|interface| (interface.name.as_str(), interface))
            .collect();

        // An interface's task only ends by a panic. Its sockets are then reopened.
        self.served.retain(|name, served| {
            wanted.get(name.as_str()) == Some(&&served.interface)
                && served.tasks.try_join_next().is_none()
        });

        for (name, interface) in wanted {
            if self.served.contains_key(name) {
                continue;
            }
            match self.open(interface) {
                Ok(served) => {
                    self.served.insert(name.to_owned(), served);
                }
                Err(error) => {
                    tracing::warn!(
                        interface = name,
                        %error,
                        "failed to serve DNS on the interface; retrying"
                    );
                }
            }
        }

        // The remaining sockets belong to pods that were deleted during the handover.
        self.inherited.clear();
    }

    pub(crate) fn sockets(&self) -> Vec<Arc<Sockets>> {
        self.served
            .values()
            .flat_map(|served| &served.sockets)
            .cloned()
            .collect()
    }

    /// Stops reading from the sockets, and waits until all that was read is answered.
    pub(crate) async fn drain(self) {
        self.stop.cancel();
        for mut served in self.served.into_values() {
            while served.tasks.join_next().await.is_some() {}
        }
    }

    fn open(&mut self, pod: &PodInterface) -> io::Result<Served> {
        let PodInterface {
            name: interface,
            namespace,
            pod: name,
            search,
        } = pod;

        // The pods of a namespace share one resolver, and with it their caches.
        let shared = self
            .served
            .values()
            .map(|served| &served.resolver)
            .find(|it| it.namespace == *namespace);
        let resolver = shared
            .cloned()
            .unwrap_or_else(|| self.resolver.for_namespace(namespace));

        let mut served = Served {
            interface: pod.clone(),
            resolver,
            sockets: Vec::new(),
            tasks: JoinSet::new(),
        };
        let search: Vec<Name> = search
            .iter()
            .filter_map(|domain| absolute(domain))
            .collect();

        for &address in &self.addresses {
            // An inherited socket still has the queries that arrived during the handover.
            let sockets = match self.inherited.remove(&(interface.to_owned(), address)) {
                Some(inherited) => inherited,
                None => Sockets::open(interface, address)?,
            };
            let sockets = Arc::new(sockets);

            let log = self.logs.open(namespace, name);
            let stop = self.stop.child_token();
            served.tasks.spawn(serve(
                Arc::clone(&sockets),
                Arc::clone(&served.resolver),
                search.clone(),
                log,
                stop,
            ));
            served.sockets.push(sockets);
        }
        Ok(served)
    }
}

/// Parses a search domain. It is fully qualified with or without a trailing dot.
fn absolute(domain: &str) -> Option<Name> {
    let mut name = Name::from_ascii(domain).ok()?;
    name.set_fqdn(true);
    Some(name)
}
