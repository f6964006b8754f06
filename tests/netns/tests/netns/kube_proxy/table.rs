//! The cells of the matrix, and tables of their answers as text.

use std::collections::{BTreeMap, BTreeSet};

/// A value of each of the [`DIMENSIONS`].
pub(super) type Cell = [&'static str; 9];
pub(super) type Table = BTreeMap<Cell, String>;

/// All but `outside` are on the first node. `mesh` is a pod with per-packet translation, and
/// `backend` is the pod that is the `local` backend. `host` is a process or a hostNetwork pod.
pub(super) const CLIENTS: &[&str] = &["pod", "mesh", "backend", "host", "outside"];
/// A Service's backends before and after the change. `local` and `remote` are pods on the first and
/// second node, and `node1` and `node2` use the host network. `terminating` is the local pod, and
/// `draining` is that beside a ready remote pod.
pub(super) const BACKENDS: &[&str] = &[
    "local>draining",
    "draining>remote",
    "remote>none",
    "none>local",
    "terminating>remote",
    "node1>node2",
    "node2>local",
];
/// Which traffic policies are `Local`.
pub(super) const POLICIES: &[&str] = &["neither", "internal", "external", "both"];

const DIMENSIONS: [&[&str]; 9] = [
    BACKENDS,
    &["before", "after"],
    CLIENTS,
    &[
        "cluster-ip",
        "node-port1",
        "node-port2",
        "external-ip",
        "balancer",
        "host-port",
    ],
    POLICIES,
    &["tcp", "udp", "connected", "sctp"],
    &["v4", "v6"],
    &["small", "large"],
    &["native", "vxlan"],
];

/// The cells of a pattern. It has a word for each dimension: `*`, or values with commas between.
pub(super) fn cells(pattern: &str) -> Vec<Cell> {
    let words: Vec<&str> = pattern.split_whitespace().collect();
    assert_eq!(words.len(), DIMENSIONS.len(), "{pattern}");
    let mut cells = vec![[""; 9]];
    for (at, (word, all)) in words.into_iter().zip(DIMENSIONS).enumerate() {
        let known = |value| {
            *all.iter()
                .find(|known| **known == value)
                .unwrap_or_else(|| panic!("{value}: {pattern}"))
        };
        let values: Vec<&str> = if word == "*" {
            all.to_vec()
        } else {
            word.split(',').map(known).collect()
        };
        let with = |mut cell: Cell, value| {
            cell[at] = value;
            cell
        };
        cells = cells
            .iter()
            .flat_map(|cell| values.iter().map(|value| with(*cell, value)))
            .collect();
    }
    cells.retain(exists);
    cells
}

/// A host port has one pod and no policy. Of SCTP, only the first two packets are crafted.
pub(super) fn exists(&[backends, time, _, address, policy, protocol, _, size, _]: &Cell) -> bool {
    let is_pod = matches!(backends, "local>draining" | "remote>none");
    (address != "host-port" || (is_pod && time == "before" && policy == "neither"))
        && (protocol != "sctp" || (time == "before" && size == "small"))
}

/// Lines of the form `PATTERN: ANSWER`. Cells with the same answer share a line where possible.
pub(super) fn encode(table: &Table) -> String {
    let mut rows: Vec<_> = table
        .iter()
        .map(|(cell, answer)| (cell.map(str::to_owned), answer))
        .collect();
    for at in [8, 7, 6, 5, 4, 3, 2, 1, 0] {
        let mut merged = BTreeMap::<_, BTreeSet<String>>::new();
        for (mut pattern, answer) in rows {
            let value = std::mem::take(&mut pattern[at]);
            merged.entry((pattern, answer)).or_default().insert(value);
        }
        let join = |((mut pattern, answer), values): (([String; 9], _), BTreeSet<String>)| {
            let (listed, others): (Vec<&str>, Vec<_>) = DIMENSIONS[at]
                .iter()
                .partition(|one| values.contains(**one));
            pattern[at] = others.join(",");
            let is_all = others.is_empty() || cells(&pattern.join(" ")).is_empty();
            pattern[at] = if is_all {
                "*".to_owned()
            } else {
                listed.join(",")
            };
            (pattern, answer)
        };
        rows = merged.into_iter().map(join).collect();
    }
    let lines: BTreeSet<_> = rows
        .iter()
        .map(|(pattern, answer)| format!("{}: {answer}\n", pattern.join(" ")))
        .collect();
    lines.into_iter().collect()
}

pub(super) fn decode(text: &str) -> Table {
    let rows = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| line.split_once(": ").unwrap());
    rows.flat_map(|(pattern, answer)| {
        cells(pattern)
            .into_iter()
            .map(|cell| (cell, answer.to_owned()))
    })
    .collect()
}
