//! The backends that programs report as suspects, and the open connections of backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use aya::maps::{MapData, RingBuf};
use skep_abi::{BackendKey, Be16, CT_COUNTED, CtKind, CtState, Ip, PROTO_TCP, PrefixKey, SOCK_COUNTED, SUSPECTS};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::error::Context as _;
use crate::events::{next_item, open_ring};
use crate::stack::in_netns;
use crate::{Datapath, Error, Inspector};

/// Reads the backends that have accepted no connection for a while. There must be only one reader.
pub struct Suspects(AsyncFd<RingBuf<MapData>>);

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
    /// All of them.
    pub all: u32,
    /// Connections that count in `CONNECTIONS`: they were opened with least connections.
    pub counted: u32,
}

/// Open connections by the service's id and the backend.
pub type OpenConnections = BTreeMap<u32, BTreeMap<SocketAddr, Open>>;

/// The errors that the last [`Datapath::correct_connections`] has seen.
#[derive(Debug, Default)]
pub struct Drift(BTreeMap<BackendKey, i32>);

impl std::fmt::Debug for Suspects {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Suspects").finish_non_exhaustive()
    }
}

impl Suspects {
    /// Waits for reports, and returns those that are there, at most a buffer's worth.
    ///
    /// # Errors
    /// The buffer cannot be polled.
    pub async fn next(&mut self) -> Result<BTreeSet<BackendKey>, Error> {
        loop {
            let mut ready = self.0.readable_mut().await.context(|| "wait for suspect backends".to_owned())?;
            let reports = std::iter::from_fn(|| next_item(ready.get_inner_mut()));
            let reports: BTreeSet<_> = reports.take(SUSPECTS.entries as usize / size_of::<BackendKey>()).collect();
            if !reports.is_empty() {
                return Ok(reports);
            }
            ready.clear_ready();
        }
    }
}

impl Datapath {
    /// Opens the reports of suspects. Needs a Tokio runtime with I/O.
    ///
    /// # Errors
    /// The buffer cannot be mapped.
    pub fn suspects(&self) -> Result<Suspects, Error> {
        let ring = open_ring(&self.pins, &SUSPECTS)?;
        // SAFETY: the ring owns its descriptor and keeps it until the registration is dropped.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) };
        ring.map(Suspects).map_err(|error| error.into_parts().1).context(|| "watch for suspect backends".to_owned())
    }

    /// Corrects `CONNECTIONS`, which is off after an upgrade or while it was full, and
    /// deletes its unused entries. `count` is only called if there are entries.
    ///
    /// Connections come and go while they are counted. So only the part of an error that two calls
    /// in a row have seen is corrected.
    ///
    /// # Errors
    /// The map cannot be read or written, or `count` fails.
    pub fn correct_connections(
        &self,
        drift: &mut Drift,
        count: impl FnOnce() -> Result<OpenConnections, Error>,
    ) -> Result<(), Error> {
        let (kernel, former) = (self.inspect(), std::mem::take(&mut drift.0));
        let table = &kernel.maps.connections;
        if table.next_batch(&mut None)?.0.is_empty() {
            return Ok(());
        }
        let open = count()?;
        for (backend, held) in table.dump()? {
            let end = SocketAddr::new(backend.addr.into(), backend.port.get());
            let actual =
                open.get(&backend.service).and_then(|open| open.get(&end)).map_or(0, |open| open.counted.cast_signed());
            let (error, before) = (held.saturating_sub(actual), former.get(&backend).copied());
            let lasting = before.map_or(0, |before| error.clamp(before.min(0), before.max(0)));
            if (held, actual, before) == (0, 0, Some(0)) {
                table.delete(&backend)?;
                continue;
            }
            if lasting != 0 {
                table.put(&backend, &table.get(&backend)?.unwrap_or(held).saturating_sub(lasting))?;
            }
            drift.0.insert(backend, error - lasting);
        }
        Ok(())
    }
}

impl Inspector {
    /// Where the backend with an address is.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn locate(&self, address: IpAddr) -> Result<Location, Error> {
        let addr = address.into();
        let node = self.maps.ipcache.get(&PrefixKey { bits: 128, addr })?.map(|remote| remote.node);
        let node = node.filter(|node| !node.is_none());
        let is_local =
            self.maps.endpoints.get(&addr)?.is_some() || self.maps.node_addresses.get(&node.unwrap_or(addr))?.is_some();
        Ok(if is_local { Location::Local } else { node.map_or(Location::Unknown, |node| Location::Node(node.into())) })
    }

    /// Counts the translated flows, and the sockets in the calling thread's network namespace and
    /// in those at `pods`. Flows with direct server return are left out.
    ///
    /// # Errors
    /// The map cannot be read, or the kernel does not list its sockets.
    pub fn open_connections(&self, pods: &[PathBuf]) -> Result<OpenConnections, Error> {
        let mut open = OpenConnections::new();
        let mut add = |service, addr: Ip, port: Be16, is_counted: bool| {
            let open = open.entry(service).or_default().entry(SocketAddr::new(addr.into(), port.get())).or_default();
            (open.all, open.counted) = (open.all + 1, open.counted + u32::from(is_counted));
        };
        self.visit_connections(|row, entry, _| {
            let is_open = (CtState::SYN_SENT..=CtState::ESTABLISHED).contains(&row.status.state);
            if entry.kind == CtKind::SERVICE && entry.to.proto == PROTO_TCP && is_open {
                add(entry.service, entry.to.dst, entry.to.dst_port, row.status.flags & CT_COUNTED != 0);
            }
        })?;
        let of_pods = pods.iter().filter_map(|netns| in_netns(netns, || self.translated_sockets()));
        for sockets in std::iter::once(self.translated_sockets()).chain(of_pods) {
            for origin in sockets? {
                add(origin.service, origin.backend, origin.backend_port, origin.row & SOCK_COUNTED != 0);
            }
        }
        Ok(open)
    }
}
