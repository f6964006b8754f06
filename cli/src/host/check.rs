//! `skep config check`: validates a config file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};

use super::{Machine, Record, load_environment};
use crate::config::{Config, PATH};

const EXAMPLE: &str = "\
Example: skep config check new.yaml

The file has a section for each daemon. Its keys are the daemon's flags:

  server:
    tls-san: [cluster.example]
  node:
    max-pods: 200
    node-labels: {rack: a}";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Check that the daemons would accept a config file on this machine.
    #[command(after_help = EXAMPLE)]
    Check {
        /// Path to the config file.
        #[arg(default_value = PATH)]
        file: PathBuf,
    },
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let Verb::Check { file } = &args.verb;
    load_environment()?;
    let config = Config::read(file)?;
    let check = || {
        if config.has("up") {
            config.parse::<crate::up::Args>("up", &[])?;
        }
        // A server without a node may still have node settings, which it passes on to nodes.
        let installed = if file == Path::new(PATH) {
            Record::find()?
        } else {
            None
        };
        let (has_server, has_node) = installed
            .map_or((config.has("server"), config.has("node")), |record| {
                (record.has_server, record.has_node)
            });
        Machine::new(&config, has_server, has_node)?.validate()
    };
    check().with_context(|| file.display().to_string())?;
    println!("{} is valid", file.display());
    Ok(ExitCode::SUCCESS)
}
