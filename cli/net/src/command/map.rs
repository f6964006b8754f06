//! `skep net map`: the eBPF maps and their entries.

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

use super::{events, top};
use crate::query::context::Context;
use crate::table::ebpf::{entries, maps};

#[derive(Subcommand)]
pub(crate) enum Map {
    /// List all maps.
    List,
    /// Search the maps in the terminal, and step from a Service to its entries.
    Browse(top::BrowseArgs),
    /// Show the entries of one map.
    Get {
        /// The map's name.
        map: String,
    },
    /// Follow changes until interrupted.
    Events {
        /// The map's name [default: all maps that only the daemon writes].
        map: Option<String>,
    },
}

pub(crate) async fn run(cx: &Context, verb: &Map) -> Result<ExitCode> {
    match verb {
        Map::Browse(args) => top::browse(cx, args).await,
        Map::List => cx.list("map", &[], maps).await,
        Map::Get { map } => cx.list("entries", &[("map", map)], entries).await,
        Map::Events { map } => events::follow(cx, map.as_deref()).await,
    }
}
