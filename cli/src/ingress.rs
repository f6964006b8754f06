//! `skep ingress check`: says which parts of an Ingress Skep would serve.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use skep_ingress_annotations::Verdict;
use skep_netcheck::{IngressField, review_ingresses};

use skep_net::{Format, Printer, Text, read_objects, table};

const EXAMPLES: &str = "\
Examples:
  skep ingress check -f ingress.yaml
  kubectl get ingresses,services -A -o yaml | skep ingress check -f -

Needs no cluster, so it checks no Secrets, and only the Services in the files.
An annotation or a path is served, conditional (see its detail), ignored, or refused.
A refused annotation may restrict access, so the Ingress is not served at all.
The exit code is 1 if anything is refused.";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Show which annotations and paths of Ingresses for ingress-nginx or another controller work
    /// here.
    #[command(after_help = EXAMPLES)]
    Check(Check),
}

#[derive(clap::Args)]
struct Check {
    /// A YAML or JSON file with Ingresses and their Services, or - for standard input.
    #[arg(long = "filename", short, value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The format: table, json, yaml or jsonpath=TEMPLATE.
    #[arg(long, short, default_value = "table")]
    output: Format,
}

pub(crate) fn run(
    Args {
        verb: Verb::Check(args),
    }: &Args,
) -> Result<ExitCode> {
    let mut all = Vec::new();
    let mut services = Vec::new();
    for file in &args.files {
        let objects = read_objects(file).with_context(|| format!("read {}", file.display()))?;
        for object in objects {
            let what = format!(
                "read {} {} in {}",
                object["kind"],
                object["metadata"]["name"],
                file.display()
            );
            match object["kind"].as_str() {
                Some("Ingress") => all.push(skep_codec::from_value(object).context(what)?),
                Some("Service") if object["apiVersion"] == "v1" => {
                    services.push(skep_codec::from_value(object).context(what)?);
                }
                _ => {}
            }
        }
    }
    let rows = review_ingresses(&all, &services);
    ensure!(!rows.is_empty(), "no object has the kind Ingress");
    let _success = Printer::new_plain(args.output.clone()).rows(&rows, describe)?;
    Ok(if rows.iter().any(|row| row.verdict == Verdict::Refused) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

fn describe(rows: &[IngressField]) -> Text {
    let row = |row: &IngressField| {
        let field = if row.field.is_empty() {
            "-"
        } else {
            &row.field
        };
        vec![
            row.ingress.clone(),
            field.to_owned(),
            format!("{:?}", row.verdict).to_lowercase(),
            row.detail.clone(),
        ]
    };
    table(
        &["INGRESS", "FIELD", "VERDICT", "DETAIL"],
        rows.iter().map(row),
    )
}
