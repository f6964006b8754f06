//! Endpoints: the local pods.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use skep_abi::{
    ConfigFlags, ENDPOINTS, Endpoint, EndpointFlags, Ip, Mac, NAME_ENDPOINT, NAMES, Name, NameKey,
    POD_NETNS, POD_VETHS, PodNetns,
};
use skep_netmodel::ServiceTranslation;
use skep_tables::namespace_hash;

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::pin::Pins;
use crate::kernel::stack::in_netns;
use crate::kernel::{netlink, probe};
use crate::loader::attach;
use crate::maps::Maps;

/// A local pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointSpec {
    /// The addresses, of one family or both.
    pub addresses: Vec<IpAddr>,
    /// Interface index of the host side of its veth.
    pub ifindex: u32,
    /// MAC address of the host side.
    pub host_mac: Mac,
    /// MAC address of the pod's side.
    pub pod_mac: Mac,
    /// `namespace/name`.
    pub pod: String,
    /// The path of its network namespace.
    pub netns: PathBuf,
    /// Where its connections to Services are translated. For a chained pod,
    /// [`Datapath::sync_per_packet_pods`] decides that instead.
    pub translation: ServiceTranslation,
    /// Whether it is a chained pod that needs nothing from the host stack but routing.
    pub may_bypass: bool,
}

impl Datapath {
    /// Adds or changes a local pod. Returns its id, which stays the same for an address. Call it in
    /// the node's network namespace.
    ///
    /// # Errors
    /// The pod's interface is gone, or a map cannot be written.
    pub fn upsert_endpoint(&self, spec: &EndpointSpec) -> Result<u32, Error> {
        self.with_growth(|state, inspector| {
            let enforced = spec
                .addresses
                .iter()
                .filter_map(|address| state.enforced.get(address));
            let flags = enforced.copied().collect::<EndpointFlags>()
                | EndpointFlags::MAY_BYPASS.when(spec.may_bypass);
            if !state.config.flags.contains(ConfigFlags::CHAINED) {
                let is_per_packet = spec.translation == ServiceTranslation::Packet;
                return upsert(&inspector.maps, spec, flags, Some(is_per_packet));
            }

            let is_wanted = |all: &HashSet<_>| spec.addresses.iter().any(|it| all.contains(it));
            let is_per_packet = state.per_packet.as_ref().map(is_wanted);
            if let Some(&address) = spec.addresses.first() {
                inspector.maps[POD_VETHS].put(&spec.ifindex, &address.into())?;
            }
            upsert(&inspector.maps, spec, flags, is_per_packet)
        })
    }

    /// Removes a local pod with all its addresses and connections; `false` if none was known.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn remove_endpoint(&self, addresses: &[IpAddr]) -> Result<bool, Error> {
        let one_at_a_time = self.state();
        let was_known = remove(&self.inspect().maps, addresses)?;
        drop(one_at_a_time);
        addresses
            .iter()
            .try_for_each(|address| self.sweep_connections(Some(*address)))?;
        Ok(was_known)
    }

    /// Leaves the sockets of the chained pods with these addresses to their veths' programs.
    pub(super) fn sync_per_packet_endpoints(&self, wanted: &HashSet<IpAddr>) -> Result<(), Error> {
        let mut state = self.state();
        state.per_packet = Some(wanted.clone());
        let kernel = self.inspect();
        let keys: Vec<Ip> = wanted.iter().map(|&address| address.into()).collect();
        let endpoints = read_entries(&kernel.maps, &keys)?;
        let ids: HashSet<u32> = endpoints.iter().map(|(_, endpoint)| endpoint.id).collect();

        for (cookie, pod) in kernel.maps[POD_NETNS].dump()? {
            let is_per_packet = u32::from(ids.contains(&pod.endpoint));
            if pod.is_per_packet != is_per_packet {
                let changed = PodNetns {
                    is_per_packet,
                    ..pod
                };
                kernel.maps[POD_NETNS].put(&cookie, &changed)?;
            }
        }
        Ok(())
    }

    /// Whether tc programs are filters, which need the qdisc `clsact`, because there is no tcx.
    pub const fn uses_tc_filters(&self) -> bool {
        self.pins.clsact.is_some()
    }

    /// Attaches the programs to the host side of a pod's veth. Idempotent.
    ///
    /// # Errors
    /// The interface is gone, or the kernel rejects a program.
    pub fn attach_pod_interface(&self, ifindex: u32) -> Result<(), Error> {
        let state = self.state();
        // During a migration, pods keep the programs of the earlier version.
        if state.migration.is_some() && attach::has_pod(&self.pins, ifindex)? {
            return Ok(());
        }

        // A new attachment waits for an RCU grace period, which must not delay all other updates.
        let programs = Arc::clone(&state.programs);
        drop(state);
        attach::attach_pod(&self.pins, &programs, ifindex)?;
        if self.is_chained() {
            attach::retain_foreign_pods(&self.pins, |other| other != ifindex)?;
        }
        let state = self.state();
        if Arc::ptr_eq(&programs, &state.programs) {
            return Ok(());
        }

        // A map was resized meanwhile.
        attach::attach_pod(&self.pins, &state.programs, ifindex)
    }

    /// Detaches the programs of a pod's veth, which may be gone already. If it is not, this waits
    /// for RCU grace periods.
    ///
    /// # Errors
    /// A link cannot be detached, or its pin removed.
    pub fn detach_pod_interface(&self, ifindex: u32) -> Result<(), Error> {
        attach::detach_pod(&self.pins, ifindex)
    }
}

/// Writes a row for each address of an endpoint, with its flags. Addresses keep their id.
/// The name is written first, so that every id in the table has one. Without `is_per_packet`, the
/// pod's translation stays as it is.
fn upsert(
    maps: &Maps,
    spec: &EndpointSpec,
    flags: EndpointFlags,
    is_per_packet: Option<bool>,
) -> Result<u32, Error> {
    let keys: Vec<Ip> = spec
        .addresses
        .iter()
        .map(|&address| address.into())
        .collect();
    let existing = read_entries(maps, &keys)?;
    for (_, earlier) in existing.iter().filter(|(_, it)| it.ifindex != spec.ifindex) {
        maps[POD_VETHS].delete(&earlier.ifindex)?;
    }
    let id = match existing.first() {
        Some((_, existing)) => existing.id,
        None => free_id(maps)?,
    };

    maps[NAMES].put(
        &NameKey {
            kind: NAME_ENDPOINT,
            id,
        },
        &Name::new(&spec.pod),
    )?;

    let netns = netlink::peer_netns(spec.ifindex)
        .context(|| format!("inspect interface {}", spec.ifindex))?;
    let namespace = namespace_hash(spec.pod.split('/').next().unwrap_or_default());
    let host_mac = spec.host_mac;
    let pod_mac = spec.pod_mac;
    let endpoint = Endpoint {
        ifindex: spec.ifindex,
        id,
        host_mac,
        pod_mac,
        flags,
        netns,
        namespace,
    };

    for key in &keys {
        maps[ENDPOINTS].put(key, &endpoint)?;
    }

    // A namespace that is gone has no sockets.
    let cookie = in_netns(&spec.netns, probe::netns_cookie).transpose()?;
    forget_netns(maps, id, cookie)?;
    if let Some(cookie) = cookie {
        let current = maps[POD_NETNS].get(&cookie)?.unwrap_or_default();
        let is_per_packet = is_per_packet.map_or(current.is_per_packet, u32::from);
        maps[POD_NETNS].put(
            &cookie,
            &PodNetns {
                endpoint: id,
                is_per_packet,
            },
        )?;
    }
    Ok(id)
}

/// Detaches the programs of all endpoints, and removes those.
pub(super) fn remove_all(pins: &Pins, kernel: &Inspector) -> Result<(), Error> {
    for row in kernel.endpoints()? {
        attach::detach_pod(pins, row.ifindex)?;
        remove(&kernel.maps, &[row.address])?;
    }
    Ok(())
}

/// Removes an endpoint; `false` if none of its addresses was known.
fn remove(maps: &Maps, addresses: &[IpAddr]) -> Result<bool, Error> {
    let keys: Vec<Ip> = addresses.iter().map(|&address| address.into()).collect();
    let existing = read_entries(maps, &keys)?;
    for (key, endpoint) in &existing {
        forget_netns(maps, endpoint.id, None)?;
        maps[ENDPOINTS].delete(key)?;
        maps[POD_VETHS].delete(&endpoint.ifindex)?;
    }
    for (_, endpoint) in &existing {
        maps[NAMES].delete(&NameKey {
            kind: NAME_ENDPOINT,
            id: endpoint.id,
        })?;
    }
    Ok(!existing.is_empty())
}

/// Removes the network namespaces of an endpoint, except the one with the cookie `kept`.
fn forget_netns(maps: &Maps, id: u32, kept: Option<u64>) -> Result<(), Error> {
    for (cookie, pod) in maps[POD_NETNS].dump()? {
        if pod.endpoint == id && Some(cookie) != kept {
            maps[POD_NETNS].delete(&cookie)?;
        }
    }
    Ok(())
}

fn read_entries(maps: &Maps, keys: &[Ip]) -> Result<Vec<(Ip, Endpoint)>, Error> {
    let mut existing = Vec::new();
    for key in keys {
        existing.extend(maps[ENDPOINTS].get(key)?.map(|endpoint| (*key, endpoint)));
    }
    Ok(existing)
}

/// The lowest free id.
fn free_id(maps: &Maps) -> Result<u32, Error> {
    let taken: BTreeSet<u32> = maps[ENDPOINTS]
        .dump()?
        .into_iter()
        .map(|(_, endpoint)| endpoint.id)
        .collect();
    let free = (1..).zip(&taken).find(|(id, taken)| id != *taken);
    Ok(free.map_or(taken.len() as u32 + 1, |(id, _)| id))
}
