//! `kubectl skep`: the commands `skep net` and `skep cluster`, for machines that run no node.

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use skep_net::{ClusterArgs, NetArgs, completion, plugin};

/// Inspect the network of a cluster that runs Skep.
#[derive(Parser)]
#[command(name = "skep", version, propagate_version = true)]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Inspect the network of the cluster or of one node, and find out why a connection fails.
    Net(Box<NetArgs>),
    /// Link clusters, so that a Service can have backends in several.
    Cluster(Box<ClusterArgs>),
}

fn main() -> ExitCode {
    let words = Vec::from_iter(std::env::args_os());
    let link = plugin::Link::of(&words).unwrap_or(plugin::Link::Plugin);
    let words = link.expand(&Args::command(), words);
    if words.get(1).is_some_and(|verb| verb == completion::VERB) {
        completion::run(Args::command(), &words[2..]);
        return ExitCode::SUCCESS;
    }

    let outcome = match Args::parse_from(words).verb {
        Verb::Net(args) => skep_net::run(*args, None),
        Verb::Cluster(args) => skep_net::run_cluster(&args),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("skep: {}", skep_net::describe(&error));
        ExitCode::FAILURE
    })
}
