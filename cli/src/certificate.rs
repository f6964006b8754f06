//! `skep certificate` and `skep kubeconfig`: client certificates and CAs.

mod rotate;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use kube::api::ListParams;
use kube::config::Kubeconfig;
use kube::{Api, Client, ResourceExt as _};
use skep_net::{Format, Printer, Text, table};
use skep_server::IssuedCertificate;

use crate::admin::Admin;
use crate::settings::{self, duration};
use crate::token;

/// The shortest certificate lifetime that the API accepts.
const TTL_MIN: Duration = Duration::from_mins(10);

#[derive(clap::Args)]
pub(crate) struct CertificateArgs {
    #[command(subcommand)]
    verb: CertificateVerb,
    #[command(flatten)]
    admin: Admin,
}

#[derive(clap::Subcommand)]
enum CertificateVerb {
    /// List the client certificates that the cluster has issued.
    #[command(after_help = "Example: skep certificate list -o json")]
    List {
        /// The output format: table, wide, json, yaml, or jsonpath=TEMPLATE as for kubectl.
        #[arg(short, long, default_value = "table", value_name = "FORMAT")]
        output: Format,
    },
    /// Revoke certificates, with all their renewals. Their open connections are closed.
    #[command(after_help = "Examples:
  skep certificate revoke --user jane
  skep certificate revoke --file leaked.kubeconfig

Deleting a Node revokes its certificate. If you revoke admin.kubeconfig, restart the server to get a new one.")]
    Revoke(Selection),
    /// Rotate all CAs and the service account signing key, without downtime.
    #[command(after_help = "Examples:
  skep certificate rotate-ca --dry-run
  skep certificate rotate-ca
  skep certificate rotate-ca --keep-old     then distribute new kubeconfigs, and run it again

Rotation has three phases: trust both the old and the new keys, issue new credentials, drop the old keys.
If the command is interrupted, run it again.")]
    RotateCa(rotate::Args),
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct Selection {
    /// IDs from `skep certificate list`.
    ids: Vec<String>,
    /// Revoke all listed certificates of this user, e.g. jane or system:node:worker-1.
    #[arg(long)]
    user: Option<String>,
    /// Revoke the certificate in this PEM file or kubeconfig, even if it is not listed.
    #[arg(long)]
    file: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(crate) struct KubeconfigArgs {
    #[command(subcommand)]
    verb: KubeconfigVerb,
    #[command(flatten)]
    admin: Admin,
}

#[derive(clap::Subcommand)]
enum KubeconfigVerb {
    /// Create a kubeconfig with a short-lived client certificate for a user.
    #[command(after_help = "Example:
  skep kubeconfig create jane --group developers --ttl 8h --file jane.kubeconfig
  kubectl -n shop create rolebinding developers --clusterrole edit --group developers

The user has no permissions until a binding grants some.")]
    Create {
        /// The user's name.
        user: String,
        /// A group that the user belongs to. May be repeated.
        #[arg(long = "group", value_name = "GROUP", value_delimiter = ',')]
        groups: Vec<String>,
        /// The certificate's lifetime: at least 10m, and at most --cluster-signing-duration.
        #[arg(long, default_value = "8h", value_parser = duration)]
        ttl: Duration,
        /// The API server's URL in the kubeconfig [default: the address that nodes use].
        #[arg(long, value_name = "URL")]
        server: Option<String>,
        /// Write to this file, readable only by its owner [default: standard output].
        #[arg(long)]
        file: Option<PathBuf>,
    },
}

pub(crate) fn run_certificate(args: &CertificateArgs) -> Result<ExitCode> {
    settings::block_on(async {
        let client = args.admin.client().await?;
        match &args.verb {
            CertificateVerb::List { output } => {
                Printer::new_plain(output.clone()).rows(&list(&client).await?, text)
            }
            CertificateVerb::RotateCa(rotation) => rotate::run(rotation, &args.admin).await,
            CertificateVerb::Revoke(selection) => {
                let mut records = select(&client, selection).await?;
                // Revoke the caller's certificate last, because that closes this connection.
                let own = of_kubeconfig(args.admin.read()?).map(|own| own.name_any());
                records.sort_by_key(|record| record.metadata.name == own);
                for record in records {
                    let id = record.name_any();
                    let user = record.spec.user.clone();
                    skep_server::revoke_certificate(&client, record).await?;
                    println!("certificate {id} of {user} revoked");
                }
                Ok(ExitCode::SUCCESS)
            }
        }
    })
}

pub(crate) fn run_kubeconfig(args: &KubeconfigArgs) -> Result<ExitCode> {
    let KubeconfigVerb::Create {
        user,
        groups,
        ttl,
        server,
        file,
    } = &args.verb;
    ensure!(*ttl >= TTL_MIN, "--ttl must be at least 10m");
    ensure!(
        groups.iter().all(|group| group != "system:masters"),
        "--group system:masters bypasses authorization: bind the ClusterRole cluster-admin to another group instead"
    );
    settings::block_on(async {
        let client = args.admin.client().await?;
        let ca_bundle = token::ca_bundle(&client, &args.admin.read()?).await?;
        let servers = match server {
            Some(server) => server.clone(),
            None => token::servers(&client).await?,
        };
        let cluster = &args.admin.name;
        let server = servers.split(',').next().unwrap_or_default();
        let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
        let identity = skep_server::request_user(&client, user, &groups, *ttl).await?;
        match file {
            Some(file) => {
                skep_server::write_kubeconfig(file, cluster, server, &ca_bundle, &identity)?;
            }
            None => print!(
                "{}",
                skep_server::kubeconfig(cluster, server, &ca_bundle, &identity)?
            ),
        }
        let record = IssuedCertificate::of_pem(identity.certificate_pem.as_bytes())
            .context("parse the certificate")?;
        eprintln!(
            "certificate {} of {user} expires at {}",
            record.name_any(),
            record.spec.not_after.0
        );
        Ok(ExitCode::SUCCESS)
    })
}

async fn list(client: &Client) -> Result<Vec<IssuedCertificate>> {
    let listed = Api::<IssuedCertificate>::all(client.clone())
        .list(&ListParams::default())
        .await;
    let mut records = listed.context("list the certificates")?.items;
    records
        .iter_mut()
        .for_each(|record| record.metadata.managed_fields = None);
    records
        .sort_by(|a, b| (&a.spec.user, &a.spec.not_after).cmp(&(&b.spec.user, &b.spec.not_after)));
    Ok(records)
}

async fn select(
    client: &Client,
    Selection { ids, user, file }: &Selection,
) -> Result<Vec<IssuedCertificate>> {
    if let Some(file) = file {
        return Ok(vec![
            read(file).with_context(|| format!("read {}", file.display()))?,
        ]);
    }
    let mut records = list(client).await?;
    records.retain(|record| {
        ids.contains(&record.name_any()) || user.as_ref() == Some(&record.spec.user)
    });
    let unknown = ids
        .iter()
        .find(|id| records.iter().all(|record| record.name_any() != **id));
    match unknown.or(user.as_ref().filter(|_| records.is_empty())) {
        Some(unknown) => {
            anyhow::bail!(
                "no certificate is listed for {unknown}: see `skep certificate list`, or use --file"
            )
        }
        None => Ok(records),
    }
}

/// Reads the certificate from a PEM file or a kubeconfig.
fn read(file: &Path) -> Result<IssuedCertificate> {
    let record = IssuedCertificate::of_pem(&std::fs::read(file)?)
        .or_else(|| of_kubeconfig(skep_kubeconfig::read(Some(file)).ok()?));
    record.context(
        "expected a client certificate in PEM, or a kubeconfig with one client certificate",
    )
}

fn of_kubeconfig(config: Kubeconfig) -> Option<IssuedCertificate> {
    IssuedCertificate::of_pem(&only_certificate(config)?)
}

/// Returns the PEM certificate, if exactly one user has one.
fn only_certificate(config: Kubeconfig) -> Option<Vec<u8>> {
    let mut certificates = config.auth_infos.into_iter().filter_map(|named| {
        let user = named.auth_info?;
        match user.client_certificate_data {
            Some(data) => STANDARD.decode(data).ok(),
            None => std::fs::read(user.client_certificate?).ok(),
        }
    });
    certificates
        .next()
        .filter(|_| certificates.next().is_none())
}

fn text(records: &[IssuedCertificate]) -> Text {
    let row = |record: &IssuedCertificate| {
        let spec = &record.spec;
        let status = match spec.revoked {
            true => "revoked",
            false if spec.not_after.0 < Timestamp::now() => "expired",
            false => "valid",
        };
        vec![
            record.name_any(),
            spec.user.clone(),
            spec.groups.join(","),
            spec.not_after.0.to_string(),
            status.to_owned(),
        ]
    };
    table(
        &["ID", "USER", "GROUPS", "EXPIRES", "STATUS"],
        records.iter().map(row),
    )
}
