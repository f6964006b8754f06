//! The rows of eBPF maps and programs, and their differences from the desired state.

use skep_inspect::v1;

use crate::output::cell::or_dash;
use crate::output::merge::Row;
use crate::output::text::{Text, table};

impl Row for v1::Map {
    const LOCAL: &[&str] = &["id"];
    const GREATEST: &[&str] = &["entries", "memory_bytes"];
}

impl Row for v1::Program {
    const LOCAL: &[&str] = &["id"];
    const SUMMED: &[&str] = &["run_count", "run_time_ns"];
}

impl Row for v1::Entry {}
impl Row for v1::Difference {}

pub(crate) fn maps(rows: &[v1::Map]) -> Text {
    let row = |one: &v1::Map| {
        vec![
            one.name.clone(),
            one.id.to_string(),
            one.kind.clone(),
            one.key_size.to_string(),
            one.value_size.to_string(),
            one.entries
                .map_or_else(|| "-".to_owned(), |entries| entries.to_string()),
            one.entries_max.to_string(),
            (one.memory_bytes / 1024).to_string(),
        ]
    };

    table(
        &["MAP", "ID", "KIND", "KEY", "VALUE", "ENTRIES", "MAX", "KIB"],
        rows.iter().map(row),
    )
}

pub(crate) fn entries(rows: &[v1::Entry]) -> Text {
    table(
        &["KEY", "VALUE"],
        rows.iter()
            .map(|one| vec![one.key.clone(), one.value.clone()]),
    )
}

pub(crate) fn programs(rows: &[v1::Program]) -> Text {
    let row = |one: &v1::Program| {
        vec![
            one.name.clone(),
            one.id.to_string(),
            one.kind.clone(),
            or_dash(&one.attached),
            one.verified_instructions.to_string(),
            one.jited_bytes.to_string(),
        ]
    };
    table(
        &["PROGRAM", "ID", "KIND", "ATTACHED", "VERIFIED", "BYTES"],
        rows.iter().map(row),
    )
}

/// Formats the runs within the sampling interval.
pub(crate) fn program_stats(rows: &[v1::Program]) -> Text {
    let row = |one: &v1::Program| {
        let each = one
            .run_time_ns
            .checked_div(one.run_count)
            .map_or_else(|| "-".to_owned(), |ns| ns.to_string());
        vec![
            one.name.clone(),
            or_dash(&one.attached),
            one.run_count.to_string(),
            each,
            (one.run_time_ns / 1_000).to_string(),
            one.id.to_string(),
        ]
    };

    table(
        &["PROGRAM", "ATTACHED", "RUNS", "NS-EACH", "TOTAL-US", "+ID"],
        rows.iter().map(row),
    )
}

pub(crate) fn differences(rows: &[v1::Difference]) -> Text {
    if rows.is_empty() {
        return Text::Plain("no differences".to_owned());
    }
    let row = |one: &v1::Difference| {
        vec![
            one.table.clone(),
            one.key.clone(),
            or_dash(&one.desired),
            or_dash(&one.actual),
        ]
    };
    table(&["TABLE", "KEY", "DESIRED", "ACTUAL"], rows.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_program_has_no_time_per_run() {
        let program = v1::Program {
            name: "connect4".to_owned(),
            attached: "cgroup connect4 /skep".to_owned(),
            run_count: 4,
            run_time_ns: 2_000,
            ..v1::Program::default()
        };
        let idle = v1::Program {
            run_count: 0,
            run_time_ns: 0,
            ..program.clone()
        };
        assert_eq!(
            program_stats(&[program, idle]).render(false),
            "\
PROGRAM   ATTACHED               RUNS  NS-EACH  TOTAL-US
connect4  cgroup connect4 /skep     4      500         2
connect4  cgroup connect4 /skep     0  -               0"
        );
    }
}
