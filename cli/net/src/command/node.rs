//! `skep net node`: prefixes, routes, neighbors, BGP, encryption and settings.

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use skep_inspect::v1;

use crate::query::context::Context;
use crate::query::lookup::lookup;
use crate::table::node::{
    config, encryption, find_remotes, neighbors, remotes, routes, sessions, settings,
};

#[derive(Subcommand)]
pub(crate) enum Node {
    /// IP cache: the cluster's prefixes, their owners, and how packets reach them.
    #[command(subcommand)]
    Ipcache(Prefix),
    /// Routes to pods in the node's routing table.
    #[command(subcommand)]
    Route(List),
    /// BGP sessions, their BFD state, and the routes that they announce.
    #[command(subcommand)]
    Bgp(List),
    /// WireGuard peers: the state of the traffic to each node, and its last handshake.
    Encryption,
    /// Neighbour table: the MAC addresses of other hosts.
    #[command(subcommand)]
    Neigh(List),
    /// Datapath configuration.
    Config,
}

#[derive(Subcommand)]
pub(crate) enum Prefix {
    /// List all prefixes.
    List,
    /// Show prefixes by ADDRESS (longest prefix match), PREFIX or NODE.
    Get {
        /// The address, prefix or node to look up.
        target: String,
    },
}

#[derive(Subcommand)]
pub(crate) enum List {
    /// List all entries.
    List,
}

pub(crate) async fn run(cx: &Context, verb: &Node) -> Result<ExitCode> {
    match verb {
        Node::Ipcache(Prefix::List) => cx.list("ipcache", &[], remotes).await,
        Node::Ipcache(Prefix::Get { target }) => {
            lookup(cx, "node ipcache", Some(target), find_remotes, remotes).await
        }
        Node::Route(_) => cx.list("route", &[], routes).await,
        Node::Neigh(_) => cx.list("neigh", &[], neighbors).await,
        Node::Bgp(_) => cx.list("bgp", &[], sessions).await,
        Node::Encryption => cx.list("encryption", &[], encryption).await,
        // Nodes always differ in their addresses, so each setting is compared on its own.
        Node::Config if cx.is_cluster() => {
            cx.rows(
                async |source| Ok(settings(&source.get("config", &[]).await?)),
                config,
            )
            .await
        }
        Node::Config => {
            cx.one("config", &[], |all: &v1::Config| config(&settings(all)))
                .await
        }
    }
}
