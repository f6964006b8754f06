//! `./x fuzz`: looks for bugs with generated input.

mod decoders;
mod objects;
mod packets;

use std::process::ExitCode;

use anyhow::Result;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    subject: Subject,
}

#[derive(clap::Subcommand)]
enum Subject {
    /// Run generated packets through the eBPF programs, and compare with the same code in user
    /// space.
    Packets(packets::Args),
    /// Fuzz the decoders of untrusted bytes with libFuzzer.
    Decoders(decoders::Args),
    /// Send generated objects to a real cluster as a tenant, and check that nothing else is
    /// affected.
    #[command(disable_help_flag = true)]
    Objects(objects::Args),
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    match &args.subject {
        Subject::Packets(args) => packets::run(args),
        Subject::Decoders(args) => decoders::run(args),
        Subject::Objects(args) => objects::run(args),
    }
}
