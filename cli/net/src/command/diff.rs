//! `skep net diff`: compares the tables of two nodes or archives.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use serde_json::Value;
use skep_inspect::v1;

use crate::name::is_name;
use crate::output::cell::or_dash;
use crate::output::filter::Filter;
use crate::output::merge::Row;
use crate::output::text::{Text, table};
use crate::query::context::Context;
use crate::transport::source::Source;

const EXAMPLES: &str = "\
Examples:
  skep net diff worker-1 worker-2
  skep net diff monday.tar tuesday.tar -n shop
  skep net diff monday.tar                             what has changed since then
  skep net diff --from cluster.tar worker-1 worker-2   two nodes in one archive

IDs, counters and connections are not compared. Archives of several nodes are compared node by node.
Exit codes: 0 equal, 1 different or failed, 3 equal except for tables that could not be read.";

/// The tables that all nodes should agree on.
const SHARED: [Table; 5] = [
    Table::of::<v1::Status>(
        "status",
        &[],
        &[
            "node",
            "uptime_s",
            "programming",
            "policy",
            "xdp",
            "services",
            "endpoints",
            "counters",
        ],
    ),
    Table::of::<v1::Config>("config", &[], &["node_ipv4", "node_ipv6", "overlay"]),
    Table::of::<v1::Service>(
        "service",
        &["name", "address", "port", "protocol", "scope"],
        &["service"],
    ),
    Table::of::<v1::Remote>("ipcache", &["prefix"], &["tunnel"]),
    Table::of::<v1::Difference>("verify", &["table", "key"], &[]),
];

/// The tables that depend on the node's pods and interfaces.
const OWN: [Table; 7] = [
    Table::of::<v1::Endpoint>("endpoint", &["pod", "address"], &["id", "ifindex"]),
    Table::of::<v1::PolicyRow>("policy", &["subject", "direction", "peer", "ports"], &[]),
    Table::of::<v1::Identity>("identity", &["address"], &[]),
    Table::of::<v1::Route>("route", &["prefix"], &[]),
    Table::of::<v1::BgpSession>("bgp", &["peer", "address"], &["for_s"]),
    Table::of::<v1::Map>("map", &["name"], &[]),
    Table::of::<v1::Program>(
        "prog",
        &["name", "attached"],
        &["verified_instructions", "jited_bytes"],
    ),
];

/// Arguments of `skep net diff`.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DiffArgs {
    /// An archive of `skep net bugreport`, or the name of a node.
    first: String,
    /// Another archive or node [default: the nodes that other commands would ask].
    second: Option<String>,
    /// For two different nodes, also compare their pods, policy rules, routes, maps and programs.
    #[arg(long)]
    all: bool,
}

struct Table {
    noun: &'static str,
    /// The fields that identify a row.
    key: &'static [&'static str],
    /// The fields that are not compared, at any depth.
    ignored: [&'static [&'static str]; 4],
}

/// The values of each field. A list has several, in any order.
type Fields = BTreeMap<String, BTreeSet<String>>;

#[derive(Clone, Debug, Default, Serialize)]
struct Change {
    /// Empty if the sides are different nodes.
    node: String,
    table: &'static str,
    key: String,
    /// Empty if one side lacks the row.
    field: String,
    /// The values that only this side has.
    first: Vec<String>,
    second: Vec<String>,
}

pub(crate) async fn run(cx: &Context, args: &DiffArgs) -> Result<ExitCode> {
    let first = side(cx, Some(&args.first)).await?;
    let second = side(cx, args.second.as_deref()).await?;
    let mut pairs: Vec<_> = first
        .iter()
        .filter_map(|(node, a)| Some((node.as_str(), a, second.get(node)?)))
        .collect();
    let mut changes = Vec::new();
    match (first.len(), second.len()) {
        // Two different nodes.
        (1, 1) if pairs.is_empty() => {
            pairs.extend(first.values().zip(second.values()).map(|(a, b)| ("", a, b)));
        }
        // One node is compared with its entry in a cluster, whose other nodes are not missing.
        (1, _) | (_, 1) => {}
        _ => {
            let [a, b] = [&first, &second].map(|side| {
                side.keys()
                    .map(|node| (node.clone(), Fields::new()))
                    .collect()
            });
            changes = compare("", "node", &a, &b);
        }
    }

    ensure!(
        !pairs.is_empty(),
        "the two sides have no node in common: name two nodes"
    );
    let mut is_compared = false;

    for (node, a, b) in pairs {
        for table in SHARED
            .iter()
            .chain(OWN.iter().filter(|_| args.all || !node.is_empty()))
        {
            let read = async |source: &Source| {
                anyhow::Ok(table.rows(source.get(table.noun, &[]).await?, cx.out.filter()))
            };
            match tokio::try_join!(read(a), read(b)) {
                Ok((a, b)) => changes.extend(compare(node, table.noun, &a, &b)),
                Err(error) if first.len() == 1 && !is_compared => return Err(error),
                Err(error) => {
                    cx.report_missing(&format!("{} for {}", or_dash(node), table.noun), &error);
                    // A node that is down would time out once for each table.
                    if table.noun == "status" {
                        break;
                    }
                }
            }
            is_compared = true;
        }
    }

    ensure!(is_compared, "no node could be compared");
    let changes = cx.out.sorted(changes)?;
    let _success = cx.out.print(&changes, || text(&changes))?;
    Ok(if changes.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// The nodes that an argument stands for.
async fn side(cx: &Context, argument: Option<&str>) -> Result<BTreeMap<String, Source>> {
    let nodes = match argument {
        Some(path) if Path::new(path).is_file() || path.ends_with(".tar") || !is_name(path) => {
            Source::open_archive(Path::new(path))?
        }
        Some(node) => vec![(
            node.to_owned(),
            cx.node(node)
                .await
                .with_context(|| format!("find node {node}"))?,
        )],
        None => match cx.chosen().await? {
            Some(source) => vec![(source.status().await?.node, source)],
            None => cx.sources().await?,
        },
    };
    Ok(nodes.into_iter().collect())
}

impl Table {
    const fn of<T: Row>(
        noun: &'static str,
        key: &'static [&'static str],
        ignored: &'static [&'static str],
    ) -> Self {
        Self {
            noun,
            key,
            ignored: [T::LOCAL, T::SUMMED, T::GREATEST, ignored],
        }
    }

    /// The rows of an answer, by key.
    fn rows(&self, answer: Value, filter: &Filter) -> BTreeMap<String, Fields> {
        let mut rows = BTreeMap::<String, Fields>::new();
        for row in elements(&answer).iter().filter(|row| filter.matches(row)) {
            let key: Vec<String> = self
                .key
                .iter()
                .map(|field| self.text(&row[*field]))
                .collect();
            let fields = rows.entry(key.join(" ")).or_default();
            for (name, value) in self.fields(row) {
                fields
                    .entry(name.clone())
                    .or_default()
                    .extend(elements(value).iter().map(|it| self.text(it)));
            }
        }
        rows
    }

    fn fields<'a>(&self, row: &'a Value) -> impl Iterator<Item = (&'a String, &'a Value)> {
        let all = row.as_object().into_iter().flatten();
        all.filter(move |(name, _)| {
            !self
                .ignored
                .iter()
                .any(|names| names.contains(&name.as_str()))
        })
    }

    /// The JSON parser has limited the depth.
    fn text(&self, value: &Value) -> String {
        match value {
            Value::String(text) => text.clone(),
            Value::Object(_) => {
                let parts: Vec<String> = self
                    .fields(value)
                    .map(|(_, value)| self.text(value))
                    .collect();
                parts.join(" ").trim_end().to_owned()
            }
            other => other.to_string(),
        }
    }
}

fn elements(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn compare(
    node: &str,
    table: &'static str,
    a: &BTreeMap<String, Fields>,
    b: &BTreeMap<String, Fields>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for key in a.keys().chain(b.keys()).collect::<BTreeSet<_>>() {
        // Each change repeats the key, whose length an archive chooses.
        let row = || Change {
            node: node.to_owned(),
            table,
            key: format!("{key:.512}"),
            ..Change::default()
        };
        let (Some(a), Some(b)) = (a.get(key), b.get(key)) else {
            let [first, second] = [a, b].map(|side| {
                side.get(key)
                    .map(|_| "present".to_owned())
                    .into_iter()
                    .collect()
            });
            changes.push(Change {
                first,
                second,
                ..row()
            });
            continue;
        };
        // A field that only one side has comes from another version.
        for (field, a, b) in a
            .iter()
            .filter_map(|(field, a)| Some((field, a, b.get(field).filter(|b| *b != a)?)))
        {
            let [first, second] =
                [a.difference(b), b.difference(a)].map(|only| only.cloned().collect());
            changes.push(Change {
                field: field.clone(),
                first,
                second,
                ..row()
            });
        }
    }
    changes
}

fn text(changes: &[Change]) -> Text {
    if changes.is_empty() {
        return Text::Plain("no differences".to_owned());
    }
    let node = if changes.iter().all(|it| it.node.is_empty()) {
        "+NODE"
    } else {
        "NODE"
    };

    let row = |it: &Change| {
        let cells: [&str; 6] = [
            &it.node,
            it.table,
            &it.key,
            &it.field,
            &it.first.join(", "),
            &it.second.join(", "),
        ];
        cells.map(or_dash).to_vec()
    };

    table(
        &[node, "TABLE", "KEY", "FIELD", "FIRST", "SECOND"],
        changes.iter().map(row),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_changed_backends_and_missing_rows_are_shown() {
        let service = |name: &str, id: u32, backends: [&str; 2]| {
            let backends = backends
                .map(|address| json!({"row": id, "address": address, "port": 80, "open": id}));
            json!({"name": name, "id": id, "backends": backends})
        };
        let a = json!([
            service("same", 1, ["x", "y"]),
            service("web", 2, ["x", "y"])
        ]);
        let b = json!([
            service("web", 3, ["z", "x"]),
            service("same", 4, ["y", "x"]),
            service("new", 5, ["x", "y"])
        ]);
        let table = Table::of::<v1::Service>("service", &["name"], &[]);
        let [a, b] = [a, b].map(|rows| table.rows(rows, &Filter::default()));
        let expected = "\
TABLE    KEY  FIELD     FIRST  SECOND
service  new  -         -      present
service  web  backends  y 80   z 80";
        assert_eq!(
            text(&compare("", "service", &a, &b)).render(false),
            expected
        );
    }
}
