//! The commands of `./x`.

#![forbid(unsafe_code)]
#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod arch;
mod bench;
mod build;
mod clean;
mod cluster;
mod compare;
mod conformance;
mod debian;
mod demo;
mod docs;
mod ebpf;
mod fleet;
mod fuzz;
mod image;
mod kubectl;
mod lint;
mod package;
mod paths;
mod plugin;
mod registry;
mod release;
mod rocksdb;
#[cfg(test)]
mod script_tests;
mod shell;
mod sim;
mod soak;
mod steps;
mod tables;
mod test;
mod tools;
mod up;
mod upstream;
mod vm;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

/// Skep's build, tests, linters, benchmarks and demo.
///
/// Example: ./x demo
#[derive(Parser)]
#[command(name = "./x", bin_name = "./x", version, propagate_version = true, after_help = bench::questions())]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Build, start two nodes with 2,000 Services, measure them, print a report, and tear it down.
    Demo(demo::Args),
    /// Build, and run a cluster in the foreground until Ctrl-C.
    Up(up::Args),
    /// Manage a multi-node cluster on this machine, in the background.
    Cluster(fleet::Args),
    /// Boot machines under QEMU, and test the package on them.
    Vm(vm::Args),
    /// Remove all clusters on this machine, after a killed `up` or `demo` or an interrupted `test`.
    Clean,
    /// Run kubectl against the cluster of `./x up`, or the local one that $KUBECONFIG names.
    #[command(disable_help_flag = true)]
    Kubectl(kubectl::Args),
    /// Run the tests. The long ones need --all, or a name.
    Test(test::Args),
    /// Run the Kubernetes e2e suite against a cluster, and write docs/results/conformance.md.
    Conformance(conformance::Args),
    /// Compare Skep with the software that it replaces.
    #[command(subcommand)]
    Compare(compare::Peer),
    /// Look for bugs with generated input.
    Fuzz(fuzz::Args),
    /// Simulate the replicated store under network, disk and process faults.
    ///
    /// Example: ./x sim --seeds 10000
    Sim(sim::Args),
    /// Kill daemons, partition hosts and fill disks in a cluster under load, and check that nothing
    /// is lost, broken or leaked.
    Soak(soak::Args),
    /// Check formatting, clippy, rustdoc, layering, file sizes, generated files, eBPF run times and
    /// licences.
    Lint(lint::Args),
    /// Run one of the benchmarks below.
    Bench(bench::Args),
    /// Rebuild the eBPF programs into ebpf/objects.
    Ebpf,
    /// Build the skep and skep-lab binaries, and the eBPF programs.
    Build(build::Args),
    /// Build Debian and RPM packages, a tar archive and an OCI image.
    ///
    /// Example: ./x package --out dist
    Package(package::Args),
    /// Build kubectl-skep, its archive, and the manifest for krew.
    ///
    /// Example: ./x plugin --url $URL --out dist
    Plugin(plugin::Args),
    /// Build a release: the packages for amd64 and arm64, kubectl-skep, a Helm chart, the install
    /// script, an SBOM, notes and checksums.
    ///
    /// Example: ./x release --tag v0.4.0
    Release(release::Args),
    /// Write the generated parts of docs/: commands and flags, annotations, drop reasons, limits,
    /// examples and the list of decisions.
    Docs(docs::Args),
    /// Build the documentation as a searchable website, and print its path.
    Book,
    /// Write fields.tsv and facts.tsv from the source tree of a Kubernetes release.
    ///
    /// Example: ./x tables ../kubernetes
    Tables(tables::Args),
    /// Run cargo with the same target directory and RocksDB as the other commands.
    #[command(disable_help_flag = true)]
    Cargo(build::Cargo),
}

fn main() -> ExitCode {
    steps::begin();
    match run(Args::parse().verb) {
        Ok(code) => {
            steps::print_if_long();
            code
        }
        Err(error) => {
            eprintln!("x: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(verb: Verb) -> Result<ExitCode> {
    let done = |()| ExitCode::SUCCESS;
    match verb {
        Verb::Demo(args) => demo::run(&args).map(done),
        Verb::Up(args) => up::run(&args).map(done),
        Verb::Cluster(args) => fleet::run(&args),
        Verb::Vm(args) => vm::run(&args),
        Verb::Clean => clean::run().map(done),
        Verb::Kubectl(args) => kubectl::run(&args),
        Verb::Test(args) => test::run(&args),
        Verb::Conformance(args) => conformance::run(&args),
        Verb::Compare(peer) => compare::run(&peer).map(done),
        Verb::Fuzz(args) => fuzz::run(&args),
        Verb::Sim(args) => sim::run(&args),
        Verb::Soak(args) => soak::run(&args),
        Verb::Lint(args) => lint::run(&args),
        Verb::Bench(args) => bench::run(&args).map(done),
        Verb::Ebpf => ebpf::build().map(done),
        Verb::Build(args) => build::binaries(args.profile(), &build::RELEASED).map(done),
        Verb::Package(args) => package::run(&args).map(done),
        Verb::Plugin(args) => plugin::run(&args).map(done),
        Verb::Release(args) => release::run(&args).map(done),
        Verb::Docs(args) => docs::run(&args).map(done),
        Verb::Book => docs::book::run().map(done),
        Verb::Tables(args) => tables::run(&args).map(done),
        Verb::Cargo(args) => build::cargo(&args),
    }
}
