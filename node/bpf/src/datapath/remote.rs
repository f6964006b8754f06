//! The IP cache: maps cluster prefixes to nodes.

use std::net::IpAddr;

use ipnet::IpNet;
use skep_abi::{
    Config, IPCACHE, Ip, NAME_NODE, Name, NameKey, PrefixKey, REMOTE_NODE, REMOTE_PODS,
    REMOTE_TUNNEL, Remote,
};
use skep_netmodel::{RemoteKind, RemoteSpec};
use skep_tables::{Difference, RemoteDump, Show as _, plan_remotes};

use crate::Error;
use crate::inspect::{Inspector, Maps};

/// A prefix of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteRow {
    /// The prefix.
    pub prefix: IpNet,
    /// Address of the node that has it; `None` for a prefix that an operator listed.
    pub node: Option<IpAddr>,
    /// Name of that node; empty if the table has none.
    pub name: String,
    /// Whether pods have these addresses.
    pub pods: bool,
    /// Whether the prefix is a node address.
    pub is_node: bool,
    /// Whether packets go there through the tunnel.
    pub tunnel: bool,
}

fn dump(maps: &Maps) -> Result<RemoteDump, Error> {
    Ok(RemoteDump {
        remotes: maps.ipcache.dump()?,
        names: maps
            .names
            .dump()?
            .into_iter()
            .filter(|(key, _)| key.kind == NAME_NODE)
            .map(|(key, name)| (key.id, name.as_str().to_owned()))
            .collect(),
        capacity: maps.ipcache.info()?.max_entries,
    })
}

/// The prefixes that differ from the desired ones.
pub(crate) fn verify(maps: &Maps, specs: &[RemoteSpec]) -> Result<Vec<Difference>, Error> {
    let current = dump(maps)?;
    let plan = plan_remotes(specs, &current)?;
    let holds = |key: &PrefixKey| {
        current
            .remotes
            .iter()
            .find(|(other, _)| other == key)
            .map(|(_, remote)| remote.show())
    };
    let one = |key: &PrefixKey, desired: String| Difference {
        table: IPCACHE.name,
        key: key.show(),
        desired,
        actual: holds(key).unwrap_or_default(),
    };
    let wanted = plan
        .remotes
        .iter()
        .map(|(key, remote)| one(key, remote.show()));
    Ok(wanted
        .chain(plan.removed.iter().map(|key| one(key, String::new())))
        .collect())
}

/// Writes names, then prefixes, and removes stale ones last.
pub(crate) fn sync(maps: &Maps, specs: &[RemoteSpec]) -> Result<usize, Error> {
    let plan = plan_remotes(specs, &dump(maps)?)?;
    for (id, name) in &plan.names {
        maps.names.put(
            &NameKey {
                kind: NAME_NODE,
                id: *id,
            },
            &Name::new(name),
        )?;
    }
    for (key, remote) in &plan.remotes {
        maps.ipcache.put(key, remote)?;
    }
    for key in &plan.removed {
        maps.ipcache.delete(key)?;
    }
    for &id in &plan.removed_names {
        maps.names.delete(&NameKey {
            kind: NAME_NODE,
            id,
        })?;
    }
    Ok(plan.remotes.len() + plan.removed.len())
}

/// The value of [`Config::pod_cidrs`].
pub(crate) fn own_pod_cidrs(config: &Config, specs: &[RemoteSpec]) -> [[Ip; 2]; 2] {
    let is_own = |node: IpAddr| [config.node_v4, config.node_v6].contains(&node.into());
    let name = specs
        .iter()
        .find(|spec| spec.kind == RemoteKind::Node && is_own(spec.prefix.addr()))
        .map(|it| &it.name);
    let mut cidrs = [[Ip::NONE; 2]; 2];
    for spec in specs
        .iter()
        .filter(|spec| spec.kind == RemoteKind::Pods && Some(&spec.name) == name)
    {
        let host_bits = spec.prefix.max_prefix_len() - spec.prefix.prefix_len();
        let mask = Ip(u128::MAX.unbounded_shl(host_bits.into()).to_be_bytes());
        cidrs[usize::from(spec.prefix.addr().is_ipv6())] = [spec.prefix.network().into(), mask];
    }
    cidrs
}

impl Maps {
    /// The `REMOTE_*` flags of an address.
    pub(crate) fn remote_flags(&self, addr: Ip) -> Result<u32, Error> {
        Ok(self
            .ipcache
            .get(&PrefixKey { bits: 128, addr })?
            .map_or(0, |remote| remote.flags))
    }
}

impl Inspector {
    /// Prefixes of the cluster, sorted.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn remotes(&self) -> Result<Vec<RemoteRow>, Error> {
        let names = self.names(NAME_NODE)?;
        let mut rows: Vec<RemoteRow> = self
            .maps
            .ipcache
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
        pods: remote.flags & REMOTE_PODS != 0,
        is_node: remote.flags & REMOTE_NODE != 0,
        tunnel: remote.flags & REMOTE_TUNNEL != 0,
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
