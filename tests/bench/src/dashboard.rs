//! The dashboard's pages in a cluster with many pods.

use std::path::Path;

use anyhow::Result;
use http::Method;
use skep_benchmark::Unit;

use crate::api::{IDLE_WAIT, lists, pods, wait_until_idle};
use crate::load;
use crate::report::row;
use crate::server::Server;

const OVERVIEW: &str = "/ui/";

/// Times from a request to the end of its page, in milliseconds.
pub(crate) async fn run(skep: &Path, count: usize, connections: usize) -> Result<()> {
    let server = Server::start(skep).await?;
    let mut connections = server.endpoint()?.connect_all(connections).await?;
    wait_until_idle(&mut connections[0]).await?;
    load::run(&server, &connections, (0, count), |number| pods().write(Method::POST, number, "")).await?;
    tokio::time::sleep(IDLE_WAIT).await;
    for (metric, path) in [("dashboard_overview", OVERVIEW), ("dashboard_pods", "/ui/pods")] {
        row("", metric, Unit::Milliseconds, &lists(&mut connections[0], path).await?.1);
    }
    Ok(())
}
