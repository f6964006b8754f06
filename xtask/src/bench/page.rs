//! Generates the page of results, its plots and the README's table from the recorded runs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use skep_benchmark::{Contest, Results, contests, describe, draw_plots, markdown};

use super::catalog::{BENCHMARKS, Benchmark};
use super::record;

const PAGE: &str = "docs/results/benchmarks.md";
const START: &str = "<!-- results: `./x docs` writes this part. -->\n";
const END: &str = "<!-- results: end -->\n";
const LARGE: &str = "family=IPv4 services=10000";

/// The README's rows: benchmark, metric, settings and label. Those of `dispatch` are at [`LARGE`].
const HEADLINES: [[&str; 4]; 14] = [
    [
        "dispatch",
        "connect_p50",
        "path=other-node",
        "`connect()` between nodes, with 10,000 Services",
    ],
    [
        "dispatch",
        "connect_p50",
        "path=outside",
        "`connect()` through a node port",
    ],
    [
        "dispatch",
        "round_trip_p50",
        "path=other-node",
        "A round trip between nodes",
    ],
    ["dispatch", "program_all", "", "Programming all Services"],
    [
        "dispatch",
        "program_one",
        "",
        "Programming one changed endpoint",
    ],
    [
        "chart",
        "changed_endpoint",
        "",
        "Time until a changed endpoint answers",
    ],
    [
        "chart",
        "connect_p50",
        "path=other-node",
        "`connect()` between nodes",
    ],
    ["balancing", "dead_node_failures", "", "Failed connections"],
    ["dns", "queries", "outstanding=32", "Queries"],
    ["ingress", "requests", "case=http1", "HTTP/1.1 requests"],
    ["api", "create_rate", "", "Creates"],
    [
        "store",
        "put_rate",
        "clients=512 members=3",
        "Puts with three members",
    ],
    ["scheduler", "pods_rate", "scenario=plain", "Pods bound"],
    ["node", "start_time", "pods=1", "Starting a pod"],
];

pub(crate) fn write(root: &Path) -> Result<()> {
    outdated(root)?
        .into_iter()
        .try_for_each(|(path, text)| fs::write(path, text).context("write the results"))
}

pub(crate) fn check(root: &Path) -> Result<()> {
    let paths: Vec<_> = outdated(root)?
        .iter()
        .map(|(path, _)| path.display().to_string())
        .collect();
    ensure!(
        paths.is_empty(),
        "{} is out of date: run ./x docs",
        paths.join(", ")
    );
    Ok(())
}

/// The generated files that differ from those in the checkout.
fn outdated(root: &Path) -> Result<Vec<(PathBuf, String)>> {
    let mut files = Vec::new();
    let mut runs = Vec::new();
    let mut sections = String::new();
    for benchmark in &BENCHMARKS {
        let name = benchmark.name;
        sections += &format!("\n## {}\n\n", benchmark.title);
        let Some(run) = record::read(root, name)? else {
            sections +=
                &format!("No results are recorded. `./x bench {name}` runs this benchmark.\n");
            continue;
        };
        for (plot, svg) in draw_plots(&run)? {
            sections += &format!("![{}]({name}/{}.svg)\n\n", plot.title, plot.name);
            files.push((
                record::directory(root, name).join(format!("{}.svg", plot.name)),
                svg,
            ));
        }
        sections += &format!(
            "{}* All samples: [results.json]({name}/results.json)\n",
            markdown(&run)
        );
        runs.push((benchmark, run));
    }
    let build = build(&runs)?;
    files.push(replaced(root.join(PAGE), &format!("{build}{sections}"))?);
    // The README is about dispatch, so other results alone do not replace its text.
    if let Some((_, dispatch)) = runs
        .iter()
        .find(|(benchmark, _)| benchmark.name == "dispatch")
    {
        let plot = draw_plots(dispatch)?.into_iter().next();
        let plot = plot.map(|(plot, _)| {
            format!(
                "![{}](docs/results/dispatch/{}.svg)\n\n",
                plot.title, plot.name
            )
        });
        let rows: String = runs
            .iter()
            .map(|(benchmark, run)| headlines(benchmark, run))
            .collect();
        let text = format!(
            "{}| Benchmark | Measurement | Skep | Best peer | Its result | Ratio |\n|---|---|--:|---|--:|--:|\n{rows}\n\
             Bold ratios are where Skep loses, and `≈` marks a difference within the noise. Ratios are computed round\n\
             by round, so they can differ from the quotient of the medians.\n\
             `kube-proxy-1ns` has a `minSyncPeriod` of 1 ns. All hosts were network\n\
             namespaces on one machine with {} CPUs. See [all results]({PAGE}) and their method.\n{build}",
            plot.unwrap_or_default(),
            dispatch.host.cpus
        );
        files.push(replaced(root.join("README.md"), &text)?);
    }
    files.retain(|(path, text)| fs::read_to_string(path).ok().as_ref() != Some(text));
    Ok(files)
}

/// Names the one build of all runs, and the benchmarks that have none.
fn build(runs: &[(&Benchmark, Results)]) -> Result<String> {
    let Some((first, run)) = runs.first() else {
        return Ok("No build has recorded results yet.\n".to_owned());
    };
    let digest = run
        .build
        .as_ref()
        .with_context(|| format!("{} was not recorded by ./x bench all", first.name))?;
    for (other, theirs) in runs {
        let a = first.name;
        let b = other.name;
        ensure!(
            theirs.build == run.build,
            "{a} and {b} in docs/results are of different builds: run ./x bench all"
        );
    }
    let present: BTreeSet<_> = runs.iter().map(|(benchmark, _)| benchmark.name).collect();
    let missing: Vec<_> = BENCHMARKS
        .iter()
        .map(|it| it.name)
        .filter(|name| !present.contains(name))
        .collect();
    let mut text = format!(
        "All results are from one release build of Skep {}, `{digest:.23}`.\n",
        run.version
    );
    text.extend(
        (!missing.is_empty())
            .then(|| format!("It has no results for `{}`.\n", missing.join("`, `"))),
    );
    Ok(text)
}

/// A benchmark's rows in the README, with its largest loss.
fn headlines(benchmark: &Benchmark, run: &Results) -> String {
    let all = contests(run);
    let size = if benchmark.name == "dispatch" {
        LARGE
    } else {
        ""
    };
    let mut shown: Vec<(String, &Contest)> = Vec::new();
    for [_, metric, at, label] in HEADLINES
        .into_iter()
        .filter(|[name, ..]| *name == benchmark.name)
    {
        let found = all
            .iter()
            .filter(|contest| contest.ours.metric == metric)
            .find(|contest| {
                let own = describe(&contest.ours.settings);
                at.split_whitespace()
                    .chain(size.split_whitespace())
                    .all(|wanted| own.split(' ').any(|it| it == wanted))
            });
        shown.extend(found.map(|contest| (label.to_owned(), contest)));
    }
    let worst = all
        .iter()
        .filter(|contest| contest.deficit > 1.0)
        .max_by(|a, b| a.deficit.total_cmp(&b.deficit));
    if let Some(worst) = worst.filter(|worst| shown.iter().all(|(_, contest)| contest != worst)) {
        shown.push((loss_label(worst), worst));
    }
    shown
        .iter()
        .map(|(label, it)| {
            format!(
                "| {} | {label} | {} |\n",
                benchmark.title,
                it.cells.join(" | ")
            )
        })
        .collect()
}

fn loss_label(loss: &Contest) -> String {
    let settings = describe(&loss.ours.settings);
    let settings = if settings.is_empty() {
        settings
    } else {
        format!(" (`{settings}`)")
    };
    format!(
        "Largest loss: {}{settings}",
        loss.ours.metric.replace('_', " ")
    )
}

/// A file with `text` between its marks.
fn replaced(path: PathBuf, text: &str) -> Result<(PathBuf, String)> {
    let old = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let parts = old.split_once(START).zip(old.split_once(END));
    let ((before, _), (_, after)) =
        parts.with_context(|| format!("{} needs the lines\n{START}{END}", path.display()))?;
    Ok((path, format!("{before}{START}\n{text}\n{END}{after}")))
}

#[cfg(test)]
mod tests {
    use skep_benchmark::{Plot, PlotKind, Row, Unit};

    use super::*;
    use crate::bench::catalog::find;

    fn measure(root: &Path, name: &str, digest: &str) {
        let mut run = Results::begin("skep-bench", name, "?");
        for (metric, ours) in [
            ("create_rate", 8.000_001),
            ("get_rate", 1.0),
            ("list_rate", 1.5),
        ] {
            let row = |(subject, value)| Row::new(subject, metric, Unit::PerSecond, vec![value; 6]);
            run.rows.extend([("skep", ours), ("peer", 2.0)].map(row));
        }
        run.plots
            .push(Plot::new("get", "Gets", "get_rate", PlotKind::Bars));
        run.write(&root.join("results.json")).unwrap();
        record::write(root, find(name).unwrap(), root, digest).unwrap();
    }

    #[test]
    fn pages_show_one_build_with_its_losses() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let text = |name: &str| fs::read_to_string(root.join(name)).unwrap();
        measure(root, "api", "sha256:a");
        assert!(text("docs/results/api/results.json").contains("[8.0,8.0,"));
        for name in [PAGE, "README.md"] {
            fs::write(root.join(name), format!("{START}by hand\n{END}")).unwrap();
        }
        assert!(check(root).unwrap_err().to_string().contains("api/get.svg"));
        write(root).unwrap();
        check(root).unwrap();
        assert!(text(PAGE).contains("`sha256:a`.\nIt has no results for `dispatch`, "));
        assert!(text(PAGE).contains("**0.750**") && text("README.md").contains("by hand"));

        measure(root, "dispatch", "sha256:b");
        assert!(
            write(root)
                .unwrap_err()
                .to_string()
                .contains("different builds")
        );
        measure(root, "api", "sha256:b");
        write(root).unwrap();
        let rows = "| The API server | Creates | 8/s | peer | 2/s | 4.000 |\n\
                    | The API server | Largest loss: get rate | 1/s | peer | 2/s | **0.500** |\n\n";
        assert!(text("README.md").contains(rows), "{}", text("README.md"));
    }
}
