//! Plans the changes of the cluster's prefixes.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use skep_abi::{IPCACHE, Ip, PrefixKey, Remote, RemoteFlags};
use skep_netmodel::{RemoteKind, RemoteSpec};

use crate::Full;
use crate::prefix::prefix_bits;

/// The prefixes in the kernel.
#[derive(Clone, Debug, Default)]
pub struct RemoteDump {
    /// `IPCACHE`.
    pub remotes: Vec<(PrefixKey, Remote)>,
    /// Names of nodes, by id.
    pub names: BTreeMap<u32, String>,
    /// Size of `IPCACHE`.
    pub capacity: u32,
}

/// Changes of the prefixes. Apply the fields in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemotePlan {
    /// Names of nodes that had no id.
    pub names: Vec<(u32, String)>,
    /// Prefixes that are new or differ.
    pub remotes: Vec<(PrefixKey, Remote)>,
    /// Prefixes to delete.
    pub removed: Vec<PrefixKey>,
    /// Ids of nodes that were removed.
    pub removed_names: Vec<u32>,
}

/// Plans the changes to exactly these prefixes. A node keeps its id as long as it has a prefix.
///
/// # Errors
/// The map is too small for the new and the stale prefixes together.
pub fn plan_remotes(specs: &[RemoteSpec], dump: &RemoteDump) -> Result<RemotePlan, Full> {
    let mut plan = RemotePlan::default();
    let mut ids: BTreeMap<&str, u32> = dump
        .names
        .iter()
        .map(|(id, name)| (name.as_str(), *id))
        .collect();
    let mut taken: BTreeSet<u32> = dump.names.keys().copied().collect();
    let mut free = (1..).filter(|id| !dump.names.contains_key(id));
    let mut wanted: BTreeMap<PrefixKey, Remote> = BTreeMap::new();

    for spec in specs {
        let id = match (spec.name.as_str(), ids.get(spec.name.as_str())) {
            // A prefix that an operator has listed belongs to no node.
            ("", _) => 0,
            (_, Some(&id)) => id,
            (name, None) => {
                let id = free.next().unwrap_or(0);
                ids.insert(name, id);
                taken.insert(id);
                plan.names.push((id, name.to_owned()));
                id
            }
        };
        wanted.insert(prefix_key(&spec.prefix), row_of(spec, id));
    }

    let current: BTreeMap<PrefixKey, Remote> = dump.remotes.iter().copied().collect();
    plan.remotes = wanted
        .iter()
        .filter(|(key, row)| current.get(*key) != Some(*row))
        .map(|(key, row)| (*key, *row))
        .collect();
    plan.removed = current
        .keys()
        .filter(|key| !wanted.contains_key(*key))
        .copied()
        .collect();
    let used: BTreeSet<u32> = wanted.values().map(|row| row.id).collect();
    plan.removed_names = taken.difference(&used).copied().collect();

    // New prefixes are written before stale ones are deleted, so both need room.
    Full::check(
        IPCACHE.name,
        dump.capacity,
        wanted.len() + plan.removed.len(),
    )?;
    Ok(plan)
}

/// The key of a prefix in `IPCACHE` or `SNAT_ADDRS`.
pub fn prefix_key(prefix: &IpNet) -> PrefixKey {
    PrefixKey {
        bits: prefix_bits(prefix),
        addr: prefix.network().into(),
    }
}

fn row_of(spec: &RemoteSpec, id: u32) -> Remote {
    let kind = match spec.kind {
        RemoteKind::Pods => RemoteFlags::PODS,
        RemoteKind::Node => RemoteFlags::NODE,
        RemoteKind::Listed => RemoteFlags::empty(),
        RemoteKind::Linked => RemoteFlags::LINKED,
    };
    let tunnel = RemoteFlags::TUNNEL.when(spec.tunnel);
    Remote {
        node: spec.node.map_or(Ip::NONE, Ip::from),
        flags: kind | tunnel,
        id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(prefix: &str, name: &str, tunnel: bool) -> RemoteSpec {
        let node = (!name.is_empty()).then(|| "192.168.0.1".parse().unwrap());
        let kind = if name.is_empty() {
            RemoteKind::Listed
        } else {
            RemoteKind::Pods
        };
        RemoteSpec {
            prefix: prefix.parse().unwrap(),
            kind,
            node,
            name: name.to_owned(),
            tunnel,
        }
    }

    fn carry_out(dump: &mut RemoteDump, plan: &RemotePlan) {
        dump.names.extend(plan.names.iter().cloned());
        dump.names.retain(|id, _| !plan.removed_names.contains(id));
        dump.remotes.retain(|(key, _)| {
            !plan.removed.contains(key) && plan.remotes.iter().all(|(new, _)| new != key)
        });
        dump.remotes.extend(&plan.remotes);
    }

    #[test]
    fn what_was_planned_needs_no_second_plan() {
        let mut dump = RemoteDump {
            capacity: 10,
            ..RemoteDump::default()
        };
        let specs = [
            spec("10.42.1.0/24", "a", false),
            spec("fd00:1::/64", "a", false),
            spec("192.0.2.0/24", "", false),
        ];
        let plan = plan_remotes(&specs, &dump).unwrap();
        assert_eq!((plan.names.len(), plan.remotes.len()), (1, 3));
        assert_eq!(
            plan.remotes
                .iter()
                .map(|(key, _)| key.bits)
                .collect::<Vec<_>>(),
            [64, 120, 120]
        );
        carry_out(&mut dump, &plan);
        assert_eq!(plan_remotes(&specs, &dump).unwrap(), RemotePlan::default());
    }

    #[test]
    fn nodes_keep_their_ids_and_give_them_back() {
        let mut dump = RemoteDump {
            capacity: 10,
            ..RemoteDump::default()
        };
        let both = [
            spec("10.42.1.0/24", "a", false),
            spec("10.42.2.0/24", "b", false),
        ];
        let plan = plan_remotes(&both, &dump).unwrap();
        carry_out(&mut dump, &plan);
        let plan = plan_remotes(
            &[
                spec("10.42.2.0/24", "b", true),
                spec("10.42.3.0/24", "c", true),
            ],
            &dump,
        )
        .unwrap();
        assert_eq!(plan.removed_names, [1]);
        assert_eq!(plan.names, [(3, "c".to_owned())]);
        assert_eq!(plan.remotes[0].1.id, 2);
        assert_eq!(plan.removed.len(), 1);
    }

    #[test]
    fn a_map_that_is_too_small_is_refused_before_anything_is_written() {
        let dump = RemoteDump {
            capacity: 1,
            ..RemoteDump::default()
        };
        let specs = [
            spec("10.42.1.0/24", "a", false),
            spec("10.42.2.0/24", "b", false),
        ];
        let full = plan_remotes(&specs, &dump).unwrap_err();
        assert_eq!(
            full.to_string(),
            "map IPCACHE holds 1 entries and needs at least 2"
        );
    }
}
