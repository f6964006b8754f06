//! The addresses that pods have resolved for the domain names in policies.
//!
//! The DNS server writes them itself. With a block for each address, as in Cilium, each answer
//! would change the policy tables and wait for the daemon. Entries are per pod, so that one pod
//! displaces only those of a pod that has more. An expired entry stays, and matches only open
//! connections.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::path::Path;

use skep_abi::{
    DOMAINS, ENDPOINTS, Endpoint, Ip, NAME_POLICY, Name, RESOLVED, Resolved, ResolvedKey,
};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::kernel::clock::now_s;
use crate::kernel::pin::Pins;
use crate::kernel::table::Table;

/// The addresses that a node remembers for a pod, of names that policies allow. At the limit, it
/// forgets the eighth that has been expired and unused for longest. A node has room for 128 pods at
/// the limit; beyond that, the pod with the most addresses loses an eighth.
#[doc(alias = "limit")]
const POD_ADDRESSES_MAX: usize = 1_024;

/// Writes `RESOLVED`, for the DNS server. It needs no daemon.
#[derive(Debug)]
pub struct DomainRecorder {
    endpoints: Table<Ip, Endpoint>,
    domains: Table<Name, u32>,
    resolved: Table<ResolvedKey, Resolved>,
    /// The keys of `resolved`, by interface.
    by_pod: HashMap<u32, BTreeSet<Ip>>,
}

/// An address that a pod has resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedRow {
    /// `namespace/name` of the pod.
    pub pod: String,
    /// The last name that had the address.
    pub name: String,
    /// The address.
    pub address: IpAddr,
    /// The `domainNames` of policies that matched.
    pub patterns: Vec<String>,
    /// For how many seconds new connections are allowed; 0 if only open ones are.
    pub ttl_s: u32,
}

impl DomainRecorder {
    /// Opens a node's maps by their pins.
    ///
    /// # Errors
    /// A map is not pinned, or cannot be read.
    pub fn open(pin_dir: &Path) -> Result<Self, Error> {
        let pins = Pins::new(pin_dir);
        let resolved = Table::open(&pins, RESOLVED)?;
        let mut by_pod = HashMap::<u32, BTreeSet<Ip>>::new();
        for (key, _) in resolved.dump()? {
            by_pod.entry(key.ifindex).or_default().insert(key.addr);
        }

        Ok(Self {
            endpoints: Table::open(&pins, ENDPOINTS)?,
            domains: Table::open(&pins, DOMAINS)?,
            resolved,
            by_pod,
        })
    }

    /// Records an answer to the pod that has the address `client`, if a policy has the name. `name`
    /// is in lower case and has no final dot. Each address has its TTL in seconds.
    ///
    /// # Errors
    /// A map cannot be read or written.
    pub fn record(
        &mut self,
        client: IpAddr,
        name: &str,
        addresses: &[(IpAddr, u32)],
    ) -> Result<(), Error> {
        let wildcards = name
            .match_indices('.')
            .map(|(at, _)| format!("*{}", &name[at..]));
        let mut patterns = Vec::new();

        for pattern in [name.to_owned()].into_iter().chain(wildcards) {
            patterns.extend(self.domains.get(&Name::new(&pattern))?);
        }

        // Most names are in no policy, and need no further lookup.
        let pod = if patterns.is_empty() {
            None
        } else {
            self.endpoints.get(&client.into())?
        };
        let Some(Endpoint { ifindex, .. }) = pod else {
            return Ok(());
        };

        for &(address, ttl_s) in addresses {
            let key = ResolvedKey {
                ifindex,
                addr: address.into(),
            };
            let mut value = match self.resolved.get(&key)? {
                Some(value) => value,
                None => self
                    .make_room(ifindex, POD_ADDRESSES_MAX)
                    .map(|()| Resolved::default())?,
            };
            patterns
                .iter()
                .for_each(|&id| add(&mut value, id, now_s().saturating_add(ttl_s)));
            value.name = Name::new(name);
            match self.resolved.put(&key, &value) {
                // Expired entries stay, so the map would be full for as long as their pods run.
                Err(Error::Full(_)) => {
                    let largest = self
                        .by_pod
                        .iter()
                        .max_by_key(|(_, addresses)| addresses.len())
                        .map_or(ifindex, |(pod, _)| *pod);
                    self.make_room(largest, 1)?;
                    self.resolved.put(&key, &value)?;
                }
                written => written?,
            }
            self.by_pod.entry(ifindex).or_default().insert(key.addr);
        }
        Ok(())
    }

    /// Deletes the entries of pods that are gone.
    ///
    /// # Errors
    /// A map cannot be read or written.
    pub fn sweep(&mut self) -> Result<(), Error> {
        if self.by_pod.is_empty() {
            return Ok(());
        }

        let pods: HashSet<u32> = self
            .endpoints
            .dump()?
            .into_iter()
            .map(|(_, endpoint)| endpoint.ifindex)
            .collect();
        for (ifindex, addresses) in self.by_pod.extract_if(|ifindex, _| !pods.contains(ifindex)) {
            addresses.into_iter().try_for_each(|addr| {
                self.resolved
                    .delete(&ResolvedKey { ifindex, addr })
                    .map(drop)
            })?;
        }
        Ok(())
    }

    /// Forgets an eighth of the addresses of a pod that has at least `limit`.
    fn make_room(&mut self, ifindex: u32, limit: usize) -> Result<(), Error> {
        let Some(by_pod) = self
            .by_pod
            .get_mut(&ifindex)
            .filter(|addresses| addresses.len() >= limit)
        else {
            return Ok(());
        };

        let mut by_age = Vec::new();
        for &addr in by_pod.iter() {
            let value = self
                .resolved
                .get(&ResolvedKey { ifindex, addr })?
                .unwrap_or_default();
            by_age.push((
                value.expires_s.into_iter().fold(value.used_s, u32::max),
                addr,
            ));
        }

        by_age.sort_unstable();
        for (_, addr) in by_age.into_iter().take(by_pod.len().div_ceil(8)) {
            self.resolved.delete(&ResolvedKey { ifindex, addr })?;
            by_pod.remove(&addr);
        }
        Ok(())
    }
}

/// Extends a pattern's TTL. A new pattern replaces the one that expires first.
fn add(value: &mut Resolved, id: u32, expires_s: u32) {
    let slots = value.patterns.iter_mut().zip(&mut value.expires_s);
    if let Some((pattern, until_s)) =
        slots.min_by_key(|(pattern, until_s)| (**pattern != id, **until_s))
    {
        *until_s = if std::mem::replace(pattern, id) == id {
            expires_s.max(*until_s)
        } else {
            expires_s
        };
    }
}

impl Inspector {
    /// The addresses that the node's pods have resolved, sorted by pod and name.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn resolved(&self) -> Result<Vec<ResolvedRow>, Error> {
        let pods: HashMap<u32, String> = self
            .endpoints()?
            .into_iter()
            .map(|row| (row.ifindex, row.pod))
            .collect();
        let names = self.names(NAME_POLICY)?;
        let now_s = now_s();
        let row = |(key, value): (ResolvedKey, Resolved)| {
            let slots = value.patterns.iter().zip(value.expires_s);
            let known = slots.filter_map(|(id, expires_s)| {
                Some((names.get(id)?.strip_prefix("domain ")?, expires_s))
            });
            Some(ResolvedRow {
                pod: pods.get(&key.ifindex)?.clone(),
                name: value.name.as_str().to_owned(),
                address: key.addr.into(),
                ttl_s: known
                    .clone()
                    .map(|(_, expires_s)| expires_s.saturating_sub(now_s))
                    .max()?,
                patterns: known.map(|(pattern, _)| pattern.to_owned()).collect(),
            })
        };

        let mut rows: Vec<ResolvedRow> = self.maps[RESOLVED]
            .dump()?
            .into_iter()
            .filter_map(row)
            .collect();
        rows.sort_by(|a, b| (&a.pod, &a.name, a.address).cmp(&(&b.pod, &b.name, b.address)));
        Ok(rows)
    }

    /// The name for which a local pod has last got an address, if a policy has that name.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn resolved_name(&self, pod: IpAddr, address: IpAddr) -> Result<Option<String>, Error> {
        Ok(self
            .resolved_by(pod.into(), address.into())?
            .map(|value| value.name.as_str().to_owned()))
    }

    pub(crate) fn resolved_by(&self, pod: Ip, addr: Ip) -> Result<Option<Resolved>, Error> {
        let Some(Endpoint { ifindex, .. }) = self.maps[ENDPOINTS].get(&pod)? else {
            return Ok(None);
        };
        self.maps[RESOLVED].get(&ResolvedKey { ifindex, addr })
    }
}
