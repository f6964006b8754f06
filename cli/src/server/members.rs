//! `skep server list` and `skep server remove`: manage the servers' membership in the store.

use std::process::ExitCode;

use anyhow::Result;
use skep_net::{Format, Printer, Text, table};
use skep_server::ServerEntry;

use crate::admin::Admin;

#[derive(clap::Subcommand)]
pub(crate) enum Verb {
    /// List the servers of the cluster.
    #[command(after_help = "Example: skep server list -o json")]
    List {
        /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
        #[arg(short, long, default_value = "table", value_name = "FORMAT")]
        output: Format,
        #[command(flatten)]
        admin: Admin,
    },
    /// Permanently remove a server, even if its machine is gone.
    #[command(after_help = "Example: skep server remove 2742135561

Then stop the server, and delete its state directory.")]
    Remove {
        /// The server's ID, from `skep server list`.
        id: String,
        #[command(flatten)]
        admin: Admin,
    },
}

pub(crate) async fn run(verb: &Verb) -> Result<ExitCode> {
    match verb {
        Verb::List { output, admin } => {
            let servers = skep_server::list_servers(&admin.client().await?).await?;
            Printer::new_plain(output.clone()).rows(&servers, text)
        }
        Verb::Remove { id, admin } => {
            skep_server::remove_server(&admin.client().await?, id).await?;
            println!("server {id} removed");
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn text(servers: &[ServerEntry]) -> Text {
    let row = |server: &ServerEntry| {
        let reachable = if server.is_reachable { "yes" } else { "no" };
        vec![
            server.id.clone(),
            server.address.clone(),
            server.role.clone(),
            reachable.to_owned(),
        ]
    };
    table(
        &["ID", "ADDRESS", "ROLE", "REACHABLE"],
        servers.iter().map(row),
    )
}
