//! `skep net dns`: the queries, upstream servers and caches of the nodes' DNS servers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::select_all;
use serde::Serialize;
use skep_netreport::dns::{Answer, BUCKETS, Cached, Counts, Query, Total, Upstream, bound_us};

use crate::output::cell::or_dash;
use crate::output::merge::Row;
use crate::output::text::{Text, printable, table};
use crate::query::context::Context;
use crate::query::selection::Subject;
use crate::transport::source::Source;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pods of one node whose missed queries are counted. Beyond this, counting starts again.
const PODS_MAX: usize = 4_096;

const EXAMPLES: &str = "\
Examples:
  skep net dns                             totals by pod
  skep net dns stats --by name -n shop     the names that a namespace asks for
  skep net dns queries --code nxdomain     follow the queries for names that do not exist
  skep net dns queries --recent --pod deploy/web
  skep net dns upstreams --cluster
  skep net dns flush -n shop --cluster

The pod `(node)` stands for the node's processes and its host-network pods.";

/// Arguments of `skep net dns`.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DnsArgs {
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Show the totals of running and recently deleted pods. This is the default.
    Stats {
        /// How to group the queries.
        #[arg(long, default_value = "pod")]
        by: By,
    },
    /// Follow queries and their answers until interrupted.
    Queries(QueriesArgs),
    /// Show the upstream servers: health, response codes and latency.
    Upstreams,
    /// List the cached answers of upstream servers.
    Cache,
    /// Drop the cached answers of a namespace, or of all.
    Flush,
}

#[derive(clap::Args)]
struct QueriesArgs {
    /// Show the last 256 queries of each pod, and exit.
    #[arg(long)]
    recent: bool,
    /// Only these response codes.
    #[arg(long, value_delimiter = ',', ignore_case = true,
        value_parser = ["noerror", "nxdomain", "servfail", "refused", "formerr", "notimp", "other"])]
    code: Vec<String>,
    /// Only names that contain this text.
    #[arg(long, value_name = "TEXT")]
    domain: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum By {
    Pod,
    Namespace,
    Name,
    Code,
    Latency,
}

/// The queries of a pod or a namespace, or for a name.
#[derive(Serialize)]
struct Group {
    name: String,
    #[serde(flatten)]
    counts: Counts,
}

/// The queries with a response code, or in a latency bucket.
#[derive(Serialize)]
struct Share {
    name: String,
    queries: u64,
    percent: f64,
}

#[derive(Clone, Serialize)]
struct Flushed {
    node: String,
    entries: u64,
}

#[derive(Serialize)]
struct Line<'a> {
    node: &'a str,
    #[serde(flatten)]
    query: &'a Query,
}

/// The position in a node's queries.
#[derive(Default)]
struct Position {
    cursor: u64,
    /// The number of each pod's last query.
    numbers: HashMap<String, u64>,
}

impl Row for Upstream {
    const SUMMED: &[&str] = &["requests", "failed_checks", "responses"];
}

impl Row for Cached {
    const GREATEST: &[&str] = &["ttl_s"];
    const UNORDERED: &[&str] = &["addresses"];
}

impl DnsArgs {
    pub(crate) fn subject(&self) -> Subject {
        match self.verb {
            None | Some(Verb::Stats { .. } | Verb::Queries(_)) => Subject::Pods,
            Some(Verb::Upstreams | Verb::Cache | Verb::Flush) => Subject::Nodes,
        }
    }
}

pub(crate) async fn run(cx: &Context, args: &DnsArgs) -> Result<ExitCode> {
    let of_pod = cx
        .out
        .filter()
        .pod
        .as_deref()
        .and_then(|pod| Some(pod.split_once('/')?.0));
    let scope = of_pod
        .or(cx.namespace())
        .map(|namespace| ("namespace", namespace));
    let scope = scope.as_slice();
    match &args.verb {
        None => stats(cx, scope, By::Pod).await,
        Some(Verb::Stats { by }) => stats(cx, scope, *by).await,
        Some(Verb::Queries(args)) => queries(cx, scope, args).await,
        Some(Verb::Upstreams) => cx.list("dns-upstreams", &[], upstreams_table).await,
        Some(Verb::Cache) => {
            let read = async |source: &Source| {
                let mut rows: Vec<Cached> = source.get("dns-cache", scope).await?;
                rows.sort_by_cached_key(|it| {
                    [&it.namespace, &it.answer.domain, &it.answer.kind].map(String::clone)
                });
                anyhow::Ok(rows)
            };
            cx.rows(read, cache_table).await
        }
        Some(Verb::Flush) => {
            ensure!(
                cx.out.filter().is_empty(),
                "the pods of a namespace share a cache: use -n instead of a filter"
            );
            let nodes = cx
                .each(async |source| source.flush_dns(scope).await)
                .await?;
            let rows: Vec<_> = nodes
                .into_iter()
                .map(|(node, entries)| Flushed { node, entries })
                .collect();
            cx.out.rows(&rows, |rows| {
                table(
                    &["NODE", "FLUSHED"],
                    rows.iter()
                        .map(|it| vec![or_dash(&it.node), it.entries.to_string()]),
                )
            })
        }
    }
}

async fn stats(cx: &Context, scope: &[(&str, &str)], by: By) -> Result<ExitCode> {
    let noun = if by == By::Name { "dns-names" } else { "dns" };
    let nodes = cx
        .each(async |source| filtered(cx, source.get::<Vec<Total>>(noun, scope).await?))
        .await?;
    let groups = group(nodes.into_iter().flat_map(|(_, rows)| rows), by);
    let title = match by {
        By::Pod => "POD",
        By::Namespace => "NAMESPACE",
        By::Name => "NAME",
        By::Code => "CODE",
        By::Latency => "LATENCY",
    };

    if matches!(by, By::Code | By::Latency) {
        let rows = cx
            .out
            .sorted(groups.iter().flat_map(|all| shares(&all.counts, by)))?;
        let row = |it: &Share| {
            vec![
                it.name.clone(),
                it.queries.to_string(),
                format!("{:5.1}%", it.percent),
            ]
        };
        return cx.out.print(&rows, || {
            table(&[title, "QUERIES", "SHARE"], rows.iter().map(row))
        });
    }

    let rows = cx.out.sorted(groups)?;
    let row = |Group { name, counts }: &Group| {
        [
            name.clone(),
            counts.queries.to_string(),
            counts.forwarded.to_string(),
        ]
        .into_iter()
        .chain(cells(counts))
        .collect::<Vec<_>>()
    };

    let columns = [
        title,
        "QUERIES",
        "FORWARDED",
        "NXDOMAIN",
        "SERVFAIL",
        "P50",
        "P99",
    ];
    cx.out
        .print(&rows, || table(&columns, rows.iter().map(row)))
}

/// Applies the filters, but not `--sort-by`.
fn filtered<T: Serialize>(cx: &Context, mut rows: Vec<T>) -> Result<Vec<T>> {
    let filter = cx.out.filter();
    ensure!(
        filter.service.is_none() && filter.port.is_none(),
        "DNS queries have no Service or port: use --pod"
    );
    rows.retain(|row| {
        filter.is_empty() || serde_json::to_value(row).is_ok_and(|row| filter.matches(&row))
    });
    Ok(rows)
}

/// Most queries first.
fn group(rows: impl Iterator<Item = Total>, by: By) -> Vec<Group> {
    let mut sums = BTreeMap::<String, Counts>::new();
    for row in rows {
        let name = match by {
            By::Pod => or_node(&row.pod),
            By::Namespace => or_node(&row.namespace),
            By::Name if row.domain.is_empty() => "(other)",
            By::Name => &row.domain,
            By::Code | By::Latency => "",
        };
        sums.entry(name.to_owned()).or_default().add(&row.counts);
    }

    let mut groups: Vec<_> = sums
        .into_iter()
        .map(|(name, counts)| Group { name, counts })
        .collect();
    groups.sort_by_key(|group| Reverse(group.counts.queries));
    groups
}

fn shares(all: &Counts, by: By) -> Vec<Share> {
    let share = |(name, queries): (String, u64)| Share {
        name,
        queries,
        percent: 100.0 * queries as f64 / all.queries as f64,
    };
    match by {
        By::Code => all.codes.clone().into_iter().map(share).collect(),
        _ => (0..BUCKETS)
            .map(bucket_name)
            .zip(all.latency)
            .filter(|(_, queries)| *queries > 0)
            .map(share)
            .collect(),
    }
}

async fn queries(cx: &Context, scope: &[(&str, &str)], args: &QueriesArgs) -> Result<ExitCode> {
    let is_live = !args.recent && !cx.is_archive();
    ensure!(
        !is_live || !cx.out.is_sorted(),
        "a stream cannot be sorted: add --recent, or omit --sort-by"
    );
    let read = async |source: &Source| {
        anyhow::Ok((
            source.clone(),
            source.get::<Vec<Query>>("dns-queries", scope).await?,
        ))
    };

    let nodes = cx.each(read).await?;
    if !is_live {
        let lines = nodes
            .iter()
            .flat_map(|(node, (_, rows))| rows.iter().map(move |query| Line { node, query }));
        return print(cx, args, lines.collect()).map(|_| ExitCode::SUCCESS);
    }

    let followed = nodes.into_iter().map(|(node, (source, rows))| {
        let mut position = Position::default();
        position.advance(&rows);
        Box::pin(follow(cx, scope, args, (node, source), position))
    });
    let first = select_all(followed);
    tokio::select! {
        _ = tokio::signal::ctrl_c() => Ok(ExitCode::SUCCESS),
        (ended, ..) = first => ended.map(|()| ExitCode::SUCCESS),
    }
}

/// Prints a node's new queries until the output is closed. It outlasts restarts of the node.
async fn follow(
    cx: &Context,
    scope: &[(&str, &str)],
    args: &QueriesArgs,
    (node, source): (String, Source),
    mut position: Position,
) -> Result<()> {
    let mut has_failed = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let after = position.cursor.to_string();
        let query: Vec<(&str, &str)> = scope
            .iter()
            .copied()
            .chain([("after", after.as_str())])
            .collect();
        let answer = source.get::<Vec<Query>>("dns-queries", &query).await;
        if let (false, Err(error)) = (std::mem::replace(&mut has_failed, answer.is_err()), &answer)
        {
            cx.report_missing(&node, error);
        }
        let rows = answer.unwrap_or_default();
        for (next, missed) in filtered(cx, position.advance(&rows))? {
            eprintln!(
                "skep: missed {missed} queries of {}",
                printable(or_node(&next.pod))
            );
        }
        if !print(
            cx,
            args,
            rows.iter()
                .map(|query| Line { node: &node, query })
                .collect(),
        )? {
            return Ok(());
        }
    }
}

impl Position {
    /// Moves past `rows`. Returns those that follow a gap, with its size.
    fn advance<'a>(&mut self, rows: &'a [Query]) -> Vec<(&'a Query, u64)> {
        if self.numbers.len() > PODS_MAX {
            self.numbers.clear();
        }
        let gap = |row: &'a Query| {
            self.cursor = row.cursor;
            let last = self
                .numbers
                .insert(row.pod.clone(), row.number)
                .unwrap_or(0);
            (row, row.number.saturating_sub(last).saturating_sub(1))
        };

        rows.iter()
            .map(gap)
            .filter(|(_, missed)| *missed > 0)
            .collect()
    }
}

/// Returns whether the output is still open.
fn print(cx: &Context, args: &QueriesArgs, mut lines: Vec<Line<'_>>) -> Result<bool> {
    let domain = args
        .domain
        .as_deref()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let has_code = |it: &str| {
        args.code.is_empty() || args.code.iter().any(|code| code.eq_ignore_ascii_case(it))
    };

    lines.retain(|line| {
        line.query.answer.domain.contains(&domain) && has_code(&line.query.answer.code)
    });
    lines.sort_by_key(|line| line.query.time_us);
    cx.out.lines(
        &cx.out.sorted(filtered(cx, lines)?)?,
        |Line { node, query }| {
            let time = jiff::Timestamp::from_microsecond(query.time_us as i64).unwrap_or_default();
            let node = if cx.is_cluster() {
                format!("{node}  ")
            } else {
                String::new()
            };
            let pod = or_node(&query.pod);
            let Answer {
                domain, kind, code, ..
            } = &query.answer;
            let took = duration(query.latency_us);
            let path = if query.forwarded {
                "forwarded"
            } else {
                "local"
            };
            printable(&format!(
                "{time:.3}  {node}{pod}  {kind:4} {domain}  {code}  {}  {took}  {path}",
                addresses(&query.answer)
            ))
        },
    )
}

fn upstreams_table(rows: &[Upstream]) -> Text {
    let row = |it: &Upstream| {
        let counts =
            [it.failed_checks, it.requests, it.responses.queries].map(|count| count.to_string());
        [it.server.clone(), it.domains.join(","), it.health.clone()]
            .into_iter()
            .chain(counts)
            .chain(cells(&it.responses))
            .collect::<Vec<_>>()
    };

    let columns = [
        "SERVER",
        "DOMAINS",
        "HEALTH",
        "+FAILED-CHECKS",
        "REQUESTS",
        "RESPONSES",
        "NXDOMAIN",
        "SERVFAIL",
        "P50",
        "P99",
    ];
    table(&columns, rows.iter().map(row))
}

fn cache_table(rows: &[Cached]) -> Text {
    let row = |Cached {
                   namespace,
                   ttl_s,
                   answer,
               }: &Cached| {
        let Answer {
            domain, kind, code, ..
        } = answer.clone();
        vec![
            or_node(namespace).to_owned(),
            domain,
            kind,
            code,
            ttl_s.to_string(),
            addresses(answer),
        ]
    };

    table(
        &["NAMESPACE", "NAME", "TYPE", "CODE", "TTL", "ADDRESSES"],
        rows.iter().map(row),
    )
}

fn cells(counts: &Counts) -> [String; 4] {
    let code = |code: &str| counts.codes.get(code).unwrap_or(&0).to_string();
    let percentile = |percent| {
        counts
            .percentile(percent)
            .map_or_else(|| "-".to_owned(), bucket_name)
    };
    [
        code("NXDOMAIN"),
        code("SERVFAIL"),
        percentile(50),
        percentile(99),
    ]
}

fn addresses(answer: &Answer) -> String {
    or_dash(
        &answer
            .addresses
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(","),
    )
}

fn bucket_name(bucket: usize) -> String {
    match bound_us(bucket) {
        Some(bound) => format!("<{}", duration(bound)),
        None => format!(">{}", duration(bound_us(BUCKETS - 2).unwrap_or_default())),
    }
}

fn duration(us: u64) -> String {
    match us {
        0..1_000 => format!("{us}us"),
        1_000..1_000_000 => format!("{:.1}ms", us as f64 / 1e3),
        _ => format!("{:.1}s", us as f64 / 1e6),
    }
}

fn or_node(name: &str) -> &str {
    if name.is_empty() { "(node)" } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_in_the_numbers_of_a_pod_is_reported_but_a_restart_is_not() {
        let query = |(pod, number): (&str, u64)| Query {
            pod: pod.to_owned(),
            number,
            ..Query::default()
        };
        let rows = [("a", 1), ("b", 1), ("a", 2), ("b", 9), ("a", 1)].map(query);
        let gaps = Position::default().advance(&rows);
        assert_eq!(
            gaps.iter()
                .map(|(row, missed)| (row.pod.as_str(), *missed))
                .collect::<Vec<_>>(),
            [("b", 7)]
        );
    }
}
