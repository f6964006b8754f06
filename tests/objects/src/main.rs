//! The binary behind `./x fuzz objects`.

#![forbid(unsafe_code)]

use anyhow::Result;
use clap::Parser;
use skep_fuzz_objects::{MEMORY_BASE_MIB, MEMORY_PER_STORED_BYTE, Memory, Options, Report};

/// Send generated objects to a real cluster as a tenant, and check that other tenants are
/// unaffected.
///
/// The exit code is 1 after a finding.
///
/// Example: ./x fuzz objects --objects 20000 --seed 7
#[derive(Parser)]
#[command(bin_name = "./x fuzz objects [--dev | --skep BINARY]")]
struct Args {
    #[command(flatten)]
    options: Options,
    /// The format of the report.
    #[arg(long, short, default_value = "table", value_parser = ["table", "json"])]
    output: String,
}

fn main() -> Result<()> {
    let args = Args::parse();
    skep_testkit::stop_on_signals()?;
    let report = skep_fuzz_objects::run(&args.options)?;
    match args.output.as_str() {
        "json" => println!("{}", serde_json::to_string_pretty(&report)?),
        _ => print_table(&report),
    }
    Ok(())
}

fn print_table(report: &Report) {
    let Report { stored, refused, sent_mib, seconds, slowest_request, idle, loaded, .. } = report;
    let Memory { resident_mib, stored_mib } = report.memory;
    let (starts, slowest_start) = (report.neighbor_starts, report.neighbor_start_seconds_max);
    let rows = [
        ("stored", format!("{} objects of {} kinds in {seconds} s", stored.values().sum::<u64>(), stored.len())),
        ("refused", format!("{refused} requests")),
        ("sent", format!("{sent_mib} MiB")),
        ("slowest request", format!("{:.1} s: {}", slowest_request.1, slowest_request.0)),
        (
            "peak memory",
            format!("{resident_mib} MiB; allowed {MEMORY_BASE_MIB} + {MEMORY_PER_STORED_BYTE} x {stored_mib} stored"),
        ),
        ("neighbor's pods", format!("{starts} started, the slowest in {slowest_start:.1} s")),
        ("neighbor's get, p50", format!("{:.2} ms; idle {:.2} ms", loaded.p50_ms, idle.p50_ms)),
        ("neighbor's get, p99", format!("{:.2} ms; idle {:.2} ms", loaded.p99_ms, idle.p99_ms)),
    ];
    rows.iter().for_each(|(name, value)| println!("{name:21}{value}"));
    println!("no findings");
}
