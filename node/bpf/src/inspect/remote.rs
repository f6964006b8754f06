//! Reads the IP cache: the cluster's prefixes and their nodes.

use std::net::IpAddr;

use ipnet::IpNet;
use skep_abi::{IPCACHE, Ip, NAME_NODE, PrefixKey, Remote, RemoteFlags};

use crate::error::Error;
use crate::inspect::Inspector;

/// A prefix of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteRow {
    /// The prefix.
    pub prefix: IpNet,
    /// Address of the node that has it; `None` for a listed or linked prefix.
    pub node: Option<IpAddr>,
    /// Name of that node; empty if the table has none.
    pub name: String,
    /// Whether pods have these addresses.
    pub pods: bool,
    /// Whether the prefix is a node address.
    pub is_node: bool,
    /// Whether it is a routed pod range of a linked cluster.
    pub is_linked: bool,
    /// Whether packets go there through the tunnel.
    pub tunnel: bool,
}

impl Inspector {
    /// Prefixes of the cluster, sorted.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn remotes(&self) -> Result<Vec<RemoteRow>, Error> {
        let names = self.names(NAME_NODE)?;
        let mut rows: Vec<RemoteRow> = self.maps[IPCACHE]
            .dump()?
            .into_iter()
            .filter_map(|(key, remote)| {
                let name = names.get(&remote.id).cloned().unwrap_or_default();
                Some(row(prefix(&key)?, &remote, name))
            })
            .collect();
        rows.sort_unstable_by_key(|row| row.prefix);
        Ok(rows)
    }

    /// The prefix of an address, as programs find it: the longest one.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn remote(&self, address: IpAddr) -> Result<Option<RemoteRow>, Error> {
        let rows = self.remotes()?;
        Ok(rows
            .into_iter()
            .filter(|row| row.prefix.contains(&address))
            .max_by_key(|row| row.prefix.prefix_len()))
    }
}

fn row(prefix: IpNet, remote: &Remote, name: String) -> RemoteRow {
    RemoteRow {
        prefix,
        node: (remote.node != Ip::NONE).then(|| remote.node.into()),
        name,
        pods: remote.flags.contains(RemoteFlags::PODS),
        is_node: remote.flags.contains(RemoteFlags::NODE),
        is_linked: remote.flags.contains(RemoteFlags::LINKED),
        tunnel: remote.flags.contains(RemoteFlags::TUNNEL),
    }
}

fn prefix(key: &PrefixKey) -> Option<IpNet> {
    let address = IpAddr::from(key.addr);
    let bits = if address.is_ipv4() {
        key.bits.checked_sub(Ip::MAPPED_BITS)?
    } else {
        key.bits
    };
    IpNet::new(address, u8::try_from(bits).ok()?).ok()
}
