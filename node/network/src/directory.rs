//! Asks the server about pods that this node does not know, for `skep net flows` and `explain`.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_netstream::Client;
use skep_netstream::v1::{FindPodRequest, FindPodResponse};
use tokio::runtime::Handle;

/// How long answers are cached.
const TTL: Duration = Duration::from_secs(5);
/// Addresses of other nodes' pods that a node looks up for `skep net flows` in five seconds.
/// Further ones are shown without a name.
#[doc(alias = "limit")]
const LOOKUPS_MAX: usize = 512;

/// A cached lookup of other nodes' pods. Its methods block, so they must not be called on a worker
/// of the runtime.
pub(crate) struct PodDirectory {
    client: Client,
    runtime: Handle,
    cache: Mutex<Cache>,
}

struct Cache {
    since: Instant,
    names: HashMap<IpAddr, Option<String>>,
    /// After a failure, flows do not wait for the server again until the cache expires.
    has_failed: bool,
}

impl Cache {
    fn new() -> Self {
        Self {
            since: Instant::now(),
            names: HashMap::new(),
            has_failed: false,
        }
    }
}

impl PodDirectory {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            runtime: Handle::current(),
            cache: Mutex::new(Cache::new()),
        }
    }

    /// The pod that has an address, as `namespace/name`.
    pub(crate) fn pod_at(&self, address: IpAddr) -> Option<String> {
        let mut cache = self.cache.lock();
        if cache.since.elapsed() > TTL {
            *cache = Cache::new();
        }
        if !cache.names.contains_key(&address)
            && !cache.has_failed
            && cache.names.len() < LOOKUPS_MAX
        {
            let found = self.find(FindPodRequest {
                address: address.to_string(),
                name: String::new(),
            });
            // An unknown address gets an empty name, so `None` means that the request failed.
            cache.has_failed = found.is_none();
            cache.names.insert(
                address,
                found.map(|pod| pod.name).filter(|name| !name.is_empty()),
            );
        }
        cache.names.get(&address)?.clone()
    }

    pub(crate) fn addresses(&self, namespace: &str, name: &str) -> Vec<IpAddr> {
        let found = self.find(FindPodRequest {
            address: String::new(),
            name: format!("{namespace}/{name}"),
        });
        found
            .into_iter()
            .flat_map(|pod| pod.addresses)
            .filter_map(|text| text.parse().ok())
            .collect()
    }

    fn find(&self, request: FindPodRequest) -> Option<FindPodResponse> {
        self.runtime.block_on(self.client.find_pod(request))
    }
}
