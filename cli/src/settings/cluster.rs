//! Control plane options: addresses, certificates, access control and audit.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ipnet::IpNet;
use skep_flags::duration;
use skep_server::{PodRange, ServiceAccountOptions};

use super::address::one_of_each;

const DENY_EXTERNAL_IPS: &str = "DenyServiceExternalIPs";

/// The cluster's addresses and certificates.
#[derive(clap::Args)]
pub(crate) struct Cluster {
    /// The pod CIDR, from which each node gets a subnet: IPv4, IPv6, or both, separated by a comma.
    #[arg(
        long,
        default_value = "10.42.0.0/16",
        value_delimiter = ',',
        value_name = "CIDR,…"
    )]
    cluster_cidr: Vec<IpNet>,
    /// The prefix length of a node's IPv4 pod CIDR.
    #[arg(long, default_value_t = 24, value_name = "LENGTH")]
    node_cidr_mask_size_ipv4: u8,
    /// The prefix length of a node's IPv6 pod CIDR.
    #[arg(long, default_value_t = 64, value_name = "LENGTH")]
    node_cidr_mask_size_ipv6: u8,
    /// The CIDR for cluster IPs: one, or one per address family, separated by a comma. The first is
    /// the default.
    #[arg(
        long,
        default_value = "10.96.0.0/16",
        value_delimiter = ',',
        value_name = "CIDR,…"
    )]
    pub(crate) service_cidr: Vec<IpNet>,
    /// The lifetime of the nodes' certificates, e.g. 8760h.
    #[arg(long, default_value = "8760h", value_parser = duration, value_name = "DURATION")]
    cluster_signing_duration: Duration,
    /// Allow anonymous requests, as system:anonymous. If false, only health checks are allowed, and
    /// nodes need the CA certificate to join (--ca-file).
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    anonymous_auth: bool,
    /// Admission plugins to enable in addition to the default ones.
    #[arg(long, value_delimiter = ',', value_name = "PLUGIN,…", value_parser = [DENY_EXTERNAL_IPS])]
    enable_admission_plugins: Vec<String>,
    /// CIDRs in which any user may give a Service external IPs. Other addresses require the
    /// permission to use services/externalips.
    #[arg(long, value_delimiter = ',', value_name = "CIDR,…")]
    external_ip_cidrs: Vec<IpNet>,
    /// Path to an EncryptionConfiguration for encryption at rest, as in kube-apiserver. Reloaded on
    /// change [default: STATE_DIR/pki/encryption.yaml, which encrypts Secrets with a per-cluster
    /// key].
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Path to a KubeSchedulerConfiguration with profiles, plugins and extenders, as in
    /// kube-scheduler. Must be the same on all servers.
    #[arg(long, value_name = "FILE")]
    scheduler_config: Option<PathBuf>,
    /// Serve Gateways and Ingresses of class skep. If false, neither these classes nor the Gateway
    /// API CRDs are installed.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    ingress: bool,
    /// Cloud provider plugin: the path of an executable, or a gRPC endpoint as unix:///PATH or
    /// http://HOST:PORT. Must be the same on all servers.
    #[arg(long, value_name = "PLUGIN")]
    cloud_plugin: Option<skep_server::CloudPlugin>,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    audit: Audit,
}

/// Authentication, authorization and admission options, as in kube-apiserver.
#[derive(clap::Args)]
struct Access {
    /// Path to an AuthenticationConfiguration with OIDC issuers and anonymous access rules.
    #[arg(long, value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// Path to the kubeconfig of a webhook that authenticates unknown bearer tokens.
    #[arg(long, value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// Cache TTL for the token webhook's responses.
    #[arg(long, default_value = "2m", value_parser = duration, value_name = "DURATION")]
    authentication_token_webhook_cache_ttl: Duration,
    /// Path to an AuthorizationConfiguration with the chain of authorizers, including webhooks
    /// [default: Node, RBAC].
    #[arg(long, value_name = "FILE")]
    authorization_config: Option<PathBuf>,
    /// Path to an AdmissionConfiguration with the defaults and exemptions of Pod Security. Changes
    /// need a restart.
    #[arg(long, value_name = "FILE")]
    admission_control_config_file: Option<PathBuf>,
    /// The issuer of service account tokens. If repeated, new tokens have the first, and all are
    /// accepted. The tokens of running pods outlive a change.
    #[arg(
        long,
        default_value = ServiceAccountOptions::ISSUER,
        value_parser = issuer,
        value_name = "URL"
    )]
    service_account_issuer: Vec<String>,
    /// The audiences that the API server accepts, and that tokens have by default [default: the
    /// issuers].
    #[arg(
        long,
        value_delimiter = ',',
        value_parser = clap::builder::NonEmptyStringValueParser::new(),
        value_name = "AUDIENCE,…"
    )]
    api_audiences: Vec<String>,
    /// The URL of the public keys in the OIDC discovery document [default: /openid/v1/jwks at the
    /// advertised address].
    #[arg(long, value_parser = https_url, value_name = "URL")]
    service_account_jwks_uri: Option<String>,
    /// Path to a PEM private key that signs service account tokens: RSA for RS256, or P-256 for
    /// ES256. `skep certificate rotate-ca` does not replace it [default: STATE_DIR/pki/sa.key].
    #[arg(long, value_name = "FILE")]
    service_account_signing_key_file: Option<PathBuf>,
    /// Path to further PEM keys, public or private, whose service account tokens are accepted. Can
    /// be repeated.
    #[arg(long, value_name = "FILE")]
    service_account_key_file: Vec<PathBuf>,
}

/// An issuer is a name or a URL (RFC 7519). OIDC discovery appends a path to it.
fn issuer(text: &str) -> Result<String> {
    // Tokens in Secrets have this issuer, and other claims.
    ensure!(
        !text.is_empty() && text != "kubernetes/serviceaccount",
        "this issuer cannot be used"
    );
    if text.starts_with("https:") {
        ensure!(!text.contains(['?', '#']), "must have no query or fragment");
        return https_url(text);
    }
    Ok(text.to_owned())
}

fn https_url(text: &str) -> Result<String> {
    let url: http::Uri = text.parse()?;
    ensure!(
        url.scheme_str() == Some("https"),
        "must start with https://"
    );
    Ok(text.to_owned())
}

impl Access {
    fn options(&self) -> skep_server::AccessOptions {
        skep_server::AccessOptions {
            authentication_config: self.authentication_config.clone(),
            token_webhook: self.authentication_token_webhook_config_file.clone(),
            token_webhook_ttl: self.authentication_token_webhook_cache_ttl,
            authorization_config: self.authorization_config.clone(),
            admission_config: self.admission_control_config_file.clone(),
            service_accounts: ServiceAccountOptions {
                issuers: self.service_account_issuer.clone(),
                audiences: self.api_audiences.clone(),
                jwks_uri: self.service_account_jwks_uri.clone(),
                signing_key_file: self.service_account_signing_key_file.clone(),
                key_files: self.service_account_key_file.clone(),
            },
        }
    }
}

/// Audit options, as in kube-apiserver.
#[derive(clap::Args)]
struct Audit {
    /// Path to an audit.k8s.io/v1 Policy. Reloaded on change.
    #[arg(long, value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// Path of the audit log, with one JSON event per line. `-` means standard output.
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    audit_log_path: Option<PathBuf>,
    /// Maximum size of the audit log before it is rotated, in megabytes.
    #[arg(long, default_value_t = 100, value_name = "MB")]
    audit_log_maxsize: u64,
    /// Maximum number of rotated audit logs to keep. 0 keeps all.
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    audit_log_maxbackup: usize,
    /// Maximum number of days to keep rotated audit logs. 0 keeps them forever.
    #[arg(long, default_value_t = 0, value_name = "DAYS")]
    audit_log_maxage: u64,
    /// Path to the kubeconfig of a webhook that receives audit events.
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    audit_webhook_config_file: Option<PathBuf>,
    /// Maximum time to buffer audit events before sending a batch to the webhook.
    #[arg(long, default_value = "30s", value_parser = duration, value_name = "DURATION")]
    audit_webhook_batch_max_wait: Duration,
}

impl Audit {
    fn options(&self) -> Option<skep_server::AuditOptions> {
        Some(skep_server::AuditOptions {
            policy: self.audit_policy_file.clone()?,
            log: self
                .audit_log_path
                .clone()
                .map(|path| skep_telemetry::LogFileOptions {
                    path,
                    size_max_mb: self.audit_log_maxsize,
                    backups_max: self.audit_log_maxbackup,
                    age_max_days: self.audit_log_maxage,
                }),
            webhook: self.audit_webhook_config_file.clone(),
            webhook_wait: self.audit_webhook_batch_max_wait,
        })
    }
}

impl Cluster {
    /// The settings of a control plane that nodes reach at `advertise`.
    pub(crate) fn control_plane(
        &self,
        state_dir: PathBuf,
        advertise: SocketAddr,
        names: Vec<String>,
    ) -> Result<skep_server::Options> {
        Ok(skep_server::Options {
            state_dir,
            advertise,
            peer: None,
            service_cidrs: one_of_each("--service-cidr", &self.service_cidr)?.to_vec(),
            pod_ranges: self.pod_ranges()?,
            signing_lifetime: self.cluster_signing_duration,
            anonymous_auth: self.anonymous_auth,
            encryption_config: self.encryption_provider_config.clone(),
            access: self.access.options(),
            deny_external_ips: self
                .enable_admission_plugins
                .iter()
                .any(|plugin| plugin == DENY_EXTERNAL_IPS),
            external_ip_cidrs: self.external_ip_cidrs.clone(),
            audit: self.audit.options(),
            names,
            scheduler_config: self.scheduler_config.clone(),
            ingress: self.ingress,
            cloud: self.cloud_plugin.clone(),
            without: skep_server::Without::default(),
            store: skep_server::StoreOptions::default(),
            overrides: Vec::new(),
        })
    }

    fn pod_ranges(&self) -> Result<Vec<PodRange>> {
        let range = |cluster: &IpNet| {
            let (flag, len) = match cluster {
                IpNet::V4(_) => ("ipv4", self.node_cidr_mask_size_ipv4),
                IpNet::V6(_) => ("ipv6", self.node_cidr_mask_size_ipv6),
            };
            PodRange::new(*cluster, len)
                .with_context(|| format!("--cluster-cidr with --node-cidr-mask-size-{flag}"))
        };
        one_of_each("--cluster-cidr", &self.cluster_cidr)?
            .iter()
            .map(range)
            .collect()
    }
}
