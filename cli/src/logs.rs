//! `skep logs`: prints the logs of many pods, merged by timestamp.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{AsyncBufReadExt, TryStreamExt};
use jiff::Timestamp;
use kube::Client;
use serde::Deserialize;

use crate::settings::{self, default_state_dir, duration};

const EXAMPLES: &str = "\
Examples:
  skep logs --namespace shop --since 10m --grep 'timeout|refused'
  skep logs --selector app=web -f
  skep logs --since 0s -o json | jq -r .pod | sort | uniq -c

Logs of deleted pods are included, as long as their nodes have space for them (see the node's
--kept-logs-mib). Requires permission to get pods/log, in the namespace or cluster-wide.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Only this namespace [default: all].
    #[arg(long, short)]
    namespace: Option<String>,
    /// Label selector for pods, e.g. app=web,tier!=db.
    #[arg(long, short = 'l', default_value = "")]
    selector: String,
    /// Only lines that match this regular expression.
    #[arg(long, value_name = "RE")]
    grep: Option<String>,
    /// Only lines newer than this duration, e.g. 5m. 0s means all.
    #[arg(long, default_value = "1h", value_parser = duration)]
    since: Duration,
    /// Print new lines until interrupted.
    #[arg(long, short)]
    follow: bool,
    /// The format: text, or json with one object per line.
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Print the timestamp of each line.
    #[arg(long, short)]
    timestamps: bool,
    /// Path to the kubeconfig [default: the kubeconfig of cluster NAME, else ~/.kube/config].
    #[arg(long, env = "KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// The cluster's name.
    #[arg(long, default_value = "skep")]
    name: String,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    Text,
    Json,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    settings::block_on(print(args))
}

/// A line of the API server's response.
#[derive(Deserialize)]
#[serde(untagged)]
enum Line {
    Text {
        time: String,
        namespace: String,
        pod: String,
        container: String,
        text: String,
    },
    Missing {
        node: String,
        error: String,
    },
}

/// Fails if a node did not respond, so that scripts know that lines may be missing.
async fn print(args: &Args) -> Result<ExitCode> {
    let client = client(args.kubeconfig.clone(), &args.name).await?;
    let request = http::Request::get(path(args, Timestamp::now())?).body(Vec::new())?;
    let mut lines = client.request_stream(request).await?.lines();
    let mut out = std::io::stdout().lock();
    let colored = std::io::stdout().is_terminal();
    let mut code = ExitCode::SUCCESS;
    while let Some(line) = lines
        .try_next()
        .await
        .context("the API server closed the connection")?
    {
        let parsed: Line =
            serde_json::from_str(&line).with_context(|| format!("unexpected response {line:?}"))?;
        let written = match &parsed {
            Line::Missing { node, error } => {
                eprintln!("skep: failed to get logs from node {node}: {error}");
                code = ExitCode::FAILURE;
                continue;
            }
            Line::Text { .. } if args.output == Output::Json => writeln!(out, "{line}"),
            Line::Text {
                time,
                namespace,
                pod,
                container,
                text,
            } => {
                let time = if args.timestamps {
                    format!("{time} ")
                } else {
                    String::new()
                };
                let source = format!("{namespace}/{pod} {container}");
                let source = if colored { painted(&source) } else { source };
                writeln!(out, "{time}{source} | {text}")
            }
        };
        match written {
            // The reader, such as `head`, closed the pipe.
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(code),
            written => written?,
        }
    }
    Ok(code)
}

/// Returns a client for `kubeconfig`, else for the cluster `name`, else for the user's default.
pub(crate) async fn client(kubeconfig: Option<PathBuf>, name: &str) -> Result<Client> {
    let own = default_state_dir(name).join("admin.kubeconfig");
    let path = kubeconfig.or_else(|| Some(own).filter(|own| own.exists()));
    crate::admin::client(skep_kubeconfig::read(path.as_deref())?).await
}

/// Builds the request path: the log of the pod `-`, which stands for all pods.
fn path(args: &Args, now: Timestamp) -> Result<String> {
    let scope = args
        .namespace
        .as_ref()
        .map(|name| format!("/namespaces/{name}"))
        .unwrap_or_default();
    let mut query = format!(
        "follow={}&labelSelector={}",
        args.follow,
        encoded(&args.selector)
    );
    // No log is older than the Unix epoch.
    let since = now
        .checked_sub(args.since)
        .ok()
        .filter(|since| *since >= Timestamp::UNIX_EPOCH);
    if let Some(since) = since.filter(|_| !args.since.is_zero()) {
        query.push_str(&format!("&sinceTime={}", encoded(&since.to_string())));
    }
    if let Some(pattern) = &args.grep {
        query.push_str(&format!("&grep={}", encoded(pattern)));
    }
    Ok(format!("/api/v1{scope}/pods/-/log?{query}"))
}

fn encoded(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// Gives each source its own color.
fn painted(source: &str) -> String {
    let sum = source.bytes().fold(0_u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    });
    format!("\u{1b}[{}m{source}\u{1b}[0m", 31 + sum % 6)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn options_become_a_request() {
        let path = |options: &[&str]| {
            let args = Command::parse_from(["logs"].iter().chain(options)).args;
            super::path(&args, Timestamp::from_second(3600).unwrap()).unwrap()
        };
        assert_eq!(
            path(&[]),
            "/api/v1/pods/-/log?follow=false&labelSelector=&sinceTime=1970%2D01%2D01T00%3A00%3A00Z"
        );
        let all = [
            "-n", "shop", "-l", "app=web", "--grep", "a|b", "--since", "0s", "-f",
        ];
        assert_eq!(
            path(&all),
            "/api/v1/namespaces/shop/pods/-/log?follow=true&labelSelector=app%3Dweb&grep=a%7Cb"
        );
    }
}
