//! `skep token`: manages the bootstrap tokens with which nodes and servers join.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use kube::Client;
use kube::config::Kubeconfig;
use skep_netmodel::slice::Slice;
use skep_server::{Token, TokenEntry, TokenUse};

use crate::admin::Admin;
use crate::settings::{self, duration};

const NODE_TTL: Duration = Duration::from_hours(24);
const SERVER_TTL: Duration = Duration::from_hours(1);

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    admin: Admin,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Create a token and print it.
    #[command(after_help = "Example: skep token create --ttl 2h --print-join-command")]
    Create {
        /// The token to create [default: a random one].
        token: Option<Token>,
        /// Create a token for joining servers instead of nodes. It grants access to the cluster's
        /// keys: keep it secret.
        #[arg(long)]
        server: bool,
        /// The token's lifetime, e.g. 24h. 0s means unlimited [default: 24h, and 1h for servers].
        #[arg(long, value_parser = duration)]
        ttl: Option<Duration>,
        /// A description of the token.
        #[arg(long, default_value = "")]
        description: String,
        /// Print the complete command that joins a node or a server.
        #[arg(long)]
        print_join_command: bool,
        /// Print the complete command that installs a node or a server of this cluster.
        #[arg(long, conflicts_with = "print_join_command")]
        print_install_command: bool,
    },
    /// List all tokens.
    List,
    /// Delete tokens.
    #[command(after_help = "Example: skep token delete abcdef")]
    Delete {
        /// Tokens, or their IDs (the part before the dot).
        #[arg(required = true)]
        tokens: Vec<String>,
    },
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    settings::block_on(answer(args)).map(|()| ExitCode::SUCCESS)
}

async fn answer(args: &Args) -> Result<()> {
    let client = args.admin.client().await?;
    match &args.verb {
        Verb::Create {
            token,
            server,
            ttl,
            description,
            print_join_command,
            print_install_command,
        } => {
            let token = token.clone().unwrap_or_else(Token::generate);
            let (purpose, usual) = if *server {
                (TokenUse::Server, SERVER_TTL)
            } else {
                (TokenUse::Node, NODE_TTL)
            };
            let lifetime = Some(ttl.unwrap_or(usual)).filter(|ttl| !ttl.is_zero());
            skep_server::create_token(&client, &token, purpose, lifetime, description).await?;
            if *print_join_command || *print_install_command {
                let cas = ca_bundle(&client, &args.admin.read()?).await?;
                // There are two CAs during a rotation. Print both, so that the command stays valid.
                let hash = skep_server::ca_hashes(&cas)?.join(" --ca-cert-hash ");
                let servers = servers(&client).await?;
                let command = if *server {
                    "server --join"
                } else {
                    "node --server"
                };
                let join = format!("{command} {servers} --token {token} --ca-cert-hash {hash}");
                if *print_install_command {
                    println!(
                        "skep install {join}{}",
                        crate::host::install::shared_settings(*server)?
                    );
                } else {
                    println!("skep {join}");
                }
            } else {
                println!("{token}");
            }
        }
        Verb::List => print(&skep_server::list_tokens(&client).await?),
        Verb::Delete { tokens } => {
            for token in tokens {
                let id = token.split('.').next().unwrap_or_default();
                skep_server::delete_token(&client, id).await?;
                println!("token {id} deleted");
            }
        }
    }
    Ok(())
}

/// Returns the cluster's CAs in PEM. The kubeconfig's may predate a rotation, so they are only a
/// fallback if the server does not publish its own.
pub(crate) async fn ca_bundle(client: &Client, kubeconfig: &Kubeconfig) -> Result<String> {
    if let Ok(trust) = skep_server::cluster_trust(client).await {
        return Ok(trust.ca_bundle);
    }
    let cluster = kubeconfig
        .clusters
        .first()
        .and_then(|named| named.cluster.as_ref());
    let data = cluster.and_then(|cluster| cluster.certificate_authority_data.clone());
    if let (None, Some(file)) = (
        &data,
        cluster.and_then(|cluster| cluster.certificate_authority.as_ref()),
    ) {
        return std::fs::read_to_string(file).with_context(|| format!("read {file}"));
    }
    let data = data.context("the kubeconfig has no CA certificate")?;
    String::from_utf8(STANDARD.decode(data)?).context("the CA certificate is not valid UTF-8")
}

/// Returns the API server URLs for nodes, which may differ from the local one.
pub(crate) async fn servers(client: &Client) -> Result<String> {
    let api = kube::Api::<Slice>::namespaced(client.clone(), "default");
    let slice = api
        .get("kubernetes")
        .await
        .context("read the endpoints of the API")?;
    slice.ports().next().context("the API has no port")?;
    let urls = slice.servers().map(|server| format!("https://{server}"));
    Ok(Vec::from_iter(urls).join(","))
}

fn print(entries: &[TokenEntry]) {
    let mut table = comfy_table::Table::new();
    table
        .load_style(comfy_table::presets::NOTHING)
        .set_header(["TOKEN", "EXPIRES", "DESCRIPTION"]);
    for entry in entries {
        let expires = match entry.expires {
            None => "never".to_owned(),
            Some(expires) if expires <= Timestamp::now() => format!("{expires} (expired)"),
            Some(expires) => expires.to_string(),
        };
        table.add_row([entry.token.to_string(), expires, entry.description.clone()]);
    }
    println!("{table}");
}
