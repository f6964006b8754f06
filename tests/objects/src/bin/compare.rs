//! The binary behind `./x compare api`.

#![forbid(unsafe_code)]

use clap::Parser as _;
use skep_fuzz_objects::compare::{Options, run};

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    skep_testkit::stop_on_signals()?;
    run(&options)
}
