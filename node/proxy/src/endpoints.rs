//! The endpoints of Services, and the choice among them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use skep_httproute::Target;

use crate::protocol::Ports;

/// The endpoints that an ingress proxy tries for one request. Then the response is 502.
#[doc(alias = "limit")]
const TRIES_MAX: usize = 3;

/// The endpoints of all Services, by Service and port name.
#[derive(Default)]
pub(crate) struct Endpoints(RwLock<HashMap<String, Vec<(String, Arc<Group>)>>>);

/// The endpoints of one port.
#[derive(Default)]
pub(crate) struct Group {
    /// The endpoints, sorted by their affinity cookie, which is the same in all proxies.
    all: Vec<(u64, SocketAddr)>,
    /// The round-robin counter.
    turn: AtomicUsize,
    /// The seconds that a connection may wait for the Service to wake.
    wait_s: u32,
}

/// The endpoints to try for a request, in order.
#[derive(Clone, Copy)]
pub(crate) struct Candidates {
    /// Only the first `len` are valid. An array saves an allocation for each request.
    addresses: [SocketAddr; TRIES_MAX],
    len: usize,
    wait_s: u32,
}

impl Endpoints {
    /// Replaces the endpoints of a Service. Without ports, the Service is removed.
    pub(crate) fn set(&self, service: String, ports: Ports, wait_s: u32) {
        let group = |addresses: Vec<SocketAddr>| {
            let mut all: Vec<_> = addresses
                .into_iter()
                .map(|address| (cookie(&service, address), address))
                .collect();
            all.sort_unstable();
            Arc::new(Group {
                all,
                turn: AtomicUsize::new(0),
                wait_s,
            })
        };

        let ports: Vec<_> = ports
            .into_iter()
            .map(|(name, addresses)| (name, group(addresses)))
            .collect();
        let mut services = self.0.write();
        if ports.is_empty() {
            services.remove(&service)
        } else {
            services.insert(service, ports)
        };
    }

    /// The endpoints of a target. The group is empty if the Service or its port is unknown.
    pub(crate) fn get(&self, target: &Target) -> Arc<Group> {
        let services = self.0.read();
        let port = services
            .get(&target.service)
            .and_then(|ports| ports.iter().find(|(name, _)| *name == target.port));
        port.map(|(_, group)| Arc::clone(group)).unwrap_or_default()
    }
}

fn cookie(service: &str, address: SocketAddr) -> u64 {
    hash(&format!("{service} {address}"))
}

/// A hash that is the same in all proxies and versions.
pub(crate) fn hash(text: &str) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    digest
        .as_ref()
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

impl Group {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.all.iter().map(|(_, address)| *address)
    }

    /// The position of the endpoint with an affinity cookie.
    pub(crate) fn position(&self, cookie: u64) -> Option<usize> {
        self.all
            .binary_search_by_key(&cookie, |(cookie, _)| *cookie)
            .ok()
    }

    /// The position of the endpoint for a hash, which is the same in all proxies. With rendezvous
    /// hashing, a change moves only the keys of the endpoints that come or go.
    pub(crate) fn position_of_key(&self, key: u64) -> Option<usize> {
        let score = |cookie: u64| {
            let mixed = (cookie ^ key).wrapping_mul(0xBF58_476D_1CE4_E5B9);
            (mixed ^ (mixed >> 31)).wrapping_mul(0x94D0_49BB_1331_11EB)
        };
        (0..self.all.len()).max_by_key(|index| score(self.all[*index].0))
    }

    pub(crate) fn cookie(&self, endpoint: SocketAddr) -> Option<u64> {
        self.all
            .iter()
            .find(|(_, address)| *address == endpoint)
            .map(|(cookie, _)| *cookie)
    }

    /// The endpoint at `first`, or else the next one in round-robin order, followed by fallbacks.
    pub(crate) fn next(&self, first: Option<usize>) -> Candidates {
        let first = first.unwrap_or_else(|| self.turn.fetch_add(1, Ordering::Relaxed));
        let (before, after) = self
            .all
            .split_at(first.checked_rem(self.all.len()).unwrap_or(0));
        let rotated = after.iter().chain(before).map(|(_, address)| *address);
        Candidates {
            wait_s: self.wait_s,
            ..rotated.collect()
        }
    }
}

impl Candidates {
    /// The time that is added to the connect timeout, for a Service that has to wake.
    pub(crate) fn wait(&self) -> Duration {
        skep_clock::seconds(self.wait_s)
    }
}

impl FromIterator<SocketAddr> for Candidates {
    fn from_iter<I: IntoIterator<Item = SocketAddr>>(all: I) -> Self {
        let mut addresses = [SocketAddr::from(([0; 4], 0)); TRIES_MAX];
        let len = addresses
            .iter_mut()
            .zip(all)
            .map(|(slot, address)| *slot = address)
            .count();
        Self {
            addresses,
            len,
            wait_s: 0,
        }
    }
}

impl Deref for Candidates {
    type Target = [SocketAddr];

    fn deref(&self) -> &[SocketAddr] {
        &self.addresses[..self.len]
    }
}
