//! Servers on the node that have taken a cluster IP, as NodeLocal DNSCache does (ADR 395).

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};

use skep_abi::{Be16, ConfigFlags, LOCAL_SERVERS, PROTO_TCP, PROTO_UDP, SVC, SvcKey};

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::kernel::listener::visit_listeners;

impl Datapath {
    /// Leaves a port of a cluster IP untranslated while the node has that address, and a server is
    /// bound to exactly both. Call it in the node's network namespace, with all its addresses.
    ///
    /// # Errors
    /// Sockets cannot be listed, or a map cannot be read or written.
    pub fn sync_local_servers(&self, addresses: &[IpAddr]) -> Result<(), Error> {
        let kernel = self.inspect();
        let mut cluster_ips = HashSet::new();
        for &address in addresses {
            if kernel.maps[SVC]
                .get(&SvcKey::address(address.into()))?
                .is_some()
            {
                cluster_ips.insert(address);
            }
        }

        let mut servers = Vec::new();
        // Most nodes have no such address, and need not list their sockets.
        if !cluster_ips.is_empty() {
            for proto in [PROTO_TCP, PROTO_UDP] {
                let listed = visit_listeners(proto, |listener| {
                    let bound = listener.address;
                    if cluster_ips.contains(&bound.ip()) {
                        // The entry of the address lets replies reach the node's own clients.
                        servers.extend([key(bound, proto), SvcKey::address(bound.ip().into())]);
                    }
                });
                listed.context(|| "list the node's sockets".to_owned())?;
            }
        }

        let table = &kernel.maps[LOCAL_SERVERS];
        table.retain(|key| servers.contains(key))?;
        servers.iter().try_for_each(|key| table.put(key, &1))?;

        let has_servers = !servers.is_empty();
        let flags = self.state().config.flags;
        if flags.contains(ConfigFlags::LOCAL_SERVERS) != has_servers {
            self.set_flag(ConfigFlags::LOCAL_SERVERS, has_servers)?;
        }
        Ok(())
    }
}

fn key(bound: SocketAddr, proto: u8) -> SvcKey {
    SvcKey {
        port: Be16::new(bound.port()),
        proto,
        ..SvcKey::address(bound.ip().into())
    }
}
