//! The commands that list a node's tables, and how their rows are merged across nodes.

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use skep_observe::v1;

use super::command::{Lookup, Map, Node, Policy, Prefix, Prog, Service};
use super::context::{Context, Rows};
use super::merge::Row;
use super::source::Source;
use super::{Text, cluster, conntrack, events, find, policy, preview, table};

impl Row for v1::Service {
    const LOCAL: &[&str] = &["id", "base", "row", "service_id"];
    const SUMMED: &[&str] = &["open"];
    // Only the pod's own node knows its name.
    const GREATEST: &[&str] = &["pod"];
    const UNORDERED: &[&str] = &["backends", "sources"];
}

impl Row for v1::Backend {
    const LOCAL: &[&str] = v1::Service::LOCAL;
    const SUMMED: &[&str] = v1::Service::SUMMED;
    const GREATEST: &[&str] = v1::Service::GREATEST;
}

impl Row for v1::ServiceStats {
    const LOCAL: &[&str] = &["buckets"];
    const SUMMED: &[&str] = &["connections", "refused", "retransmits", "open"];
    const GREATEST: &[&str] = &["connect_latency_us", "ejected"];
}

impl Row for v1::Maglev {
    const UNORDERED: &[&str] = &["shares"];
}

impl Row for v1::PolicyRow {
    const LOCAL: &[&str] = &["subject_id", "peer_id"];
    const SUMMED: &[&str] = &["hits"];
}

impl Row for v1::Identity {
    const LOCAL: &[&str] = &["id", "namespace_id"];
    const GREATEST: &[&str] = &["enforced"];
}

// A sum would hide which node drops.
impl Row for v1::Counter {
    const RANK: Option<&str> = Some("packets");
}

impl Row for v1::Map {
    const LOCAL: &[&str] = &["id"];
    const GREATEST: &[&str] = &["entries", "memory_bytes"];
}

impl Row for v1::Program {
    const LOCAL: &[&str] = &["id"];
    const SUMMED: &[&str] = &["run_count", "run_time_ns"];
}

impl Row for table::Setting {}
impl Row for v1::Affinity {}
impl Row for v1::BgpSession {}
impl Row for v1::Config {}
impl Row for v1::Connection {}
impl Row for v1::ConnectionStats {}
impl Row for v1::Difference {}
impl Row for v1::EncryptionPeer {}
impl Row for v1::Endpoint {}
impl Row for v1::Entry {}
impl Row for v1::Neighbour {}
impl Row for v1::Remote {}
impl Row for v1::Resolved {}
impl Row for v1::Route {}
impl Row for v1::Status {}

pub(super) async fn status(cx: &Context) -> Result<ExitCode> {
    if !cx.is_cluster() {
        return cx.one("status", &[], table::status).await;
    }
    let nodes = cx.each(async |source| source.status().await).await?;
    let rows: Vec<_> = nodes
        .into_iter()
        .map(|(node, status)| v1::Status { node, ..status })
        .collect();
    cx.out.rows(&rows, table::statuses)
}

pub(super) async fn drops(cx: &Context) -> Result<ExitCode> {
    // Only a tenant gets the drops of a namespace.
    if let Some(namespace) = cx.namespace()
        && (!matches!(cx.chosen().await?, None | Some(Source::Remote(_)))
            || !matches!(cx.tenant("").await, Ok(Some(_))))
    {
        eprintln!(
            "skep: showing all namespaces: see skep net flows --since 1h --verdict dropped -n {namespace}"
        );
    }
    let read = async |source: &Source| {
        let mut rows: Vec<v1::Counter> = source.get("drops", &[]).await?;
        rows.sort_by_key(|row| std::cmp::Reverse(row.packets));
        anyhow::Ok(rows)
    };
    cx.rows(read, policy::drops).await
}

pub(super) async fn service(cx: &Context, verb: &Service) -> Result<ExitCode> {
    match verb {
        Service::List => {
            // Nodes may differ only in the backends.
            let brief = cx.out.is_table() && !cx.is_cluster();
            cx.rows(async |source| source.services(brief).await, table::services)
                .await
        }
        Service::Get { target } => {
            let read = async |source: &Source| {
                // Saves bandwidth. An older node ignores it.
                let name = cx.target().filter(|target| find::is_service_name(target));
                let rows = source
                    .get(
                        "service",
                        name.as_deref().map(|name| ("prefix", name)).as_slice(),
                    )
                    .await?;
                match cx.target() {
                    Some(target) => find::services(rows, &target),
                    None => Ok(rows),
                }
            };
            let found = cx.collect(read).await?;
            let code = show_found(cx, "service", Some(target), &found, table::service_details)?;
            if found.rows.is_empty() {
                eprintln!(
                    "skep: check the namespace (-n); headless and ExternalName Services exist only in DNS"
                );
            } else if cx.out.allows_notes() {
                super::check::diagnose(cx, &found.rows).await;
            }
            Ok(code)
        }
        Service::Stats => cx.list("service-stats", &[], table::service_stats).await,
        Service::History { target } => cluster::history(cx, target).await,
        Service::Maglev(Lookup::List) => cx.list("maglev", &[], table::maglev).await,
        Service::Maglev(verb) => {
            lookup(
                cx,
                "service maglev",
                verb.target(),
                find::maglev,
                table::maglev_details,
            )
            .await
        }
        Service::Affinity(verb) => {
            lookup(
                cx,
                "service affinity",
                verb.target(),
                conntrack::find_clients,
                conntrack::affinity,
            )
            .await
        }
    }
}

pub(super) async fn policy(cx: &Context, verb: &Policy) -> Result<ExitCode> {
    match verb {
        Policy::Rules(verb) => {
            let read = async |source: &Source| {
                let identities: Vec<v1::Identity> = if cx.target.is_some() {
                    source.get("identity", &[]).await?
                } else {
                    Vec::new()
                };
                let rows = source.get("policy", &[]).await?;
                anyhow::Ok(matching(cx, rows, |rows, target| {
                    policy::find_rows(rows, &identities, target)
                }))
            };
            show_found(
                cx,
                "policy",
                verb.target(),
                &cx.collect(read).await?,
                policy::rows,
            )
        }
        Policy::Identity(verb) => {
            lookup(
                cx,
                "policy identity",
                verb.target(),
                policy::find_identities,
                policy::identities,
            )
            .await
        }
        Policy::Fqdn(verb) => {
            lookup(
                cx,
                "policy fqdn",
                verb.target(),
                policy::find_resolved,
                policy::resolved,
            )
            .await
        }
        Policy::Preview(args) => preview::preview(cx, args).await,
        Policy::Suggest(args) => preview::suggest(cx, args).await,
    }
}

pub(super) async fn node(cx: &Context, verb: &Node) -> Result<ExitCode> {
    match verb {
        Node::Ipcache(Prefix::List) => cx.list("ipcache", &[], table::remotes).await,
        Node::Ipcache(Prefix::Get { target }) => {
            lookup(
                cx,
                "node ipcache",
                Some(target),
                find::remotes,
                table::remotes,
            )
            .await
        }
        Node::Route(_) => cx.list("route", &[], table::routes).await,
        Node::Neigh(_) => cx.list("neigh", &[], table::neighbours).await,
        Node::Bgp(_) => cx.list("bgp", &[], table::sessions).await,
        Node::Encryption => cx.list("encryption", &[], table::encryption).await,
        // Nodes always differ in their addresses, so each setting is compared on its own.
        Node::Config if cx.is_cluster() => {
            cx.rows(
                async |source| Ok(table::settings(&source.get("config", &[]).await?)),
                table::config,
            )
            .await
        }
        Node::Config => {
            cx.one("config", &[], |config: &v1::Config| {
                table::config(&table::settings(config))
            })
            .await
        }
    }
}

pub(super) async fn map(cx: &Context, verb: &Map) -> Result<ExitCode> {
    match verb {
        Map::Browse(args) => super::top::browse(cx, args).await,
        Map::List => cx.list("map", &[], table::maps).await,
        Map::Get { map } => cx.list("entries", &[("map", map)], table::entries).await,
        Map::Events { map } => events::follow(cx, map.as_deref()).await,
    }
}

pub(super) async fn prog(cx: &Context, verb: &Prog) -> Result<ExitCode> {
    match verb {
        Prog::List => cx.list("prog", &[], table::programs).await,
        Prog::Stats { interval } => {
            let ms = format!("{:.0}", interval.max(0.0) * 1e3);
            cx.list("prog-stats", &[("interval_ms", &ms)], table::program_stats)
                .await
        }
        Prog::Debug => cx.source().await?.debug(&cx.out).await,
    }
}

pub(super) async fn verify(cx: &Context, repair: bool, yes: bool) -> Result<ExitCode> {
    let can_repair = matches!(cx.chosen().await?, Some(Source::Daemon(_)));
    ensure!(
        !repair || can_repair,
        "repair requires the local daemon: run this command on the node"
    );
    let found = cx
        .collect::<v1::Difference>(async |source| source.get("verify", &[]).await)
        .await?;
    cx.show(&found, policy::differences)?;
    let mut differences = found.rows;
    if repair && !differences.is_empty() && (yes || confirm()?) {
        differences = cx.source().await?.repair().await?;
        cx.out.rows(&differences, policy::differences)?;
    }
    Ok(if differences.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs `list`, or `get` if there is a target. The command's last word is its noun.
pub(super) async fn lookup<T: Row>(
    cx: &Context,
    command: &str,
    target: Option<&str>,
    find: fn(Vec<T>, &str) -> Vec<T>,
    table: fn(&[T]) -> Text,
) -> Result<ExitCode> {
    let noun = command.rsplit(' ').next().unwrap_or(command);
    let found = cx
        .collect(async |source| Ok(matching(cx, source.get(noun, &[]).await?, find)))
        .await?;
    show_found(cx, command, target, &found, table)
}

/// Prints rows, or fails if a target has none.
pub(super) fn show_found<T: Row>(
    cx: &Context,
    command: &str,
    target: Option<&str>,
    found: &Rows<T>,
    table: fn(&[T]) -> Text,
) -> Result<ExitCode> {
    if let Some(target) = target.filter(|_| found.rows.is_empty()) {
        let noun = command.rsplit(' ').next().unwrap_or(command);
        eprintln!("skep: no {noun} {target} in the kernel's tables: see skep net {command} list");
        return Ok(ExitCode::FAILURE);
    }
    cx.show(found, table)
}

/// The rows of the target. A bare word is first tried as the name of an object, and then as it is,
/// because it may also be an ID, an interface or a domain.
fn matching<T: Clone>(cx: &Context, rows: Vec<T>, find: impl Fn(Vec<T>, &str) -> Vec<T>) -> Vec<T> {
    let Some(target) = &cx.target else {
        return rows;
    };
    let named = cx
        .target()
        .filter(|name| name != target)
        .map(|name| find(rows.clone(), &name));
    named
        .filter(|found| !found.is_empty())
        .unwrap_or_else(|| find(rows, target))
}

/// Prompts for confirmation on the terminal.
fn confirm() -> Result<bool> {
    let input = std::io::stdin();
    ensure!(
        input.is_terminal(),
        "cannot prompt without a terminal: add --yes to repair without confirmation"
    );
    eprint!("\nRepair these entries? [y/N] ");
    std::io::stderr().flush().context("write the prompt")?;
    let mut answer = String::new();
    input
        .lock()
        .read_line(&mut answer)
        .context("read the answer")?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
