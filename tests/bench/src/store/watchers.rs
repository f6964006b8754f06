//! Many watchers of one key.

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use skep_etcd::etcdserverpb::watch_client::WatchClient;
use skep_etcd::etcdserverpb::watch_request::RequestUnion;
use skep_etcd::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::WITHIN;
use super::cluster::Cluster;

pub(super) const KEY: &str = "watched!";
const STREAMS: usize = 100;

/// Watchers on streams to all members. They end when this is dropped.
pub(super) struct Watchers {
    /// A stream reports when all its watchers were created, and when all have got a change.
    reports: mpsc::Receiver<()>,
    streams: JoinSet<Result<()>>,
}

impl Watchers {
    pub(super) async fn start(cluster: &Cluster, number: usize) -> Result<Watchers> {
        let (report, reports) = mpsc::channel(STREAMS);
        let mut watchers = Watchers {
            reports,
            streams: JoinSet::new(),
        };
        for connection in cluster.connect(STREAMS).await? {
            watchers
                .streams
                .spawn(watch(connection, number / STREAMS, report.clone()));
        }
        watchers.wait_for_all().await?;
        Ok(watchers)
    }

    /// Waits until each watcher has got one more response.
    pub(super) async fn wait_for_all(&mut self) -> Result<()> {
        let all = async {
            for _ in 0..STREAMS {
                tokio::select! {
                    Some(()) = self.reports.recv() => {}
                    Some(ended) = self.streams.join_next() => return ended?,
                }
            }
            Ok(())
        };
        tokio::time::timeout(WITHIN, all)
            .await
            .context("not all watchers got their response")?
    }
}

/// Ends only with an error.
async fn watch(connection: Channel, watchers: usize, report: mpsc::Sender<()>) -> Result<()> {
    let create = WatchCreateRequest {
        key: KEY.into(),
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = stream::repeat(create)
        .take(watchers)
        .chain(stream::pending());
    let mut responses = WatchClient::new(connection)
        .watch(requests)
        .await?
        .into_inner();
    let mut events = 0;
    loop {
        for _ in 0..watchers {
            let response = responses.message().await?.context("a watch stream ended")?;
            ensure!(
                !response.canceled && response.events.len() == events,
                "a watcher got {response:?}"
            );
        }
        events = 1;
        report.send(()).await?;
    }
}
