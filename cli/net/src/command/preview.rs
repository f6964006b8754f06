//! `skep net policy preview` and `suggest`. They ask the API server, and need no node.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use skep_netreport::server::{Denied, PREFIX, PREVIEW_MANAGER, Preview, Suggestion};

use super::flows::seconds;
use crate::output::text::{Text, table};
use crate::query::context::Context;
use crate::transport::report::{get, send};

/// Arguments of `skep net policy preview`.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  skep net policy preview -f deny-all.yaml -f allow-web.yaml
  skep net policy suggest -n shop | skep net policy preview -f -

All policies are evaluated together, and as enforced also if they are in audit mode. The exit code
is 0 only if all known connections were checked, and none would be denied.")]
pub(crate) struct PreviewArgs {
    /// A YAML or JSON file with NetworkPolicies, ClusterNetworkPolicies or NodeNetworkPolicies,
    /// or - for standard input. May be repeated.
    #[arg(short, long = "filename", required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    scope: Scope,
}

/// Arguments of `skep net policy suggest`.
#[derive(clap::Args)]
#[command(
    after_help = "Example: skep net policy suggest -n shop --since 12h > policies.yaml

Review the result: it allows whatever was seen, and nothing that is rarer."
)]
pub(crate) struct SuggestArgs {
    #[command(flatten)]
    scope: Scope,
}

#[derive(clap::Args)]
struct Scope {
    /// Include the connections that have ended within this time.
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = seconds)]
    since: u32,
}

pub(crate) async fn preview(cx: &Context, args: &PreviewArgs) -> Result<ExitCode> {
    let client = cx.client()?;
    let namespace = cx.api_namespace()?;
    let mut policies = Vec::new();
    for file in &args.files {
        for object in read(file).with_context(|| format!("read {}", file.display()))? {
            policies.push(
                admit(&client, &namespace, object)
                    .await
                    .with_context(|| file.display().to_string())?,
            );
        }
    }

    let request = http::Request::post(format!("/{PREFIX}/preview/{}", args.scope.since));
    let Preview {
        denied,
        is_partial,
        notes,
    } = send(&client, request.body(serde_json::to_vec(&policies)?)?).await?;
    warn(&notes);
    ensure!(
        !(is_partial && denied.is_empty()),
        "no result, because not all connections were checked"
    );
    let _success = cx.out.rows(&denied, denied_table)?;
    Ok(if denied.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

pub(crate) async fn suggest(cx: &Context, args: &SuggestArgs) -> Result<ExitCode> {
    let client = cx.client()?;
    let namespace = cx.api_namespace()?;
    let Suggestion {
        policies,
        mut notes,
    } = get(
        &client,
        &format!("suggest/{namespace}/{}", args.scope.since),
    )
    .await?;
    notes.extend(
        (policies.len() == 1).then(|| format!("no connections were seen in namespace {namespace}")),
    );
    warn(&notes);
    let documents = |list: &Value| {
        let each = list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|it| serde_saphyr::to_string(it).ok());
        Text::Plain(each.collect::<Vec<_>>().join("---\n"))
    };

    cx.out.one(
        &json!({"apiVersion": "v1", "kind": "List", "items": policies}),
        documents,
    )
}

/// The objects in a file's documents and lists.
pub fn read(file: &Path) -> Result<Vec<Value>> {
    let text = if file == Path::new("-") {
        std::io::read_to_string(std::io::stdin())?
    } else {
        std::fs::read_to_string(file)?
    };

    let documents: Vec<Value> = serde_saphyr::from_multiple(&text)?;
    let objects = |document: Value| {
        document["items"]
            .as_array()
            .cloned()
            .unwrap_or_else(|| vec![document])
    };

    Ok(documents
        .into_iter()
        .filter(|document| !document.is_null())
        .flat_map(objects)
        .collect())
}

/// The policy as the server would store it, after validation, defaults and admission.
async fn admit(client: &Client, namespace: &str, object: Value) -> Result<DynamicObject> {
    let mut object: DynamicObject =
        serde_json::from_value(object).context("expected a Kubernetes object")?;
    let kind = GroupVersionKind::try_from(
        object
            .types
            .as_ref()
            .context("an object has no apiVersion and kind")?,
    )?;
    let resource = ApiResource::from_gvk(&kind);
    let name = object.name_any();
    let api = match kind.kind.as_str() {
        "NetworkPolicy" => Api::namespaced_with(
            client.clone(),
            object.metadata.namespace.as_deref().unwrap_or(namespace),
            &resource,
        ),
        "ClusterNetworkPolicy" | "NodeNetworkPolicy" => {
            Api::<DynamicObject>::all_with(client.clone(), &resource)
        }
        other => bail!(
            "{other} {name} is not a NetworkPolicy, a ClusterNetworkPolicy or a NodeNetworkPolicy"
        ),
    };

    object.metadata.managed_fields = None;
    let params = PatchParams::apply(PREVIEW_MANAGER)
        .force()
        .dry_run()
        .validation_strict();
    let what = || format!("{} {name}", kind.kind);
    let mut admitted = api
        .patch(&name, &params, &Patch::Apply(&object))
        .await
        .map_err(|error| match error {
            kube::Error::Api(status) => anyhow::anyhow!(status.message),
            error => error.into(),
        })
        .with_context(what)?;

    // An apply keeps the rules that another manager owns, but the file is the whole policy.
    if let Some(spec) = admitted.data["spec"].as_object_mut() {
        spec.retain(|field, _| {
            !["ingress", "egress"].contains(&field.as_str())
                || !object.data["spec"][field].is_null()
        });
    }
    Ok(admitted)
}

fn warn(notes: &[String]) {
    notes
        .iter()
        .for_each(|note| eprintln!("skep: warning: {note}"));
}

fn denied_table(rows: &[Denied]) -> Text {
    if rows.is_empty() {
        return Text::Plain("no open or recent connection would be denied".to_owned());
    }
    let row = |one: &Denied| {
        let seen = one
            .age_s
            .map_or_else(|| "open".to_owned(), |age| format!("{age}s ago"));
        vec![
            one.source.clone(),
            one.destination.clone(),
            format!("{}/{}", one.port, one.protocol),
            one.direction.clone(),
            seen,
        ]
    };

    table(
        &["SOURCE", "DESTINATION", "PORT", "DENIED AT", "SEEN"],
        rows.iter().map(row),
    )
}
