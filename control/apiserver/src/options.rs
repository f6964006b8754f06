//! Settings and start-up errors.

pub(crate) mod config_file;

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

/// Settings of an [`ApiServer`](crate::ApiServer).
#[derive(Clone)]
pub struct Options {
    /// Address ranges for Services, e.g. `10.96.0.0/16`: one range, or one for each IP family, the
    /// default first.
    pub service_cidrs: Vec<IpNet>,
    /// Address ranges for pods, each with the prefix length of a node's block. Services and nodes
    /// cannot claim their addresses.
    pub pod_ranges: Vec<(IpNet, u8)>,
    /// Whether every node gets a block. Otherwise the pods of a node without one may have any
    /// address.
    pub allocates_pod_cidrs: bool,
    /// The range for node ports, e.g. `30000..=32767`.
    pub node_ports: RangeInclusive<u16>,
    /// The address at which pods reach the API server: an endpoint of the Service `kubernetes`.
    /// `None` leaves out that Service.
    pub advertise: Option<SocketAddr>,
    /// Identifies this server among those of the cluster, also after a restart. `None` means by its
    /// address.
    pub identity: Option<String>,
    /// The cluster IP at which the nodes answer DNS queries: that of the Service `kube-dns`. `None`
    /// leaves out that Service.
    pub dns_address: Option<IpAddr>,
    /// TLS settings for requests to nodes: a client certificate that nodes trust, and the CA of the
    /// nodes' certificates.
    pub kubelet_client: Option<Arc<rustls::ClientConfig>>,
    /// The client certificate that extension API servers trust: the front proxy's.
    pub proxy_identity: Option<Arc<dyn rustls::client::ResolvesClientCert>>,
    /// Admission plugins to turn off, by upstream's names, e.g. `ServiceAccount`.
    pub disabled_admission: Vec<String>,
    /// Whether the admission plugin `DenyServiceExternalIPs` is on.
    pub deny_external_ips: bool,
    /// The key that signs service account tokens, PKCS#8 in PEM. Without a key, tokens are invalid
    /// after a restart.
    pub service_account_key: Option<String>,
    /// The issuer of those tokens, which is also their default audience.
    pub service_account_issuer: String,
    /// Whether requests without credentials are served, as user `system:anonymous`. Health checks
    /// always are.
    pub anonymous_auth: bool,
    /// The number of concurrent requests, which priority levels divide. Watches count until they
    /// have started.
    pub requests_max: usize,
    /// The file with the keys that encrypt stored objects: upstream's `EncryptionConfiguration`. It
    /// is read again when it changes. `None` encrypts nothing.
    pub encryption_config: Option<PathBuf>,
    /// Who is let in besides nodes, service accounts and client certificates.
    pub access: AccessOptions,
    /// The audit log. `None` records nothing.
    pub audit: Option<AuditOptions>,
}

/// Files that say who is let in.
#[derive(Clone, Debug)]
pub struct AccessOptions {
    /// OpenID issuers, and who may send requests without credentials: upstream's
    /// `AuthenticationConfiguration`. Like the following files, it is read again when it changes.
    pub authentication_config: Option<PathBuf>,
    /// A kubeconfig with the webhook that knows further bearer tokens.
    pub token_webhook: Option<PathBuf>,
    /// How long its answers are kept.
    pub token_webhook_ttl: Duration,
    /// The order of authorizers, and webhooks among them: upstream's `AuthorizationConfiguration`.
    /// `None` asks the node authorizer, then RBAC.
    pub authorization_config: Option<PathBuf>,
}

impl Default for AccessOptions {
    fn default() -> Self {
        Self {
            authentication_config: None,
            token_webhook: None,
            token_webhook_ttl: Duration::from_secs(120),
            authorization_config: None,
        }
    }
}

/// Where audit events go.
#[derive(Clone, Debug)]
pub struct AuditOptions {
    /// The rules: a `Policy` of `audit.k8s.io/v1`. It is read again when it changes.
    pub policy: PathBuf,
    /// A file with a line of JSON for each event.
    pub log: Option<AuditLogFile>,
    /// A kubeconfig with the URL that gets the events.
    pub webhook: Option<PathBuf>,
    /// How long events for the webhook are collected.
    pub webhook_wait: Duration,
}

/// A log file that is rotated.
#[derive(Clone, Debug)]
pub struct AuditLogFile {
    /// The file. `-` means standard output.
    pub path: PathBuf,
    /// The size at which a new file is started, in megabytes.
    pub size_max_mb: u64,
    /// How many old files are kept. 0 means all.
    pub backups_max: usize,
    /// How long old files are kept, in days. 0 means forever.
    pub age_max_days: u64,
}

impl Options {
    /// Upstream's limits and the usual cluster addresses.
    ///
    /// # Panics
    /// Never: the addresses are constants.
    #[must_use]
    pub fn new() -> Self {
        Self {
            service_cidrs: vec![IpNet::V4(ipnet::Ipv4Net::new_assert([10, 96, 0, 0].into(), 16))],
            pod_ranges: Vec::new(),
            allocates_pod_cidrs: false,
            node_ports: 30_000..=32_767,
            advertise: None,
            identity: None,
            dns_address: None,
            kubelet_client: None,
            proxy_identity: None,
            disabled_admission: Vec::new(),
            deny_external_ips: false,
            service_account_key: None,
            service_account_issuer: "https://kubernetes.default.svc.cluster.local".to_owned(),
            anonymous_auth: true,
            requests_max: 600,
            encryption_config: None,
            access: AccessOptions::default(),
            audit: None,
        }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self::new()
    }
}

/// Why the API server does not start or stops serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The watch cache could not be loaded.
    #[error("cannot load the watch cache from the store")]
    Load(#[source] skep_store::StoreError),
    /// An object that every cluster has could not be created.
    #[error("cannot create {kind} \"{name}\": {reason}")]
    Bootstrap {
        /// The kind of the object.
        kind: &'static str,
        /// The name of the object.
        name: String,
        /// The server's answer.
        reason: String,
    },
    /// The key for service account tokens cannot be used.
    #[error(transparent)]
    Key(#[from] crate::authn::jwt::KeyError),
    /// A configuration file cannot be read or has faults.
    #[error("{}: {reason}", path.display())]
    ConfigFile {
        /// The file.
        path: PathBuf,
        /// What is wrong, with the field.
        reason: String,
    },
    /// The listener failed.
    #[error("the listener failed")]
    Listen(#[source] std::io::Error),
}
