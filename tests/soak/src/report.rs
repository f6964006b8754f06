//! The counters of a run, and its result as a table or as JSON.

use std::collections::BTreeMap;

use anyhow::Result;
use comfy_table::{Table, presets};
use serde::Serialize;

use crate::run::{HOSTS, Run};
use crate::trend::{Samples, Trend};

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Check {
    Writes,
    Connections,
    Addresses,
    Revocations,
    Leaks,
    Growth,
    Daemons,
    Liveness,
    Ends,
}

#[derive(Serialize)]
pub(crate) struct Violation {
    pub(crate) check: Check,
    pub(crate) message: String,
}

#[derive(Default, Serialize)]
pub(crate) struct Tally {
    pub(crate) server_kills: u32,
    pub(crate) node_kills: u32,
    pub(crate) kills_during_startup: u32,
    pub(crate) quorum_losses: u32,
    pub(crate) partitions: u32,
    pub(crate) full_disks: u32,
    pub(crate) read_only_stores: u32,
    pub(crate) clock_jumps: u32,
    pub(crate) address_probes: u32,
    pub(crate) revocation_probes: u32,
    pub(crate) stops_on_full_disk: u32,
    pub(crate) longest_recovery_s: f64,
    pub(crate) acknowledged_by_server: [u64; HOSTS],
    pub(crate) unknown_writes: u64,
    pub(crate) audits: u64,
    pub(crate) connections: u32,
    pub(crate) requests: u64,
    pub(crate) longest_stall_s: f64,
    pub(crate) deleted_pods: u32,
    pub(crate) deleted_running_pods: u32,
    pub(crate) created_services: u32,
    pub(crate) counts_compared: usize,
    /// How often each resource of an aged node was seen at its end.
    pub(crate) ends: BTreeMap<String, u8>,
    /// The memory of an aged node.
    #[serde(skip)]
    pub(crate) memory: Vec<Trend>,
    pub(crate) violations: Vec<Violation>,
    #[serde(skip)]
    pub(crate) samples: Samples,
}

#[derive(Serialize)]
pub(crate) struct Report {
    pub(crate) passed: bool,
    seed: u64,
    duration_s: u64,
    #[serde(flatten)]
    tally: Tally,
    trends: Vec<Trend>,
}

impl Tally {
    pub(crate) fn kills(&self) -> u32 {
        self.server_kills + self.node_kills
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged_by_server.iter().sum()
    }
}

/// One line on how far the run is.
pub(crate) fn progress(run: &Run) -> String {
    let tally = run.tally();
    format!(
        "{} s: {}/{} kills, {} partitions, {} full disks; {} writes, {} requests, {} pods; {} violations",
        run.started.elapsed().as_secs(),
        tally.kills(),
        run.kills_wanted,
        tally.partitions,
        tally.full_disks,
        tally.acknowledged(),
        tally.requests,
        tally.deleted_pods,
        tally.violations.len(),
    )
}

impl Report {
    /// Evaluates the trends, and takes the run's counters.
    pub(crate) fn of(run: &Run) -> Self {
        let mut trends = run.tally().samples.trends();
        trends.append(&mut run.tally().memory);
        for trend in trends.iter().filter(|trend| !trend.is_flat()) {
            run.violation(
                Check::Growth,
                format!(
                    "{} grew from {:.0} to {:.0}",
                    trend.name, trend.early, trend.late
                ),
            );
        }
        let tally = std::mem::take(&mut *run.tally());
        Self {
            passed: tally.violations.is_empty(),
            seed: run.seed,
            duration_s: run.started.elapsed().as_secs(),
            tally,
            trends,
        }
    }

    pub(crate) fn render(&self, format: Format) -> Result<String> {
        if let Format::Json = format {
            return Ok(serde_json::to_string_pretty(self)?);
        }
        let trends = self.trends.iter().map(|trend| {
            let [early, late, limit] =
                [trend.early, trend.late, trend.limit].map(|value| format!("{value:.0}"));
            [trend.name.clone(), early, late, limit]
        });
        let mut parts = if self.tally.ends.is_empty() {
            vec![
                self.faults(),
                table(["CHECK", "RESULT", "EVIDENCE"], self.checks()),
                table(["MEDIAN", "EARLY", "LATE", "LIMIT"], trends),
            ]
        } else {
            let Tally {
                connections,
                counts_compared,
                ends,
                ..
            } = &self.tally;
            vec![
                format!(
                    "{} s: {connections} idle connections work, {counts_compared} counts compared",
                    self.duration_s
                ),
                table(
                    ["RESOURCE", "FILLED OR WRAPPED"],
                    ends.iter()
                        .map(|(name, times)| [name.clone(), times.to_string()]),
                ),
                table(["MEMORY", "BEFORE", "AFTER", "LIMIT"], trends),
            ]
        };
        parts.extend(
            self.tally
                .violations
                .iter()
                .map(|it| format!("{:?}: {}", it.check, it.message)),
        );
        parts.push(if self.passed { "PASSED" } else { "FAILED" }.to_owned());
        Ok(parts.join("\n\n"))
    }

    fn faults(&self) -> String {
        let tally = &self.tally;
        format!(
            "Seed {}, {} s: {} kills ({} of servers, {} of nodes; {} during startup), {} losses of quorum, {} partitions, \
             {} full disks, {} read-only stores, {} clock jumps",
            self.seed,
            self.duration_s,
            tally.kills(),
            tally.server_kills,
            tally.node_kills,
            tally.kills_during_startup,
            tally.quorum_losses,
            tally.partitions,
            tally.full_disks,
            tally.read_only_stores,
            tally.clock_jumps,
        )
    }

    fn checks(&self) -> impl Iterator<Item = [String; 3]> {
        let Tally {
            unknown_writes,
            audits,
            connections,
            requests,
            longest_stall_s,
            ..
        } = self.tally;
        let Tally {
            counts_compared,
            deleted_pods,
            deleted_running_pods,
            created_services,
            ..
        } = self.tally;
        let Tally {
            stops_on_full_disk,
            longest_recovery_s,
            ..
        } = self.tally;
        let acknowledged = self.tally.acknowledged();
        let probed = |check, probes: u32| (check, probes > 0, format!("{probes} probes"));
        let rows = [
            (
                Check::Writes,
                audits > 0,
                format!(
                    "{acknowledged} acknowledged, {unknown_writes} with unknown outcome, {audits} audits"
                ),
            ),
            (
                Check::Connections,
                requests > 0,
                format!(
                    "{connections} connections, {requests} requests, longest stall {longest_stall_s:.1} s"
                ),
            ),
            probed(Check::Addresses, self.tally.address_probes),
            probed(Check::Revocations, self.tally.revocation_probes),
            (
                Check::Leaks,
                counts_compared > 0,
                format!(
                    "{counts_compared} counts after {deleted_pods} pods ({deleted_running_pods} ran) and {created_services} Services"
                ),
            ),
            (
                Check::Growth,
                !self.trends.is_empty(),
                format!("{} series", self.trends.len()),
            ),
            (
                Check::Daemons,
                true,
                format!("{stops_on_full_disk} stops of the store on a full disk"),
            ),
            (
                Check::Liveness,
                true,
                format!("longest recovery {longest_recovery_s:.1} s"),
            ),
        ];
        rows.into_iter().map(|(check, was_checked, evidence)| {
            let has_failed = self
                .tally
                .violations
                .iter()
                .any(|violation| violation.check == check);
            let result = match (has_failed, was_checked) {
                (true, _) => "FAILED",
                (false, true) => "ok",
                (false, false) => "not checked",
            };
            [format!("{check:?}"), result.to_owned(), evidence]
        })
    }
}

fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(header)
        .add_rows(rows);
    table.trim_fmt()
}
