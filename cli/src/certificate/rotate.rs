//! `skep certificate rotate-ca`: drives the phases of a CA rotation (ADR 296).

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use jiff::Timestamp;
use skep_clock::InstantExt as _;
use skep_net::{Format, Printer, Text, table};
use skep_server::{Phase, RotationStatus, advance_rotation, cluster_trust, rotation_status};
use tokio::time::{Instant, sleep};

use super::{list, only_certificate};
use crate::admin::Admin;
use crate::settings::duration;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the server to write the new kubeconfig that this command reads.
const KUBECONFIG_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of names in a progress line.
const NAMES_MAX: usize = 5;

#[derive(clap::Args)]
pub(super) struct Args {
    /// Show what would be replaced and what would stop working, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Stop after issuing new credentials, and keep the old ones valid.
    #[arg(long)]
    keep_old: bool,
    /// Grace period for pods to reload their tokens before the old ones become invalid.
    #[arg(long, default_value = "2m", value_parser = duration)]
    grace: Duration,
    /// Timeout for each phase.
    #[arg(long, default_value = "10m", value_parser = duration)]
    timeout: Duration,
    /// Do not wait for nodes and Secrets. Requests with their old tokens may then fail.
    #[arg(long)]
    force: bool,
    /// The format of --dry-run: table, json, yaml, or jsonpath=TEMPLATE as for kubectl.
    #[arg(
        short,
        long,
        default_value = "table",
        value_name = "FORMAT",
        requires = "dry_run"
    )]
    output: Format,
}

/// A line of the plan.
#[derive(Clone, serde::Serialize)]
struct Effect {
    subject: String,
    effect: String,
}

pub(super) async fn run(args: &Args, admin: &Admin) -> Result<ExitCode> {
    let mut status = rotation_status(&admin.client().await?).await?;
    let is_new = status.is_finished;
    if args.dry_run || is_new {
        let code = Printer::new_plain(args.output.clone())
            .rows(&plan(admin, &status, is_new).await?, text)?;
        if args.dry_run {
            return Ok(code);
        }
        status = advance_rotation(&admin.client().await?, status.version, args.force).await?;
    }
    let id = status.version.map(|version| version.id);
    while !status.is_finished {
        status = wait_for_phase(args, admin, status).await?;
        ensure!(
            status.version.map(|version| version.id) == id,
            "another rotation has begun; see --dry-run"
        );
        match status.version.map(|version| version.phase) {
            Some(Phase::Issue) if args.keep_old => {
                println!(
                    "New credentials are issued, and the old ones still work. To drop them, run this command again."
                );
                return Ok(ExitCode::SUCCESS);
            }
            Some(Phase::Issue) => {
                check_kubeconfig(admin).await?;
                eprintln!(
                    "waiting {}s for pods to reload their tokens",
                    args.grace.as_secs()
                );
                sleep(args.grace).await;
            }
            // Another client has finished it.
            _ if status.is_finished => break,
            _ => {}
        }
        status = advance(args, admin, status).await?;
    }
    let hash = skep_server::ca_hash(&cluster_trust(&admin.client().await?).await?.ca_bundle)?;
    println!(
        "Rotated the CAs and the service account key. Join commands now need --ca-cert-hash {hash}"
    );
    println!("Back up a server's pki directory again.");
    if !status.offline_nodes.is_empty() {
        println!(
            "These nodes get new certificates when they return: {}",
            names(&status.offline_nodes)
        );
    }
    Ok(ExitCode::SUCCESS)
}

async fn plan(admin: &Admin, status: &RotationStatus, is_new: bool) -> Result<Vec<Effect>> {
    let mut rows = Vec::new();
    let mut add = |subject: &str, effect: &str| {
        rows.push(Effect {
            subject: subject.to_owned(),
            effect: effect.to_owned(),
        });
    };
    if let Some(version) = status.version.filter(|_| !is_new) {
        add(
            &format!("rotation {version}"),
            &format!(
                "is resumed; {}",
                waiting(status).unwrap_or("ready".to_owned())
            ),
        );
    }
    for (file, expiry) in &status.cas {
        add(
            file,
            &format!("is replaced (expires {})", expiry.strftime("%F")),
        );
    }
    add(
        "sa.key",
        "is replaced, and so are the tokens in pods and in Secrets; copies of them stop working",
    );
    add(
        "kubeconfigs on servers",
        "are replaced; copies of them and of files in pki/ stop working",
    );
    add(
        "join commands",
        "need a new --ca-cert-hash; nodes that have joined keep their settings",
    );
    for node in &status.offline_nodes {
        add(
            &format!("node {node}"),
            "is not ready, and gets new certificates when it returns",
        );
    }
    for record in list(&admin.client().await?).await? {
        let spec = &record.spec;
        let is_renewed = spec.user.starts_with("system:node:") || spec.user == "kubernetes-admin";
        if !is_renewed && !spec.revoked && spec.not_after.0 > Timestamp::now() {
            add(
                &format!("user {}", spec.user),
                "needs a new kubeconfig, created during the --keep-old pause or later",
            );
        }
    }
    rows.dedup_by(|a, b| a.subject == b.subject);
    Ok(rows)
}

fn text(rows: &[Effect]) -> Text {
    table(
        &["SUBJECT", "EFFECT"],
        rows.iter()
            .map(|row| vec![row.subject.clone(), row.effect.clone()]),
    )
}

/// Waits until the current phase is complete. The server may restart meanwhile, and the kubeconfig
/// is read for each request, because it changes.
async fn wait_for_phase(
    args: &Args,
    admin: &Admin,
    mut status: RotationStatus,
) -> Result<RotationStatus> {
    eprintln!(
        "{}",
        match status.version.map(|version| version.phase) {
            Some(Phase::Trust) => "[1/3] trusting the old and the new keys",
            Some(Phase::Issue) => "[2/3] issuing new certificates and tokens",
            Some(Phase::Drop) | None => "[3/3] dropping the old keys",
        }
    );
    let deadline = Instant::now().plus(args.timeout);
    let mut shown = None;
    let mut problem = waiting(&status);
    while !status.is_ready(args.force) {
        if Instant::now() >= deadline {
            bail!(
                "timed out, {}. Check their logs, and run this command again; --force skips nodes and Secrets, and \
                 `skep server remove` removes a lost server",
                problem.unwrap_or_default()
            );
        }
        if problem != shown {
            eprintln!("      {}", problem.as_deref().unwrap_or_default());
            shown.clone_from(&problem);
        }
        sleep(POLL_INTERVAL).await;
        match async { rotation_status(&admin.client().await?).await }.await {
            Ok(latest) => (problem, status) = (waiting(&latest), latest),
            Err(error) => problem = Some(format!("waiting for the API server: {error:#}")),
        }
    }
    Ok(status)
}

/// Starts the next phase. On a concurrent change, returns the cluster's current status instead.
async fn advance(args: &Args, admin: &Admin, status: RotationStatus) -> Result<RotationStatus> {
    let client = admin.client().await?;
    match advance_rotation(&client, status.version, args.force).await {
        Err(error) if matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 409) => {
            rotation_status(&client).await
        }
        advanced => advanced,
    }
}

/// Fails if the next phase would invalidate this command's own kubeconfig.
async fn check_kubeconfig(admin: &Admin) -> Result<()> {
    let trust = cluster_trust(&admin.client().await?).await?;
    let deadline = Instant::now().plus(KUBECONFIG_TIMEOUT);
    while only_certificate(admin.read()?).is_some_and(|pem| trust.is_stale_certificate(&pem)) {
        if Instant::now() >= deadline {
            bail!(
                "this kubeconfig would stop working: copy admin.kubeconfig from a server again, or make one with \
                 `skep kubeconfig create`, and run this command with it"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn waiting(status: &RotationStatus) -> Option<String> {
    let kinds = [
        ("servers", &status.waiting_servers),
        ("nodes", &status.waiting_nodes),
        ("Secrets", &status.waiting_secrets),
    ];
    let lists = kinds
        .iter()
        .filter(|(_, all)| !all.is_empty())
        .map(|(kind, all)| format!("{kind} {}", names(all)));
    Some(lists.collect::<Vec<_>>().join("; "))
        .filter(|text| !text.is_empty())
        .map(|text| format!("waiting for {text}"))
}

fn names(all: &[String]) -> String {
    match all.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => all.join(", "),
    }
}
