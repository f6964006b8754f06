//! The command line of `skep net`: its global flags, and the dispatch to one command.

mod mode;
mod noun;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use skep_jsonpath::JsonPath;

use self::noun::Noun;
use super::command::{
    bugreport, capture, check, conntrack, diff, dns, explain, flows, map, node, policy, preflight,
    prog, propagation, service, status, top, traffic, verify,
};
use super::output::filter::Filter;
use super::output::printer::{Format, Printer};
use super::output::text::printable_lines;
use super::query::context::{Context, Place};
use super::query::lookup::lookup;
use super::table::endpoint::{endpoints, find_endpoints};
use super::table::service::{backends, find_backends};
use super::transport::maps::OpenMaps;
use super::transport::timeout::set_request_timeout;

/// The polling interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  skep net check -A                           Services, Ingresses and policies that cannot work
  skep net explain deploy/client svc/web      trace a connection, with the deciding map entries
  skep net service list -n shop -l app=web
  skep net service get svc/web                every port of a Service, with its backends
  skep net service stats --sort-by refused    connections, latency, refusals and retransmits
  skep net endpoint get deploy/web            the pods of a Deployment, and their nodes
  skep net flows --verdict refused,dropped    stream failed connections
  skep net policy preview -f deny.yaml        the connections that new policies would deny
  skep net wait service shop/web              return when the last change is in every kernel
  skep net verify --cluster                   compare every kernel with the desired state
  skep net --node worker-2 ct get 10.42.0.7   one node, through the API server
  skep net service list -o 'jsonpath={[*].name}'

Exit codes: 0 success, 1 failed, not found, different or not forwarded, 2 usage error,
3 some nodes did not answer.";

/// Arguments of `skep net`.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES, help_template = noun::help_template())]
pub struct NetArgs {
    /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(
        short,
        long,
        global = true,
        default_value = "table",
        value_name = "FORMAT"
    )]
    output: Format,
    /// Poll every second and print changes, until interrupted.
    #[arg(short, long, global = true)]
    watch: bool,
    /// Sort rows by a field of the JSON output, e.g. name or `{.backends[0].address}`.
    #[arg(long, global = true, value_name = "JSONPATH")]
    sort_by: Option<JsonPath>,
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    filter: Filter,
    #[command(subcommand)]
    noun: Noun,
}

/// Runs a command. Without `open_maps`, it cannot capture packets, nor read the maps of a dead
/// daemon.
///
/// # Errors
/// The node is unreachable or returns an error.
pub fn run(args: NetArgs, open_maps: Option<OpenMaps>) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    // An error may quote a node or an archive.
    runtime
        .block_on(answer(args, open_maps))
        .map_err(|error| anyhow!(printable_lines(&crate::describe(&error))))
}

async fn answer(args: NetArgs, open_maps: Option<OpenMaps>) -> Result<ExitCode> {
    if let Some(timeout) = args.place.request_timeout {
        set_request_timeout(timeout);
    }
    let mut cx = Context::new(
        args.place,
        Printer::new(args.output, args.sort_by, args.watch),
    );
    cx.open_maps = open_maps;
    let noun = args.noun.without_aliases();
    anyhow::ensure!(
        cx.selector().is_none() || noun.takes_selector(),
        "this command takes no label selector: omit -l"
    );
    anyhow::ensure!(
        !(cx.is_archive() && noun.needs_running_node()),
        "this command needs a running node: omit --from"
    );
    cx.open_archive()?;
    mode::check(&cx, &noun).await?;

    let run = async {
        loop {
            cx.select(args.filter.clone(), noun.subject(), noun.target())
                .await?;
            let code = Box::pin(dispatch(&cx, &noun)).await?;
            let code = cx.exit_code(code);
            // The terminal interfaces refresh themselves, and return when the user quits.
            if !args.watch || matches!(noun, Noun::Top(_) | Noun::Map(map::Map::Browse(_))) {
                return anyhow::Ok(code);
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    };

    tokio::select! {
        _ = tokio::signal::ctrl_c(), if args.watch => Ok(ExitCode::SUCCESS),
        code = run => code,
    }
}

async fn dispatch(cx: &Context, noun: &Noun) -> Result<ExitCode> {
    match noun {
        Noun::Preflight(args) => preflight::run(cx, args).await,
        Noun::Check(args) => check::run(cx, args).await,
        Noun::Status => status::status(cx).await,
        Noun::Explain(args) => explain::run(cx, args).await,
        Noun::Verify { repair, yes } => verify::run(cx, *repair, *yes).await,
        Noun::Flows(args) => flows::run(cx, args).await,
        Noun::Traffic(args) => traffic::run(cx, args).await,
        Noun::Drops => status::drops(cx).await,
        Noun::Top(args) => top::run(cx, args).await,
        Noun::Capture(_) if cx.is_remote() && cx.names_node() => anyhow::bail!(
            "--node cannot capture packets: run this command on the node, e.g. through ssh or kubectl exec"
        ),
        Noun::Capture(args) => capture::run(cx, args).await,
        Noun::Service(verb) => service::run(cx, verb).await,
        Noun::Backend(verb) => lookup(cx, "backend", verb.target(), find_backends, backends).await,
        Noun::Endpoint(verb) => {
            lookup(cx, "endpoint", verb.target(), find_endpoints, endpoints).await
        }
        Noun::Policy(verb) => policy::run(cx, verb).await,
        Noun::Ct(args) => conntrack::run(cx, args).await,
        Noun::Node(verb) => node::run(cx, verb).await,
        Noun::Map(verb) => map::run(cx, verb).await,
        Noun::Prog(verb) => prog::run(cx, verb).await,
        Noun::Wait(args) => propagation::wait(cx, args).await,
        Noun::Lag => propagation::lag(cx).await,
        Noun::Bugreport { file } => bugreport::run(cx, file.as_deref()).await,
        Noun::Diff(args) => diff::run(cx, args).await,
        Noun::Dns(args) => dns::run(cx, args).await,
        Noun::Alias(_) => unreachable!("aliases are replaced first"),
    }
}
