//! The locations of backends, and their open connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use skep_abi::{
    Be16, CtKind, CtState, CtStatusFlags, ENDPOINTS, IPCACHE, Ip, NODE_ADDRS, PROTO_TCP, PrefixKey,
    SockFlags,
};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::kernel::stack::in_netns;

/// Where a backend is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location {
    /// On this node.
    Local,
    /// On the node with this address.
    Node(IpAddr),
    /// Outside the cluster, or in the pod network of another CNI.
    Unknown,
}

/// A backend's open TCP connections that this node has translated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Open {
    /// All open connections.
    pub all: u32,
    /// Connections that count in `CONNECTIONS`: they were opened with least connections.
    pub counted: u32,
}

/// Open connections by the service's id and the backend.
pub type OpenConnections = BTreeMap<u32, BTreeMap<SocketAddr, Open>>;

impl Inspector {
    /// Where the backend with an address is.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn locate(&self, address: IpAddr) -> Result<Location, Error> {
        let addr = address.into();
        let node = self.maps[IPCACHE]
            .get(&PrefixKey { bits: 128, addr })?
            .map(|remote| remote.node);
        // A prefix that an operator has listed has no node.
        let node = node.filter(|node| !node.is_none());
        let is_local = self.maps[ENDPOINTS].get(&addr)?.is_some()
            || self.maps[NODE_ADDRS].get(&node.unwrap_or(addr))?.is_some();
        Ok(if is_local {
            Location::Local
        } else {
            node.map_or(Location::Unknown, |node| Location::Node(node.into()))
        })
    }

    /// Counts the translated flows, and the sockets in the calling thread's network namespace and
    /// in those at `pods`. Flows with direct server return are left out.
    ///
    /// # Errors
    /// The map cannot be read, or the kernel does not list its sockets.
    pub fn open_connections(&self, pods: &[PathBuf]) -> Result<OpenConnections, Error> {
        let mut open = OpenConnections::new();
        let mut add = |service, addr: Ip, port: Be16, is_counted: bool| {
            let open = open
                .entry(service)
                .or_default()
                .entry(SocketAddr::new(addr.into(), port.get()))
                .or_default();
            open.all += 1;
            open.counted += u32::from(is_counted);
        };

        self.visit_connections(|row, entry, _| {
            let is_open = (CtState::SYN_SENT..=CtState::ESTABLISHED).contains(&row.status.state);
            if entry.kind == CtKind::SERVICE && entry.to.proto == PROTO_TCP && is_open {
                add(
                    entry.service,
                    entry.to.dst,
                    entry.to.dst_port,
                    row.status.flags.contains(CtStatusFlags::COUNTED),
                );
            }
        })?;

        let of_pods = pods
            .iter()
            .filter_map(|netns| in_netns(netns, || self.translated_sockets()));
        for sockets in std::iter::once(self.translated_sockets()).chain(of_pods) {
            for origin in sockets? {
                add(
                    origin.service,
                    origin.backend,
                    origin.backend_port,
                    origin
                        .transport
                        .connect()
                        .flags()
                        .contains(SockFlags::COUNTED),
                );
            }
        }
        Ok(open)
    }
}
