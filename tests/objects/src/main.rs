//! The binary behind `./x fuzz objects`.

#![forbid(unsafe_code)]

use anyhow::{Result, ensure};
use clap::Parser;
use skep_fuzz_objects::{MEMORY_BASE_MIB, MEMORY_PER_STORED_BYTE, Memory, Options, Report, cost};

/// Send generated objects to a real cluster as a tenant, and check that other tenants are
/// unaffected.
///
/// The exit code is 1 after a finding.
///
/// Example: ./x fuzz objects --objects 20000 --seed 7
#[derive(Parser)]
#[command(
    bin_name = "./x fuzz objects [--dev | --skep BINARY]",
    args_conflicts_with_subcommands = true
)]
struct Args {
    #[command(subcommand)]
    mode: Option<Mode>,
    #[command(flatten)]
    options: Options,
    /// The format of the report.
    #[arg(long, short, global = true, default_value = "table", value_parser = ["table", "json"])]
    output: String,
}

#[derive(clap::Subcommand)]
enum Mode {
    /// Search for the objects that cost the most CPU time per byte, and measure how much they delay
    /// another namespace.
    ///
    /// The exit code is 1 if an operation takes more than 3 times as long as beside ordinary
    /// objects.
    ///
    /// Example: ./x fuzz objects cost --kinds Ingress --search-seconds 60
    Cost(cost::Options),
}

fn main() -> Result<()> {
    let args = Args::parse();
    skep_testkit::stop_on_signals()?;
    if let Some(Mode::Cost(options)) = &args.mode {
        let report = cost::run(options)?;
        match args.output.as_str() {
            "json" => println!("{}", serde_json::to_string_pretty(&report)?),
            _ => print_costs(&report),
        }
        let failed: Vec<_> = report
            .operations
            .iter()
            .filter(|it| !it.passes())
            .map(|it| it.name)
            .collect();
        ensure!(
            failed.is_empty(),
            "timed out or more than {} times as slow: {}",
            cost::RATIO_MAX,
            failed.join(", ")
        );
        return Ok(());
    }
    let report = skep_fuzz_objects::run(&args.options)?;
    match args.output.as_str() {
        "json" => println!("{}", serde_json::to_string_pretty(&report)?),
        _ => print_table(&report),
    }
    Ok(())
}

fn print_costs(report: &cost::Report) {
    println!(
        "OBJECT                     BYTES  STATUS   CPU MS  DRY RUN  CHILDREN  µS/BYTE  APPLIED"
    );
    for cost::Found {
        name,
        cost,
        is_applied,
    } in &report.found
    {
        let cost::Cost {
            bytes,
            status,
            cpu_ms,
            dry_run_ms,
            children_ms,
        } = cost;
        let score = cost.us_per_byte();
        let applied = if *is_applied { "yes" } else { "no" };
        println!(
            "{name:24}{bytes:8}{status:8}{cpu_ms:9.0}{dry_run_ms:9.0}{children_ms:10.0}{score:9.1}  {applied}"
        );
    }
    if report.operations.is_empty() {
        return;
    }
    println!("\nTENANT    REQUESTS      BYTES  REFUSED");
    for (name, sent) in [
        ("ordinary", report.sent_ordinary),
        ("worst", report.sent_worst),
    ] {
        println!(
            "{name:10}{:8}{:11}{:9}",
            sent.requests, sent.bytes, sent.refused
        );
    }
    println!("\nOPERATION        BESIDE    COUNT  ERRORS    P50 MS    MAX MS   MEAN MS    RATIO");
    let columns =
        |cost::Delay {
             count,
             errors,
             p50_ms,
             max_ms,
             mean_ms,
             ..
         }| { format!("{count:7}{errors:8}{p50_ms:10.2}{max_ms:10.2}{mean_ms:10.2}") };
    for operation in &report.operations {
        let verdict = if operation.passes() { "ok" } else { "FAILED" };
        println!(
            "{:17}ordinary{}",
            operation.name,
            columns(operation.ordinary)
        );
        println!(
            "{:17}worst   {}{:9.2}  {verdict}",
            "",
            columns(operation.worst),
            operation.ratio
        );
    }
}

fn print_table(report: &Report) {
    let Report {
        stored,
        refused,
        sent_mib,
        seconds,
        slowest_request,
        idle,
        loaded,
        ..
    } = report;
    let Memory {
        resident_mib,
        stored_mib,
    } = report.memory;
    let starts = report.neighbor_starts;
    let slowest_start = report.neighbor_start_seconds_max;
    let rows = [
        (
            "stored",
            format!(
                "{} objects of {} kinds in {seconds} s",
                stored.values().sum::<u64>(),
                stored.len()
            ),
        ),
        ("refused", format!("{refused} requests")),
        ("sent", format!("{sent_mib} MiB")),
        (
            "slowest request",
            format!("{:.1} s: {}", slowest_request.1, slowest_request.0),
        ),
        (
            "peak memory",
            format!(
                "{resident_mib} MiB; allowed {MEMORY_BASE_MIB} + {MEMORY_PER_STORED_BYTE} x {stored_mib} stored"
            ),
        ),
        (
            "neighbor's pods",
            format!("{starts} started, the slowest in {slowest_start:.1} s"),
        ),
        (
            "neighbor's get, p50",
            format!("{:.2} ms; idle {:.2} ms", loaded.p50_ms, idle.p50_ms),
        ),
        (
            "neighbor's get, p99",
            format!("{:.2} ms; idle {:.2} ms", loaded.p99_ms, idle.p99_ms),
        ),
    ];
    rows.iter()
        .for_each(|(name, value)| println!("{name:21}{value}"));
    println!("no findings");
}
