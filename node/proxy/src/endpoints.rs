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

/// By Service and port name.
#[derive(Default)]
pub(crate) struct Endpoints(RwLock<HashMap<String, Vec<(String, Arc<Group>)>>>);

/// The endpoints of one port.
#[derive(Default)]
pub(crate) struct Group {
    /// Each with the value of its affinity cookie, which is the same in all proxies. Sorted by
    /// that.
    all: Vec<(u64, SocketAddr)>,
    turn: AtomicUsize,
    /// The seconds that a connection may wait for the Service to wake.
    wait_s: u32,
}

/// The endpoints to try for a request, in order, their number, and their group's `wait_s`.
#[derive(Clone, Copy)]
pub(crate) struct Candidates([SocketAddr; TRIES_MAX], usize, u32);

impl Endpoints {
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
        let Candidates(addresses, len, _) = after
            .iter()
            .chain(before)
            .map(|(_, address)| *address)
            .collect();
        Candidates(addresses, len, self.wait_s)
    }
}

impl Candidates {
    /// The addition to the connect timeout.
    pub(crate) fn wait(&self) -> Duration {
        skep_clock::seconds(self.2)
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
        Self(addresses, len, 0)
    }
}

impl Deref for Candidates {
    type Target = [SocketAddr];

    fn deref(&self) -> &[SocketAddr] {
        &self.0[..self.1]
    }
}
