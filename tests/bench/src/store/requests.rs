//! Puts and gets of many clients, each of which has one request at a time.

use anyhow::{Result, ensure};
use bytes::Bytes;
use skep_etcd::etcdserverpb::kv_client::KvClient;
use skep_etcd::etcdserverpb::{PutRequest, RangeRequest};
use tonic::transport::Channel;

use super::cluster::Cluster;
use crate::load::{self, LoadResult};

const VALUE_BYTES: usize = 256;
/// Values are slices of this many random bytes, so that adjacent values do not compress.
const RANDOM_BYTES: usize = 1 << 20;
/// Gets read the keys with the numbers below this.
const KEYS_READ: usize = 10_000;
/// A prime stride between the keys that are read.
const STRIDE: usize = 7919;

#[derive(Clone, Copy)]
pub(super) enum Verb {
    /// A put of a new key.
    Put,
    Get,
}

/// The clients of a store.
pub(super) struct Clients {
    random: Bytes,
    /// The number of the next new key.
    next: usize,
}

impl Clients {
    pub(super) fn new() -> Clients {
        Clients {
            random: rand::random_iter::<u8>()
                .take(RANDOM_BYTES + VALUE_BYTES)
                .collect(),
            next: 0,
        }
    }

    /// Writes the keys that gets read.
    pub(super) async fn fill(&mut self, cluster: &Cluster) -> Result<()> {
        self.send(cluster, &cluster.connect(256).await?, Verb::Put, KEYS_READ)
            .await
            .map(drop)
    }

    /// Sends a number of requests, with a client for each of the connections.
    pub(super) async fn send(
        &mut self,
        cluster: &Cluster,
        connections: &[Channel],
        verb: Verb,
        count: usize,
    ) -> Result<LoadResult> {
        let from = self.next;
        let random = self.random.clone();
        if let Verb::Put = verb {
            self.next += count;
        }
        let clients = connections.iter().cloned().map(KvClient::new);
        load::run_with(
            cluster,
            clients,
            (from, from + count),
            move |mut client, number| {
                let at = number * VALUE_BYTES % RANDOM_BYTES;
                let value = random.slice(at..at + VALUE_BYTES);
                async move {
                    match verb {
                        Verb::Put => drop(
                            client
                                .put(PutRequest {
                                    key: key(number),
                                    value,
                                    ..Default::default()
                                })
                                .await?,
                        ),
                        Verb::Get => {
                            let request = RangeRequest {
                                key: key(number * STRIDE % KEYS_READ),
                                ..Default::default()
                            };
                            let found = client.range(request).await?.into_inner().kvs;
                            ensure!(
                                matches!(&found[..], [kv] if kv.value.len() == VALUE_BYTES),
                                "a get found {found:?}"
                            );
                        }
                    }
                    Ok(client)
                }
            },
        )
        .await
    }

    /// Writes one key.
    pub(super) async fn put(&self, connection: Channel, key: &'static str) -> Result<()> {
        let request = PutRequest {
            key: key.into(),
            value: self.random.slice(..VALUE_BYTES),
            ..Default::default()
        };
        KvClient::new(connection).put(request).await?;
        Ok(())
    }
}

fn key(number: usize) -> Bytes {
    format!("{number:08}").into()
}
