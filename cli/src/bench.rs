//! `skep bench`: runs the dispatch lab, and compares and reports benchmark results.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Subcommand, ValueEnum};
use skep_benchmark::{Results, compare, table, write_report};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    Dispatch(skep_lab::Args),
    /// Compare two benchmark runs. A difference is significant if it exceeds the confidence
    /// intervals and the machine's noise.
    #[command(after_help = "Example: skep bench compare before/results.json after/results.json")]
    Compare {
        /// The results.json of the first run, or its directory.
        a: PathBuf,
        /// The results.json of the second run, or its directory.
        b: PathBuf,
        /// Show all metrics, not only those that differ.
        #[arg(long)]
        all: bool,
        /// The output format.
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Print the results of a run, and write a report with plots.
    #[command(after_help = "Example: skep bench report results.json --out report")]
    Report {
        /// The run's results.json, or its directory.
        results: PathBuf,
        /// Output directory for report.html and the plots [default: next to results.json].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum Output {
    /// A table.
    Table,
    /// JSON, always with all metrics.
    Json,
}

/// Runs the subcommand.
///
/// # Errors
/// A file is not a valid results.json, or the two runs have no metric in common.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    match &args.verb {
        Verb::Dispatch(lab) => {
            let results = skep_lab::run(lab)?;
            println!("{}", table(&results));
            println!("\n{}", write_report(&results, &lab.out)?.display());
        }
        Verb::Compare { a, b, all, output } => {
            let (first, second) = (Results::read(a)?, Results::read(b)?);
            let comparison = compare(&first, &second)
                .with_context(|| format!("{} and {} cannot be compared", a.display(), b.display()))?;
            match output {
                Output::Table => println!("{}", comparison.table(*all)),
                Output::Json => println!("{}", serde_json::to_string_pretty(&comparison)?),
            }
        }
        Verb::Report { results: path, out } => {
            let results = Results::read(path)?;
            let beside = if path.is_dir() { path } else { path.parent().unwrap_or(Path::new(".")) };
            println!("{}", table(&results));
            println!("\n{}", write_report(&results, out.as_deref().unwrap_or(beside))?.display());
        }
    }
    Ok(ExitCode::SUCCESS)
}
