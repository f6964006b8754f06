//! Endpoints: the local pods.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::path::PathBuf;

use skep_abi::{Endpoint, Ip, Mac, NAME_ENDPOINT, Name, NameKey, PodNetns};
use skep_netmodel::ServiceTranslation;

use crate::Error;
use crate::error::Context as _;
use crate::inspect::Maps;
use crate::kernel::stack::in_netns;
use crate::kernel::{netlink, probe};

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
    /// Where its connections to Services are translated.
    pub translation: ServiceTranslation,
}

/// Writes a row for each address of an endpoint, with its `EP_*` flags. Addresses keep their id.
/// The name is written first, so that every id in the table has one.
pub(crate) fn upsert(maps: &Maps, spec: &EndpointSpec, flags: u32) -> Result<u32, Error> {
    let keys: Vec<Ip> = spec
        .addresses
        .iter()
        .map(|&address| address.into())
        .collect();
    let existing = read_entries(maps, &keys)?;
    let id = match existing.first() {
        Some((_, existing)) => existing.id,
        None => free_id(maps)?,
    };
    maps.names.put(
        &NameKey {
            kind: NAME_ENDPOINT,
            id,
        },
        &Name::new(&spec.pod),
    )?;
    let netns = netlink::peer_netns(spec.ifindex)
        .context(|| format!("inspect interface {}", spec.ifindex))?;
    let namespace =
        BuildHasherDefault::<DefaultHasher>::new().hash_one(spec.pod.split('/').next()) as u32;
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
        maps.endpoints.put(key, &endpoint)?;
    }
    // A namespace that is gone has no sockets.
    let cookie = in_netns(&spec.netns, probe::netns_cookie).transpose()?;
    forget_netns(maps, id, cookie)?;
    if let Some(cookie) = cookie {
        let is_per_packet = u32::from(spec.translation == ServiceTranslation::Packet);
        maps.pod_netns.put(
            &cookie,
            &PodNetns {
                endpoint: id,
                is_per_packet,
            },
        )?;
    }
    Ok(id)
}

/// Removes an endpoint; `false` if none of its addresses was known.
pub(crate) fn remove(maps: &Maps, addresses: &[IpAddr]) -> Result<bool, Error> {
    let keys: Vec<Ip> = addresses.iter().map(|&address| address.into()).collect();
    let existing = read_entries(maps, &keys)?;
    for (key, endpoint) in &existing {
        forget_netns(maps, endpoint.id, None)?;
        maps.endpoints.delete(key)?;
    }
    for (_, endpoint) in &existing {
        maps.names.delete(&NameKey {
            kind: NAME_ENDPOINT,
            id: endpoint.id,
        })?;
    }
    Ok(!existing.is_empty())
}

/// Ids of the endpoints with [`ServiceTranslation::Packet`].
pub(crate) fn per_packet(maps: &Maps) -> Result<BTreeSet<u32>, Error> {
    let pods = maps.pod_netns.dump()?.into_iter();
    Ok(pods
        .filter(|(_, pod)| pod.is_per_packet != 0)
        .map(|(_, pod)| pod.endpoint)
        .collect())
}

/// Removes the network namespaces of an endpoint, except the one with the cookie `kept`.
fn forget_netns(maps: &Maps, id: u32, kept: Option<u64>) -> Result<(), Error> {
    for (cookie, pod) in maps.pod_netns.dump()? {
        if pod.endpoint == id && Some(cookie) != kept {
            maps.pod_netns.delete(&cookie)?;
        }
    }
    Ok(())
}

fn read_entries(maps: &Maps, keys: &[Ip]) -> Result<Vec<(Ip, Endpoint)>, Error> {
    let mut existing = Vec::new();
    for key in keys {
        existing.extend(maps.endpoints.get(key)?.map(|endpoint| (*key, endpoint)));
    }
    Ok(existing)
}

/// The lowest free id.
fn free_id(maps: &Maps) -> Result<u32, Error> {
    let taken: BTreeSet<u32> = maps
        .endpoints
        .dump()?
        .into_iter()
        .map(|(_, endpoint)| endpoint.id)
        .collect();
    let free = (1..).zip(&taken).find(|(id, taken)| id != *taken);
    Ok(free.map_or(taken.len() as u32 + 1, |(id, _)| id))
}
