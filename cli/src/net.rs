//! `skep net`: inspects the datapath of a node or of the whole cluster.

mod archive;
mod bugreport;
mod capture;
mod chart;
mod check;
mod cluster;
mod command;
mod conntrack;
mod context;
mod diff;
mod dns;
mod events;
mod explain;
mod filter;
mod find;
mod flows;
mod merge;
mod object;
mod output;
mod policy;
mod preflight;
mod preview;
mod remote;
mod source;
mod table;
mod tables;
mod tenant;
mod top;
mod traffic;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use skep_jsonpath::JsonPath;

use self::command::Noun;
use self::context::{Context, Place};
use self::filter::Filter;

pub(crate) use self::chart::dial_stdio;
pub(crate) use self::output::{Format, Printer};
pub(crate) use self::preview::read as read_objects;
pub(crate) use self::table::{Text, table};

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
#[command(after_help = EXAMPLES, help_template = command::help_template())]
pub(crate) struct NetArgs {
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

/// Prints the requested rows.
///
/// # Errors
/// The node is unreachable or returns an error.
pub(crate) fn run(args: NetArgs) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    // An error may quote a node or an archive.
    runtime
        .block_on(answer(args))
        .map_err(|error| anyhow!(table::printable_lines(&crate::describe(&error))))
}

async fn answer(args: NetArgs) -> Result<ExitCode> {
    if let Some(timeout) = args.place.request_timeout {
        source::REQUEST_TIMEOUT.get_or_init(|| timeout);
    }
    let mut cx = Context::new(
        args.place,
        Printer::new(args.output, args.sort_by, args.watch),
    );
    let noun = args.noun.without_aliases();
    anyhow::ensure!(
        cx.selector().is_none() || noun.takes_selector(),
        "this command takes no label selector: omit -l"
    );
    cx.open_archive(&noun)?;
    let run = async {
        loop {
            cx.select(args.filter.clone(), noun.subject(), noun.target())
                .await?;
            let code = Box::pin(dispatch(&cx, &noun)).await?;
            let code = cx.exit_code(code);
            if !args.watch || matches!(noun, Noun::Top(_) | Noun::Map(command::Map::Browse(_))) {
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
        Noun::Preflight => preflight::run(cx).await,
        Noun::Check(args) => check::run(cx, args).await,
        Noun::Status => tables::status(cx).await,
        Noun::Explain(args) => explain::run(cx, args).await,
        Noun::Verify { repair, yes } => tables::verify(cx, *repair, *yes).await,
        Noun::Flows(args) => flows::run(cx, args).await,
        Noun::Traffic(args) => traffic::run(cx, args).await,
        Noun::Drops => tables::drops(cx).await,
        Noun::Top(args) => top::run(cx, args).await,
        Noun::Capture(_) if cx.is_remote() && cx.names_node() => anyhow::bail!(
            "--node cannot capture packets: run this command on the node, e.g. through ssh or kubectl exec"
        ),
        Noun::Capture(args) => capture::run(&cx.source().await?, cx.out.filter(), args).await,
        Noun::Service(verb) => tables::service(cx, verb).await,
        Noun::Backend(verb) => {
            tables::lookup(
                cx,
                "backend",
                verb.target(),
                find::backends,
                table::backends,
            )
            .await
        }
        Noun::Endpoint(verb) => {
            tables::lookup(
                cx,
                "endpoint",
                verb.target(),
                find::endpoints,
                table::endpoints,
            )
            .await
        }
        Noun::Policy(verb) => tables::policy(cx, verb).await,
        Noun::Ct(args) => conntrack::run(cx, args).await,
        Noun::Node(verb) => tables::node(cx, verb).await,
        Noun::Map(verb) => tables::map(cx, verb).await,
        Noun::Prog(verb) => tables::prog(cx, verb).await,
        Noun::Wait(args) => cluster::wait(cx, args).await,
        Noun::Lag => cluster::lag(cx).await,
        Noun::Bugreport { file } => bugreport::run(cx, file.as_deref()).await,
        Noun::Diff(args) => diff::run(cx, args).await,
        Noun::Dns(args) => dns::run(cx, args).await,
        Noun::Alias(_) => unreachable!("aliases are replaced first"),
    }
}
