//! Other projects' programs, from packages, that depend on details of DNS, JSON and tokens.

mod argo_cd;
mod haproxy;
mod oidc;

use std::path::Path;

use anyhow::Result;
use skep_e2e::TestFleet;
use skep_testkit::fleet::Options;

use crate::clients::tool;

/// Starts a cluster whose one node has the images of HAProxy and PyJWT.
fn start(name: &str, server_args: Vec<String>) -> Result<TestFleet> {
    let archive = tool("SKEP_ADD_ONS")?;
    let options = Options {
        nodes: 1,
        server_args,
        ..Options::default()
    };
    let test = TestFleet::start(name, options)?;
    test.fleet.load_image(Path::new(&archive))?;
    Ok(test)
}
