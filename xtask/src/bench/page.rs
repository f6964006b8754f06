//! Generates the page of results, its plots and the README's table from the recorded runs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use skep_benchmark::{Contest, Results, Row, Unit, contests, describe, draw_plots, markdown};

use super::catalog::{BENCHMARKS, Benchmark};
use super::record;

const PAGE: &str = "docs/results/benchmarks.md";
/// The names of the parts of a page that are generated.
const RESULTS: &str = "results";
const PLOT: &str = "plot";

/// A row of the README's table.
struct Headline {
    label: &'static str,
    benchmark: &'static str,
    metric: &'static str,
    /// The settings that select one of the metric's rows, separated by spaces.
    settings: &'static str,
}

/// At most ten, so that the table can be read at a glance.
const HEADLINES: [Headline; 10] = [
    Headline {
        label: "Connecting to a pod on the same node",
        benchmark: "dispatch",
        metric: "connect_p50",
        settings: "family=IPv4 services=10000 path=same-node",
    },
    Headline {
        label: "Connecting to a pod on another node",
        benchmark: "dispatch",
        metric: "connect_p50",
        settings: "family=IPv4 services=10000 path=other-node",
    },
    Headline {
        label: "Connecting from outside the cluster",
        benchmark: "dispatch",
        metric: "connect_p50",
        settings: "family=IPv4 services=10000 path=outside",
    },
    Headline {
        label: "A round trip between nodes",
        benchmark: "dispatch",
        metric: "round_trip_p50",
        settings: "family=IPv4 services=10000 path=other-node",
    },
    Headline {
        label: "Reaching a changed endpoint, with the chart",
        benchmark: "chart",
        metric: "changed_endpoint",
        settings: "",
    },
    Headline {
        label: "CPU time for a packet from outside, with XDP",
        benchmark: "forward",
        metric: "packet",
        settings: "family=IPv4",
    },
    Headline {
        label: "CPU time for a SYN of a flood, with XDP",
        benchmark: "forward",
        metric: "flood_syn",
        settings: "family=IPv4",
    },
    Headline {
        label: "Answering DNS queries, 32 at a time",
        benchmark: "dns",
        metric: "queries",
        settings: "outstanding=32",
    },
    Headline {
        label: "Creating API objects",
        benchmark: "api",
        metric: "create_rate",
        settings: "",
    },
    Headline {
        label: "Starting a pod",
        benchmark: "node",
        metric: "start_time",
        settings: "pods=1",
    },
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
    let build = builds(&runs)?;
    files.push(replaced(
        root.join(PAGE),
        &[(RESULTS, format!("{build}{sections}"))],
    )?);
    // The README is about dispatch, so other results alone do not replace its text.
    if let Some((_, dispatch)) = runs
        .iter()
        .find(|(benchmark, _)| benchmark.name == "dispatch")
    {
        let text = format!(
            "{}\n\
             The first four rows are of Skep's own pod network with 10,000 Services, and the fifth \
             has 2,000. Cilium ran without XDP.\n\
             A speedup above 1 means that Skep is faster, and `≈` marks one within the noise. \
             Speedups are computed round by round.\n{build}\n{}See [all results]({PAGE}) and their method.\n",
            headlines(&runs),
            losses(&runs),
        );
        let parts = [(PLOT, first_plot(dispatch)?), (RESULTS, text)];
        files.push(replaced(root.join("README.md"), &parts)?);
    }
    files.retain(|(path, text)| fs::read_to_string(path).ok().as_ref() != Some(text));
    Ok(files)
}

/// The plot on the README's first screen, and how it was measured.
fn first_plot(dispatch: &Results) -> Result<String> {
    let plots = draw_plots(dispatch)?;
    let (plot, _) = plots.first().context("dispatch has no plot")?;
    let agent = dispatch.host.tools.get("cilium-agent");
    let cilium = agent.and_then(|it| it.split(' ').nth(1));
    let cilium = cilium.map(|version| format!(" and Cilium {version}"));
    Ok(format!(
        "![{}](docs/results/dispatch/{}.svg)\n\n\
         `skep` is Skep's own pod network, `skep-proxy` is Skep beside another CNI plugin, and \
         `direct` uses no Service.\n\
         Measured with Skep {}{}. All hosts were network namespaces on one machine with {} CPUs, \
         so no real NIC was involved.\n",
        plot.title,
        plot.name,
        dispatch.version,
        cilium.unwrap_or_default(),
        dispatch.host.cpus,
    ))
}

/// Names the builds of the runs, and the benchmarks that have none.
fn builds(runs: &[(&Benchmark, Results)]) -> Result<String> {
    if runs.is_empty() {
        return Ok("No build has recorded results yet.\n".to_owned());
    }
    let (development, release): (Vec<_>, Vec<_>) =
        runs.iter().partition(|(_, run)| run.is_development);

    let mut text = String::new();
    if let Some(build) = one_build(&development)? {
        let names: Vec<_> = development.iter().map(|(it, _)| it.name).collect();
        text += &format!(
            "The results of `{}` are from a **development build** of {build}.\n\
             Its eBPF programs are the same as a release's, but it takes longer to program \
             Services.\n",
            names.join("` and `")
        );
    }
    if let Some(build) = one_build(&release)? {
        let which = if text.is_empty() { "All" } else { "All other" };
        text += &format!("{which} results are from one release build of {build}.\n");
    }

    let present: BTreeSet<_> = runs.iter().map(|(benchmark, _)| benchmark.name).collect();
    let missing: Vec<_> = BENCHMARKS
        .iter()
        .map(|it| it.name)
        .filter(|name| !present.contains(name))
        .collect();
    text.extend(
        (!missing.is_empty())
            .then(|| format!("No results are recorded for `{}`.\n", missing.join("`, `"))),
    );
    Ok(text)
}

/// The version and the digest that all of these runs must share. `None` if there is no run.
fn one_build(runs: &[&(&Benchmark, Results)]) -> Result<Option<String>> {
    let Some((first, run)) = runs.first() else {
        return Ok(None);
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
    Ok(Some(format!("Skep {}, `{digest:.23}`", run.version)))
}

/// The README's table. A headline without results is left out.
fn headlines(runs: &[(&Benchmark, Results)]) -> String {
    let mut table = "| | Skep | Fastest peer | Speedup |\n|---|--:|---|--:|\n".to_owned();
    for headline in &HEADLINES {
        let contest = runs
            .iter()
            .filter(|(benchmark, _)| benchmark.name == headline.benchmark)
            .flat_map(|(_, run)| contests(run))
            .find(|contest| headline.selects(contest.ours));
        if let Some(contest) = contest {
            let [ours, theirs] = contest.medians();
            let peer = &contest.peer.subject;
            let speedup = speedup(&contest);
            table += &format!(
                "| {} | {ours} | {theirs} ({peer}) | {speedup} |\n",
                headline.label
            );
        }
    }
    table
}

impl Headline {
    fn selects(&self, row: &Row) -> bool {
        let settings = describe(&row.settings);
        let has = |wanted: &str| settings.split(' ').any(|it| it == wanted);
        row.metric == self.metric && self.settings.split_whitespace().all(has)
    }
}

fn speedup(contest: &Contest) -> String {
    let about = if contest.is_certain { "" } else { "≈ " };
    let decimals = match contest.advantage {
        // One decimal would show a small loss as a tie.
        ..1.0 => 2,
        ..10.0 => 1,
        _ => 0,
    };
    format!("{about}{:.decimals$}×", contest.advantage)
}

/// A sentence that names every kind of measurement in which a peer wins by more than the noise.
fn losses(runs: &[(&Benchmark, Results)]) -> String {
    let mut parts = Vec::new();
    for (benchmark, run) in runs {
        let kinds: BTreeSet<_> = contests(run)
            .iter()
            .filter(|contest| contest.is_certain && contest.advantage < 1.0)
            .map(|contest| kind(run, contest.ours))
            .collect();
        if !kinds.is_empty() {
            let anchor = benchmark.title.to_lowercase().replace(' ', "-");
            let name = benchmark
                .title
                .replacen("The ", "the ", 1)
                .replacen("An ", "an ", 1)
                .replacen("Balancing ", "balancing ", 1);
            let kinds = Vec::from_iter(kinds).join(", ");
            parts.push(format!("[{name}]({PAGE}#{anchor}) ({kinds})"));
        }
    }
    match parts.as_slice() {
        [] => String::new(),
        [only] => format!("**Skep loses** some measurements of {only}.\n"),
        [others @ .., last] => {
            format!(
                "**Skep loses** some measurements of\n{} and\n{last}.\n",
                others.join(",\n")
            )
        }
    }
}

/// What a row measures, in plain words.
fn kind(run: &Results, row: &Row) -> &'static str {
    match row.unit {
        Unit::Bytes | Unit::Mebibytes => "memory",
        Unit::PerSecond | Unit::Gigabits => "throughput",
        Unit::Connections => "capacity",
        Unit::Count | Unit::Ratio => "failures",
        _ if run.bench == "forward" || row.metric.ends_with("_cpu") => "CPU time",
        _ if row.metric.ends_with("_start") => "startup time",
        _ if row.metric.contains("_p99") => "tail latency",
        _ => "latency",
    }
}

/// A file in which each text is between the marks of its part.
fn replaced(path: PathBuf, parts: &[(&str, String)]) -> Result<(PathBuf, String)> {
    let mut page = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    for (part, text) in parts {
        let [start, end] = marks(part);
        let ends = page.split_once(&start).zip(page.split_once(&end));
        let ((before, _), (_, after)) =
            ends.with_context(|| format!("{} needs the lines\n{start}{end}", path.display()))?;
        page = format!("{before}{start}\n{text}\n{end}{after}");
    }
    Ok((path, page))
}

fn marks(part: &str) -> [String; 2] {
    [
        format!("<!-- {part}: `./x docs` writes this part. -->\n"),
        format!("<!-- {part}: end -->\n"),
    ]
}

#[cfg(test)]
mod tests {
    use skep_benchmark::{Plot, PlotKind};

    use super::*;
    use crate::bench::catalog::find;

    fn write_pages(root: &Path) {
        let page = [PLOT, RESULTS].map(|part| marks(part).join("by hand\n"));
        for name in [PAGE, "README.md"] {
            fs::write(root.join(name), page.concat()).unwrap();
        }
    }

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
        let benchmark = find(name).unwrap();
        let is_development = digest.ends_with("dev");
        let recording = record::Recording {
            flags: benchmark.flags(is_development, true),
            digest,
            is_development,
        };
        record::write(root, benchmark, root, &recording).unwrap();
    }

    #[test]
    fn pages_show_one_build_with_its_losses() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let text = |name: &str| fs::read_to_string(root.join(name)).unwrap();
        measure(root, "api", "sha256:a");
        assert!(text("docs/results/api/results.json").contains("[8.0,8.0,"));
        write_pages(root);
        assert!(check(root).unwrap_err().to_string().contains("api/get.svg"));
        write(root).unwrap();
        check(root).unwrap();
        assert!(text(PAGE).contains("`sha256:a`.\nNo results are recorded for `dispatch`, "));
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
        let readme = text("README.md");
        let only_row = "|--:|\n| Creating API objects | 8/s | 2/s (peer) | 4.0× |\n\n";
        let loss = "[the API server](docs/results/benchmarks.md#the-api-server) (throughput).";
        assert!(
            readme.contains(only_row) && readme.contains(loss),
            "{readme}"
        );
    }

    #[test]
    fn results_of_a_development_build_say_so() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let text = |name: &str| fs::read_to_string(root.join(name)).unwrap();
        measure(root, "api", "sha256:a");
        measure(root, "dispatch", "sha256:dev");
        write_pages(root);
        write(root).unwrap();

        for page in [text(PAGE), text("README.md")] {
            assert!(page.contains("`dispatch` are from a **development build**"));
            assert!(page.contains("All other results are from one release build"));
        }
        assert!(text(PAGE).contains("`./x bench dispatch --dev --cilium DIR --quick "));
        assert!(text(PAGE).contains("nftables,cilium`"));

        measure(root, "forward", "sha256:other-dev");
        assert!(write(root).is_err());
    }

    #[test]
    fn a_shorter_time_is_a_speedup_too() {
        let mut run = Results::begin("skep-bench", "node", "?");
        let row = |(subject, ms)| {
            Row::new(subject, "start_time", Unit::Milliseconds, vec![ms; 6]).with("pods", 1)
        };
        run.rows.extend([("skep", 10.0), ("peer", 250.0)].map(row));
        let runs = [(find("node").unwrap(), run)];
        assert!(headlines(&runs).ends_with("| 10 ms | 250 ms (peer) | 25× |\n"));
        assert_eq!(losses(&runs), "");
    }

    #[test]
    fn a_small_loss_is_not_rounded_to_a_tie() {
        let mut run = Results::begin("skep-bench", "node", "?");
        let row = |(subject, ms)| {
            Row::new(subject, "start_time", Unit::Milliseconds, vec![ms; 6]).with("pods", 1)
        };
        run.rows.extend([("skep", 100.0), ("peer", 97.0)].map(row));
        let table = headlines(&[(find("node").unwrap(), run)]);
        assert!(table.ends_with("0.97× |\n"), "{table}");
    }
}
