//! Gives `skep net` the pinned maps of a node on this machine.

mod capture;

use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use skep_net::{Capture, Maps};
use skep_observe::{ExplainContext, Inspector, Query, explain, pin_dir, v1};

struct Pinned(Inspector);

pub(crate) fn open(node: &str) -> Result<Arc<dyn Maps>> {
    let kernel = Inspector::open(&pin_dir(node)).context("open the node's maps")?;
    Ok(Arc::new(Pinned(kernel)))
}

impl Maps for Pinned {
    fn get(&self, noun: &str, query: &Query) -> Result<Option<String>> {
        if noun != "explain" {
            return Ok(skep_observe::get(&self.0, noun, query, false)?);
        }

        let text = |name: &str| query.get(name).cloned().unwrap_or_default();
        let request = v1::ExplainRequest {
            source: text("source"),
            destination: text("destination"),
            without_socket: text("without_socket") == "true",
        };
        let context = ExplainContext::default();
        let answer = explain(&self.0, &context, &|_, _| Vec::new(), &request)?;
        Ok(Some(serde_json::to_string(&answer)?))
    }

    fn delete_connections(&self, target: Option<&str>) -> Result<Vec<v1::Connection>> {
        Ok(skep_observe::delete_connections(&self.0, target)?)
    }

    fn capture<'a>(&'a self, wanted: &'a Capture) -> LocalBoxFuture<'a, Result<()>> {
        capture::run(&self.0, wanted).boxed_local()
    }
}
