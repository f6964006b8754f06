//! Settings and startup errors.

pub(crate) mod config_file;

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use crate::cache::StoreOverride;
use crate::component::ComponentPort;

/// Settings of an [`ApiServer`](crate::ApiServer).
#[derive(Clone)]
pub struct Options {
    /// Stores for some resources, beside the main one.
    pub overrides: Vec<StoreOverride>,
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
    /// Identifies this server among those of the cluster, also after a restart. Defaults to its
    /// address.
    pub identity: Option<String>,
    /// The ports of other components that this server listens on, at its advertised address. Each
    /// has a Service, of which the server is an endpoint.
    pub component_ports: Vec<ComponentPort>,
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
    /// The CIDRs in which Services may have external IPs without a permission.
    pub external_ip_cidrs: Vec<IpNet>,
    /// The bytes of objects that namespaces and nodes share. `None` means no limit.
    pub store_quota_bytes: Option<u64>,
    /// The key that signs service account tokens, PKCS#8 in PEM. Without a key, tokens are invalid
    /// after a restart.
    pub service_account_key: Option<String>,
    /// Whether requests without credentials are served, as user `system:anonymous`. Health checks
    /// always are.
    pub anonymous_auth: bool,
    /// The number of concurrent requests, which priority levels divide. Watches count until they
    /// have started.
    pub requests_max: usize,
    /// The file with the keys that encrypt stored objects: upstream's `EncryptionConfiguration`.
    /// Reloaded on change. `None` encrypts nothing.
    pub encryption_config: Option<PathBuf>,
    /// Authentication and authorization beyond nodes, service accounts and client certificates.
    pub access: AccessOptions,
    /// The audit log. `None` disables auditing.
    pub audit: Option<AuditOptions>,
}

/// Authentication, authorization and admission settings.
#[derive(Clone, Debug)]
pub struct AccessOptions {
    /// Pod Security's defaults and exemptions: upstream's `AdmissionConfiguration`. It is read at
    /// startup.
    pub admission_config: Option<PathBuf>,
    /// OIDC issuers and anonymous access: upstream's `AuthenticationConfiguration`. Like the
    /// following files, it is reloaded on change.
    pub authentication_config: Option<PathBuf>,
    /// The kubeconfig of the token authentication webhook.
    pub token_webhook: Option<PathBuf>,
    /// Cache TTL for the token webhook's responses.
    pub token_webhook_ttl: Duration,
    /// The order of authorizers, and webhooks among them: upstream's `AuthorizationConfiguration`.
    /// `None` means the node authorizer, then RBAC.
    pub authorization_config: Option<PathBuf>,
    /// The issuers, audiences and further keys of service account tokens.
    pub service_accounts: ServiceAccountOptions,
}

/// Settings of service account tokens, as in kube-apiserver.
#[derive(Clone, Debug)]
pub struct ServiceAccountOptions {
    /// The accepted issuers, at least one. New tokens have the first.
    pub issuers: Vec<String>,
    /// The API server's audiences, which tokens have by default. Empty means the issuers.
    pub audiences: Vec<String>,
    /// The URL of the public keys in the discovery document. `None` means this server's.
    pub jwks_uri: Option<String>,
    /// A PEM file with a private key that signs instead of the cluster's. It is read at startup.
    pub signing_key_file: Option<PathBuf>,
    /// PEM files with further keys whose tokens are accepted.
    pub key_files: Vec<PathBuf>,
}

impl ServiceAccountOptions {
    /// The default issuer, which is kubeadm's.
    pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
}

impl Default for ServiceAccountOptions {
    fn default() -> Self {
        Self {
            issuers: vec![Self::ISSUER.to_owned()],
            audiences: Vec::new(),
            jwks_uri: None,
            signing_key_file: None,
            key_files: Vec::new(),
        }
    }
}

impl Default for AccessOptions {
    fn default() -> Self {
        Self {
            authentication_config: None,
            token_webhook: None,
            token_webhook_ttl: Duration::from_secs(120),
            authorization_config: None,
            admission_config: None,
            service_accounts: ServiceAccountOptions::default(),
        }
    }
}

/// Audit settings.
#[derive(Clone, Debug)]
pub struct AuditOptions {
    /// The audit `Policy` of `audit.k8s.io/v1`. Reloaded on change.
    pub policy: PathBuf,
    /// A file with a line of JSON for each event.
    pub log: Option<skep_telemetry::LogFileOptions>,
    /// The kubeconfig of the audit webhook.
    pub webhook: Option<PathBuf>,
    /// How long events are batched for the webhook.
    pub webhook_wait: Duration,
}

impl Options {
    /// Upstream's limits and the usual cluster addresses.
    ///
    /// # Panics
    /// Never: the addresses are constants.
    #[must_use]
    pub fn new() -> Self {
        Self {
            overrides: Vec::new(),
            service_cidrs: vec![IpNet::V4(ipnet::Ipv4Net::new_assert(
                [10, 96, 0, 0].into(),
                16,
            ))],
            pod_ranges: Vec::new(),
            allocates_pod_cidrs: false,
            node_ports: 30_000..=32_767,
            advertise: None,
            identity: None,
            component_ports: Vec::new(),
            dns_address: None,
            kubelet_client: None,
            proxy_identity: None,
            disabled_admission: Vec::new(),
            deny_external_ips: false,
            external_ip_cidrs: Vec::new(),
            store_quota_bytes: Some(skep_shares::STORED_BY_NAMESPACE.total),
            service_account_key: None,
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

/// A startup or serving error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The watch cache could not be loaded.
    #[error("failed to load the watch cache from the store")]
    Load(#[source] skep_store::StoreError),
    /// A resource cannot be kept in a store of its own.
    #[error("cannot override the store of {resource}: {reason}")]
    Override {
        /// The resource, as it was given.
        resource: String,
        /// A description of the valid values.
        reason: String,
    },
    /// A default object could not be created.
    #[error("failed to create {kind} \"{name}\": {reason}")]
    Bootstrap {
        /// The kind of the object.
        kind: &'static str,
        /// The name of the object.
        name: String,
        /// The server's error message.
        reason: String,
    },
    /// The key for service account tokens cannot be used.
    #[error(transparent)]
    Key(#[from] crate::authn::jwt::KeyError),
    /// A configuration file is unreadable or invalid.
    #[error("{}: {reason}", path.display())]
    ConfigFile {
        /// The file.
        path: PathBuf,
        /// The error, including the field's path.
        reason: String,
    },
    /// The listener failed.
    #[error("the listener failed")]
    Listen(#[source] std::io::Error),
}
