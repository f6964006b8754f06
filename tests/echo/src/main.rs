//! The binary in the demo's containers: an echo server and load generators.
//!
//! Built as a static binary, so that an image needs nothing but this file.

#![forbid(unsafe_code)]
#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod connect;
mod dns;
mod health;
mod load;
mod pause;
mod serve;
mod webhook;

use anyhow::Result;
use clap::{Parser, Subcommand};

/// An HTTP and UDP test server, and clients that measure it.
///
/// Example: skep-echo serve --http 8080 --udp 8080
#[derive(Parser)]
#[command(name = "skep-echo", version)]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Answer HTTP and UDP requests with the pod's name, the client's address and the request.
    Serve(serve::Args),
    /// Send requests, count answers by pod, and print the counts as JSON.
    Load(load::Args),
    /// Time connect() to several targets in turn, and print percentiles as JSON.
    Connect(connect::Args),
    /// Query DNS servers in turn, and print rates and percentiles as JSON.
    Dns(dns::Args),
    /// Answer admission and conversion reviews, and print a line for each.
    Webhook(webhook::Args),
    /// Sleep until terminated, to hold a pod's namespaces.
    Pause,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    match Args::parse().verb {
        Verb::Serve(args) => serve::run(args).await,
        Verb::Load(args) => load::run(&args).await,
        Verb::Connect(args) => connect::run(&args).await,
        Verb::Dns(args) => dns::run(&args),
        Verb::Webhook(args) => webhook::run(args).await,
        Verb::Pause => pause::run().await,
    }
}
