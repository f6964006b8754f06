//! `skep bench`: the dispatch lab, and what benchmarks measured.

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
    /// Say which differences between two runs of a benchmark are real: larger than the intervals of
    /// their figures, and than the machine's noise.
    #[command(after_help = "Example: skep bench compare before/results.json after/results.json")]
    Compare {
        /// The results.json of the first run, or its directory.
        a: PathBuf,
        /// The results.json of the second run, or its directory.
        b: PathBuf,
        /// Show all figures, not only those that differ.
        #[arg(long)]
        all: bool,
        /// The output format.
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Print the figures of a run, and write its report with plots.
    #[command(after_help = "Example: skep bench report results.json --out report")]
    Report {
        /// The run's results.json, or its directory.
        results: PathBuf,
        /// Where to write report.html and the plots [default: beside results.json].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum Output {
    /// A table.
    Table,
    /// JSON, always with all figures.
    Json,
}

/// Prints what was asked for.
///
/// # Errors
/// If a file is no results.json, or if two runs have nothing in common.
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
