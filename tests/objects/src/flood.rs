//! A host outside the cluster that holds unauthenticated connections to the kubelet API.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use skep_testkit::Netns;
use skep_testkit::cluster::{Cluster, NODE};
use tokio_util::sync::CancellationToken;

const KUBELET_PORT: u16 = 10_250;
/// More than any port admits before authentication.
const CONNECTIONS: usize = 2_500;
/// A connection that takes this long has found the listen queue full, and is tried again.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(20);
/// The head start of the flood.
const LEAD: Duration = Duration::from_secs(2);

/// Opens idle connections, and holds them until `work` is done.
pub(crate) async fn during_flood(
    cluster: &Cluster,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let outside = Netns::existing(cluster.outside.name());
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let open = move || {
        let address = SocketAddr::from((NODE, KUBELET_PORT));
        let mut current = Vec::new();
        while current.len() < CONNECTIONS && !stop.is_cancelled() {
            current.extend(TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
        }
        current
    };
    let flood = tokio::task::spawn_blocking(move || outside.enter(open));
    tokio::time::sleep(LEAD).await;
    let done = work.await;
    drop(guard);
    let current = flood.await??;
    ensure!(
        !current.is_empty(),
        "the kubelet API accepted no connection from outside the cluster"
    );
    done.with_context(|| {
        format!(
            "during a flood of {} idle connections to the kubelet API",
            current.len()
        )
    })
}
