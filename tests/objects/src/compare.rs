//! Sends the same requests to Skep and to kube-apiserver, and compares the results (ADR 304).
//!
//! [`run`] is the entry. The operations come from kube-apiserver's OpenAPI document, and their
//! parameters and bodies from `compare/requests.yaml`. Then each kind gets generated objects and
//! updates. Each difference is a line, which a pattern in `compare/differences.txt` must match.

mod difference;
mod generated;
mod operation;
mod servers;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use futures::StreamExt as _;
use regex::RegexSet;

use self::operation::{Requests, Resource};
use self::servers::Servers;
use crate::schema::Schemas;

/// Resources that are compared at once. Most of the time goes to watches that wait for their end.
const CONCURRENCY: usize = 8;
/// Generated objects per kind. The list of differences is complete for this number.
const OBJECTS: usize = 40;

/// Send the same requests to Skep and to kube-apiserver, and compare the responses and the stored
/// objects.
///
/// Prints the differences that tests/objects/compare/differences.txt does not list, and the listed
/// ones that no longer occur. The exit code is 1 if there are any.
///
/// Example: ./x compare api pods 'deployments*'
#[derive(clap::Parser)]
#[command(bin_name = "./x compare api")]
pub struct Options {
    /// Compare only these resources, such as `pods` or `*.apps`. `paths` is everything that is not
    /// a resource.
    resources: Vec<String>,
    /// Generated objects per kind. Pods get ten times as many.
    #[arg(long, default_value_t = OBJECTS)]
    objects: usize,
    /// The seed of the generator.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Also compare which fields the refusals of generated objects name.
    #[arg(long)]
    causes: bool,
    /// Also print the listed differences.
    #[arg(long)]
    all: bool,
    #[arg(long, hide = true)]
    skep: PathBuf,
    #[arg(long, hide = true)]
    apiserver: PathBuf,
    /// The directory of the etcd binary.
    #[arg(long, hide = true)]
    etcd: PathBuf,
}

/// Starts both servers and compares them. The working directory must be the checkout.
///
/// # Errors
/// A difference is not listed, a listed one does not occur, or a server fails or panics.
pub fn run(options: &Options) -> Result<()> {
    let read =
        |name| std::fs::read_to_string(format!("tests/objects/compare/{name}")).context(name);
    let requests: Requests =
        serde_saphyr::from_str(&read("requests.yaml")?).context("parse requests.yaml")?;
    let listed = read("differences.txt")?;
    let patterns: Vec<&str> = listed
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (summary, mut lines) = runtime.block_on(compare(options, &requests))?;
    lines.sort();
    lines.dedup();
    let set = globs(&patterns)?;
    let mut is_used = vec![false; patterns.len()];
    let mut unlisted = 0;
    for line in &lines {
        let matches = set.matches(line);
        matches.iter().for_each(|index| is_used[index] = true);
        unlisted += usize::from(!matches.matched_any());
        if options.all || !matches.matched_any() {
            println!("{line}");
        }
    }
    let is_whole = options.resources.is_empty() && options.objects == OBJECTS && options.seed == 0;
    let stale: Vec<_> = patterns
        .iter()
        .zip(is_used)
        .filter(|(_, is_used)| is_whole && !is_used)
        .collect();
    stale
        .iter()
        .for_each(|(pattern, _)| println!("no longer occurs: {pattern}"));
    eprintln!("{summary}, {} listed differences", lines.len() - unlisted);
    ensure!(
        unlisted == 0 && stale.is_empty(),
        "{unlisted} differences are not listed, {} are gone",
        stale.len()
    );
    Ok(())
}

/// Returns how much was compared, and the differences.
async fn compare(options: &Options, requests: &Requests) -> Result<(String, Vec<String>)> {
    let servers = Servers::start(options).await?;
    let mut resources = Resource::discover(&servers, requests).await?;
    let schemas = Schemas::discover(servers.upstream()).await?;
    let selected = globs(&options.resources)?;
    resources.retain(|resource| selected.is_empty() || selected.is_match(&resource.name));
    ensure!(
        !resources.is_empty(),
        "no resource matches {:?}",
        options.resources
    );
    let servers = &servers;
    let schemas = &schemas;
    let mut lines: Vec<Vec<String>> = Vec::new();
    // Discovery comes first, before the comparisons of CRDs and APIServices add groups to it.
    let groups: (Vec<_>, Vec<_>) = resources
        .iter()
        .partition(|resource| resource.name == "paths");
    for group in <[_; 2]>::from(groups) {
        let compared = futures::stream::iter(group).map(|resource: &Resource| async move {
            let failed = |error: anyhow::Error| {
                vec![format!("{} => not compared: {error:#}", resource.name)]
            };
            let operations = resource
                .compare(servers, requests, schemas)
                .await
                .unwrap_or_else(failed);
            let objects = generated::compare(servers, resource, requests, schemas, options).await;
            [operations, objects.unwrap_or_else(failed)].concat()
        });
        lines.extend(
            compared
                .buffer_unordered(CONCURRENCY)
                .collect::<Vec<_>>()
                .await,
        );
    }
    servers.check_logs()?;
    let operations: usize = resources.iter().map(Resource::operation_count).sum();
    Ok((
        format!(
            "{operations} operations, {} requests to each server",
            servers.sent.get()
        ),
        lines.concat(),
    ))
}

/// Patterns for whole lines, in which `*` is any text and `(a|b)` is one of several.
fn globs(patterns: &[impl AsRef<str>]) -> Result<RegexSet> {
    let regex = |glob: &str| {
        let escaped = regex::escape(glob).replace(r"\*", ".*");
        format!(
            "^{}$",
            escaped
                .replace(r"\(", "(?:")
                .replace(r"\|", "|")
                .replace(r"\)", ")")
        )
    };
    #[expect(
        clippy::disallowed_methods,
        reason = "the patterns are in the repository"
    )]
    Ok(RegexSet::new(
        patterns.iter().map(|pattern| regex(pattern.as_ref())),
    )?)
}
