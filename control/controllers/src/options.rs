//! Settings of the controllers.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use skep_https::ClusterTrust;
use skep_registry::CertificateRequest;
use tokio::sync::watch;

use crate::controller::Controller;

/// Settings of the node lifecycle controller. The defaults are those of kube-controller-manager.
#[derive(Clone, Copy, Debug)]
pub struct NodeHealth {
    /// If a node does not report for this long, its conditions become unknown.
    pub grace: Duration,
    /// The grace period for a node that has never reported.
    pub startup_grace: Duration,
    /// How often nodes are checked.
    pub period: Duration,
    /// The interval between starting evictions from two unready nodes of a zone.
    pub eviction_interval: Duration,
    /// The same interval in a large unhealthy zone. Evictions stop in a small unhealthy zone.
    pub slow_eviction_interval: Duration,
    /// A zone is unhealthy if this share of its nodes, and at least three, are not ready.
    pub unhealthy_zone_percent: usize,
    /// A zone with more nodes than this is large.
    pub large_zone_nodes: usize,
}

impl Default for NodeHealth {
    fn default() -> Self {
        Self {
            grace: Duration::from_secs(40),
            startup_grace: Duration::from_secs(60),
            period: Duration::from_secs(5),
            eviction_interval: Duration::from_secs(10),
            slow_eviction_interval: Duration::from_secs(100),
            unhealthy_zone_percent: 55,
            large_zone_nodes: 50,
        }
    }
}

/// A CIDR for pods, divided into blocks of equal size: one for each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodRange {
    pub(crate) cluster: IpNet,
    pub(crate) node_prefix_len: u8,
}

/// The CIDR cannot be divided into such blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot divide {cluster} into blocks of /{node_prefix_len}: their prefix must be 0 to {BLOCK_BITS_MAX} bits longer"
)]
pub struct PodRangeError {
    cluster: IpNet,
    node_prefix_len: u8,
}

/// The base-2 logarithm of the maximum number of blocks in a CIDR, as in Kubernetes.
const BLOCK_BITS_MAX: u8 = 16;

impl PodRange {
    /// The whole CIDR, and the prefix length of a node's block.
    #[must_use]
    pub fn parts(self) -> (IpNet, u8) {
        (self.cluster, self.node_prefix_len)
    }

    /// Divides `cluster` into blocks with this prefix length.
    ///
    /// # Errors
    /// [`PodRangeError`] if the blocks are larger than the CIDR, smaller than an address, or more
    /// than 65,536.
    pub fn new(cluster: IpNet, node_prefix_len: u8) -> Result<Self, PodRangeError> {
        let longer = node_prefix_len.checked_sub(cluster.prefix_len());
        let fits = longer.is_some_and(|bits| bits <= BLOCK_BITS_MAX)
            && node_prefix_len <= cluster.max_prefix_len();
        if !fits {
            return Err(PodRangeError {
                cluster,
                node_prefix_len,
            });
        }
        Ok(Self {
            cluster: cluster.trunc(),
            node_prefix_len,
        })
    }

    /// The number of blocks.
    pub(crate) fn blocks(&self) -> u64 {
        1 << (self.node_prefix_len - self.cluster.prefix_len())
    }

    /// The number of host bits of a block.
    pub(crate) fn block_bits(&self) -> u8 {
        self.cluster.max_prefix_len() - self.node_prefix_len
    }
}

impl fmt::Display for PodRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} with /{} for each node",
            self.cluster, self.node_prefix_len
        )
    }
}

/// Signs certificate requests.
pub trait Sign: Send + Sync {
    /// Returns a PEM certificate that contains only what `order` specifies.
    ///
    /// # Errors
    /// Signing failed. The message goes into the request's condition.
    fn sign(&self, order: &CertificateOrder) -> Result<String, String>;
}

/// An approved request that follows the rules of its signer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateOrder {
    /// The subject, the names and the key.
    pub request: CertificateRequest,
    /// The UID for the subject, or empty. Renewals of a node's certificate keep it.
    pub uid: String,
    /// Whether it is a node's serving certificate. Otherwise it is a client certificate.
    pub is_serving: bool,
    /// Whether the key may also be used for `key encipherment`.
    pub enciphers_keys: bool,
    /// The requested lifetime. The signer may shorten it.
    pub lifetime: Option<Duration>,
}

/// A shared [`Sign`].
#[derive(Clone)]
pub struct Signer(pub Arc<dyn Sign>);

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer")
    }
}

/// Signs tokens for Secrets of the type `kubernetes.io/service-account-token`.
pub trait SignToken: Send + Sync {
    /// Signs a token for the ServiceAccount with this name and UID. It is valid as long as the
    /// Secret exists.
    ///
    /// # Errors
    /// Signing failed.
    fn sign(&self, namespace: &str, account: (&str, &str), secret: &str) -> Result<String, String>;
}

/// A shared [`SignToken`].
#[derive(Clone)]
pub struct TokenSigner(pub Arc<dyn SignToken>);

impl fmt::Debug for TokenSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSigner")
    }
}

/// Settings of all controllers.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Controllers that do not run here.
    pub disabled: BTreeSet<Controller>,
    /// The cluster's CAs, for `kube-root-ca.crt`, and the key that signs tokens. Without it, the
    /// ConfigMap is not published.
    pub trust: Option<watch::Receiver<ClusterTrust>>,
    /// Settings of the node lifecycle controller.
    pub node_health: NodeHealth,
    /// The CIDRs for pods, one of each address family. If empty, nodes get no pod CIDRs.
    pub pod_ranges: Vec<PodRange>,
    /// Signs requests for the built-in signers. Without it, no request is signed.
    pub signer: Option<Signer>,
    /// Signs tokens for Secrets. Without it, they get none.
    pub token_signer: Option<TokenSigner>,
    /// Whether Gateways and Ingresses are served. Requires the Gateway API CRDs.
    pub ingress: bool,
    /// The cloud provider plugin. `None` on bare metal.
    pub cloud: Option<crate::cloud::client::Plugin>,
    /// Set if workloads are scaled to zero in a cluster without Skep's API server.
    pub scale_to_zero_addon: Option<crate::ScaleToZeroAddon>,
}
