//! `skep net explain`: traces a connection from the client's DNS lookup to the backend, across
//! nodes and through the ingress proxy (ADR 342).

mod cause;
mod client;
mod destination;
mod dns;
mod leg;
mod live;
mod path;
mod route;
mod simulate;

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::Result;

use self::client::Client;
use self::destination::DnsOptions;
use self::leg::{exit_code, text};
use self::simulate::simulate;
use crate::output::printer::warn;
use crate::output::text::Text;
use crate::query::context::{Context, EXIT_PARTIAL};

const EXAMPLES: &str = "\
Examples:
  skep net explain default/client default/web
  skep net explain -n shop deploy/cart svc/db:5432
  skep net explain shop/cart-0 db.prod:5432       resolved with the pod's search list
  skep net explain shop/cart-0 https://shop.example.com/api
  skep net explain 203.0.113.9 http://shop.example.com/ --resolve 192.0.2.10
  skep net explain --live deploy/cart db:5432

Exit codes: 0 forwarded, redirected or waiting, 1 refused or dropped, if only by one backend, 3 a node on the path did not answer.";

/// The connection to trace.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExplainArgs {
    /// The client: a pod (NAME or NAMESPACE/NAME), a pod of a workload (deploy/NAME), an ADDRESS,
    /// or a host process (`node` or node/NAME).
    pub(crate) source: String,
    /// The destination: a URL, or a DNS name, a Service or pod (NAMESPACE/NAME), svc/NAME,
    /// deploy/NAME, an ADDRESS or `node`, optionally with :PORT and /PROTOCOL. Without a port, the
    /// only port or else a ping is traced. A DNS name is really queried, from the client's pod.
    pub(crate) destination: String,
    /// Wait for the next real connection between the two, and print the datapath's decisions on all
    /// nodes that are reachable through the kubeconfig.
    #[arg(long, conflicts_with = "without_socket")]
    pub(crate) live: bool,
    /// Use this address for the destination's name, instead of asking DNS.
    #[arg(long, value_name = "ADDRESS")]
    resolve: Option<IpAddr>,
    /// Assume that the programs cannot see the pod's sockets, as with Kata Containers and gVisor.
    #[arg(long)]
    without_socket: bool,
}

/// # Errors
/// An end does not exist, or the client's node does not answer.
pub(crate) async fn run(cx: &Context, args: &ExplainArgs) -> Result<ExitCode> {
    for end in [&args.source, &args.destination]
        .into_iter()
        .filter(|end| !end.starts_with("node/"))
    {
        cx.note_namespace(end);
    }

    let options = DnsOptions {
        address: args.resolve,
        without_socket: args.without_socket,
    };

    let mut client = Client::find(cx, &args.source).await?;
    let mut to = destination::find(cx, &client, &args.destination, options).await?;
    client.enter_at(cx, to.address).await?;
    if args.live && to.failure.is_none() {
        return live::follow(cx, &client, &to).await;
    }

    let (legs, onward) = simulate(cx, &client, &to, args.without_socket).await?;
    let legs = Vec::from_iter(
        to.failure
            .take()
            .into_iter()
            .chain(legs)
            .chain(onward.iter().flatten().cloned()),
    );
    let _success = cx.out.one(&legs, |legs| Text::Plain(text(legs)))?;
    if let Err(error) = onward {
        warn(&format!(
            "failed to follow the request through the ingress proxy: {}",
            crate::describe(&error)
        ));
        return Ok(ExitCode::from(EXIT_PARTIAL));
    }
    Ok(exit_code(&legs))
}
