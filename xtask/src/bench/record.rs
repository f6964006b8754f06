//! The results that the repository keeps: `docs/results/NAME/results.json`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use skep_benchmark::{Plot, PlotKind, Results, Row, settings, table, write_report};

use super::catalog::Benchmark;
use crate::compare::KUBERNETES;

/// How many of a benchmark's plots the documentation shows.
const PLOTS: usize = 2;
/// The runs of `tests/upstream/speed.sh`.
const CHART_RUNS: [&str; 3] = ["kube-proxy", "kube-proxy-1ns", "skep"];
const CHART_METHOD: &str = "`skep bench cluster` runs three times in one cluster of upstream's binaries: with \
    kube-proxy in nftables mode, with its `minSyncPeriod` at 1 ns, and after Skep has taken over the Services. The \
    other CNI plugin stays. The runs do not alternate. Metrics that start with `direct_` use no Service.";

pub(super) fn directory(root: &Path, name: &str) -> PathBuf {
    root.join("docs/results").join(name)
}

pub(super) fn read(root: &Path, name: &str) -> Result<Option<Results>> {
    let path = directory(root, name).join("results.json");
    Ok(path.exists().then(|| Results::read(&path)).transpose()?)
}

/// Stores the run in `out`, with a line for each row and five digits for each sample.
pub(super) fn write(root: &Path, benchmark: &Benchmark, out: &Path, digest: &str) -> Result<()> {
    let mut run = Results::read(out)?;
    run.build = Some(digest.to_owned());
    run.command = format!("./x bench {} {}", benchmark.name, benchmark.flags)
        .trim_end()
        .to_owned();
    run.plots.truncate(PLOTS);
    for sample in run.rows.iter_mut().flat_map(|row| &mut row.samples) {
        *sample = format!("{sample:.4e}").parse()?;
    }
    let directory = directory(root, benchmark.name);
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    let text = serde_json::to_string(&run)?.replace("{\"subject\"", "\n{\"subject\"");
    Ok(fs::write(directory.join("results.json"), text + "\n")?)
}

/// Makes the three runs in `out` the subjects of one, and reports it.
pub(super) fn merge_chart(out: &Path) -> Result<()> {
    let mut all = Results::read(&out.join(CHART_RUNS[0]))?;
    (all.bench, all.baseline) = ("chart".to_owned(), Some(CHART_RUNS[0].to_owned()));
    (all.rows, all.skipped) = (Vec::new(), Vec::new());
    for name in CHART_RUNS {
        let run = Results::read(&out.join(name))?;
        all.rows.extend(run.rows.into_iter().map(|row| {
            let prefix = if row.subject == "direct" {
                "direct_"
            } else {
                ""
            };
            Row {
                subject: name.to_owned(),
                metric: format!("{prefix}{}", row.metric),
                ..row
            }
        }));
        all.skipped.extend(run.skipped);
        all.ended = run.ended;
    }
    all.method.insert(0, CHART_METHOD.to_owned());
    all.host
        .tools
        .insert("kube-proxy".to_owned(), KUBERNETES.to_owned());
    all.plots = vec![
        Plot::new(
            "change",
            "Time until a changed endpoint answers",
            "changed_endpoint",
            PlotKind::Bars,
        ),
        Plot::new("connect", "Time to connect", "connect_p50", PlotKind::Bars)
            .at(settings([("path", "other-node")])),
    ];
    println!("{}\n\n{}", table(&all), write_report(&all, out)?.display());
    Ok(all.write(&out.join("results.json"))?)
}
