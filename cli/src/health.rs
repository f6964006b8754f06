//! Readiness checks of the daemons, for systemd and for the commands that manage a machine.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The node's health endpoint, which reports whether the eBPF maps are in sync with the API.
pub(crate) const NODE_HEALTH: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 10249);

/// Checks that the server of a kubeconfig is ready.
pub(crate) async fn check_api(kubeconfig: &Path) -> Result<()> {
    let request = http::Request::get("/readyz").body(Vec::new())?;
    let client = crate::admin::client(skep_kubeconfig::read(Some(kubeconfig))?).await?;
    client
        .request_text(request)
        .await
        .map(drop)
        .context("get /readyz")
}

/// Checks that the local node has written all Services to the kernel.
pub(crate) async fn check_datapath() -> Result<()> {
    let mut stream = TcpStream::connect(NODE_HEALTH)
        .await
        .context("the node is still starting")?;
    stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.take(4096).read_to_string(&mut response).await?;
    // As with kube-proxy, the status is also 200 before the first sync.
    let is_synced =
        response.split(' ').nth(1) == Some("200") && !response.contains(r#""lastUpdated": """#);
    ensure!(is_synced, "Services are not synced to the kernel");
    Ok(())
}
