use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use axum::Router;
use k8s_openapi::api::core::v1::Taint;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skep_cri::PodCgroups;
use skep_https::{ClusterTrust, ServerTls};
use tokio::sync::watch;

use crate::{EvictionOptions, PullOptions, Shutdown, quantity};

/// Image credential provider plugins.
#[derive(Clone, Debug)]
pub struct CredentialProviders {
    /// A `CredentialProviderConfig` of `kubelet.config.k8s.io/v1`.
    pub config: PathBuf,
    /// The directory of the plugin binaries.
    pub dir: PathBuf,
}

/// Resources reserved for the system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// CPU in millicores.
    pub cpu_millis: u64,
    /// Memory.
    pub memory_bytes: u64,
    /// Space on the disk of the node's directory.
    pub storage_bytes: u64,
}

impl Reserved {
    /// An amount of one resource.
    ///
    /// # Errors
    /// The resource name or the amount is invalid.
    pub fn new(resource: &str, amount: &Quantity) -> Result<Self, String> {
        let read = |read: fn(&Quantity) -> Option<i64>| {
            let read = read(amount).and_then(|amount| u64::try_from(amount).ok());
            read.ok_or_else(|| format!("{:?} is not an amount such as 500m or 1Gi", amount.0))
        };
        match resource {
            "cpu" => Ok(Self {
                cpu_millis: read(quantity::milli)?,
                ..Self::default()
            }),
            "memory" => Ok(Self {
                memory_bytes: read(quantity::whole)?,
                ..Self::default()
            }),
            "ephemeral-storage" => Ok(Self {
                storage_bytes: read(quantity::whole)?,
                ..Self::default()
            }),
            other => Err(format!(
                "{other:?} cannot be reserved, only cpu, memory and ephemeral-storage"
            )),
        }
    }
}

impl std::iter::Sum for Reserved {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |a, b| Self {
            cpu_millis: a.cpu_millis.saturating_add(b.cpu_millis),
            memory_bytes: a.memory_bytes.saturating_add(b.memory_bytes),
            storage_bytes: a.storage_bytes.saturating_add(b.storage_bytes),
        })
    }
}

/// Resource reservations, and CPU and memory policies.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceOptions {
    /// Subtracted from the node's allocatable resources and from the limits of the pods' cgroup.
    pub reserved: Reserved,
    /// The maximum number of processes and threads per pod.
    pub pod_pids_max: Option<u32>,
    /// Whether containers can get exclusive CPUs. Reserved CPUs stay shared.
    pub has_static_cpus: bool,
    /// Whether containers of Burstable pods may swap, in proportion to their requests.
    pub has_swap: bool,
    /// Whether containers are throttled before they reach their memory limit.
    pub has_memory_qos: bool,
}

/// Seccomp and sysctl settings.
#[derive(Clone, Debug, Default)]
pub struct SecurityOptions {
    /// Containers without a seccomp profile get the runtime's.
    pub seccomp_default: bool,
    /// Sysctls that pods may set besides the safe ones. A trailing `*` matches any suffix.
    pub unsafe_sysctls: Vec<String>,
}

/// Validates a pod as the API server would. Returns the paths of unknown fields, or an error.
pub type CheckPod = fn(serde_json::Value) -> Result<Vec<String>, String>;

/// The kubelet's configuration. It does not change at run time.
#[derive(Clone, Debug)]
pub struct Options {
    /// The Node object's name.
    pub node_name: String,
    /// The node's address, which is also that of its host-network pods.
    pub node_ip: IpAddr,
    /// On a dual-stack node, the address of the other family.
    pub second_node_ip: Option<IpAddr>,
    /// Written to `spec.podCIDRs` if the Node has none. If empty, the control plane allocates them.
    pub pod_cidrs: Vec<String>,
    /// The directory of `pods/` (volumes) and the plugins' sockets. Must be an absolute path.
    pub root_dir: PathBuf,
    /// The directory in which the cache of API objects is mounted.
    pub cache_parent: PathBuf,
    /// The directory of `pods/` (logs) and `containers/` (links to them). Pods that mount
    /// `/var/log` get this one.
    pub logs_dir: PathBuf,
    /// Host paths that manifests name, each with the path that pods get instead.
    pub redirects: BTreeMap<PathBuf, PathBuf>,
    /// The directory with the manifests of static pods. It may be missing.
    pub manifests_dir: PathBuf,
    /// Validates static pod manifests.
    pub check_pod: CheckPod,
    /// The node's directory in every cgroup hierarchy, for example `/skep-demo`.
    pub cgroup_parent: String,
    /// Whether `kubepods` is at the root of each hierarchy, instead of below `cgroup_parent`.
    pub has_root_cgroup: bool,
    /// Space for the logs of deleted pods, in bytes. The oldest are removed first.
    pub kept_logs_bytes: u64,
    /// The runtime's CRI socket.
    pub cri_socket: PathBuf,
    /// Labels of the Node besides the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Taints of a newly created Node.
    pub register_taints: Vec<Taint>,
    /// Set if a cloud provider initializes the Node and manages its addresses.
    pub cloud: Option<ExternalCloud>,
    /// The `pods` capacity.
    pub pods_max: u32,
    /// TLS settings of the HTTPS server, which must require client certificates. Without them there
    /// is no server.
    pub tls: Option<ServerTls>,
    /// The rotation of the cluster's keys. Its version is set once the node's own certificates
    /// follow it.
    pub trust: watch::Receiver<ClusterTrust>,
    /// The HTTPS server's port on `node_ip`. With 0 the kernel chooses one, which the Node's status
    /// shows.
    pub kubelet_port: u16,
    /// Extra routes of the HTTPS server. Clients need permission for `nodes/proxy`.
    pub routes: Router,
    /// The network stream, by which pods wait for other nodes. With `None`, they do not.
    pub network: Option<skep_netstream::Client>,
    /// DNS servers of pods with `dnsPolicy: ClusterFirst`. If empty, these pods use the node's own.
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// The file with the node's own resolver settings.
    pub resolv_conf: PathBuf,
    /// Image credential provider plugins.
    pub credential_providers: Option<CredentialProviders>,
    /// The settings for image pulls.
    pub pulls: PullOptions,
    /// Resource reservations, and CPU and memory policies.
    pub resources: ResourceOptions,
    /// Seccomp and sysctl settings.
    pub security: SecurityOptions,
    /// Image garbage collection and eviction settings.
    pub eviction: EvictionOptions,
    /// Graceful node shutdown settings.
    pub shutdown: Shutdown,
    /// `nodeInfo.kubeletVersion` of the Node.
    pub version: String,
}

/// The equivalent of upstream's `--cloud-provider=external`.
#[derive(Clone, Debug)]
pub struct ExternalCloud {
    /// The `providerID` of a newly created Node. Without it, the cloud sets it.
    pub provider_id: Option<String>,
}

impl Options {
    /// Options with all defaults.
    pub fn new(
        node_name: impl Into<String>,
        node_ip: IpAddr,
        root_dir: PathBuf,
        cri_socket: PathBuf,
    ) -> Self {
        let node_name = node_name.into();
        Self {
            cgroup_parent: format!("/skep-{node_name}"),
            has_root_cgroup: false,
            node_name,
            node_ip,
            second_node_ip: None,
            pod_cidrs: Vec::new(),
            manifests_dir: root_dir.join("manifests"),
            check_pod: |_| Ok(Vec::new()),
            logs_dir: root_dir.join("logs"),
            redirects: BTreeMap::new(),
            cache_parent: root_dir.clone(),
            root_dir,
            kept_logs_bytes: 0,
            cri_socket,
            labels: BTreeMap::new(),
            register_taints: Vec::new(),
            cloud: None,
            pods_max: 110,
            tls: None,
            trust: watch::channel(ClusterTrust::default()).1,
            kubelet_port: 0,
            routes: Router::new(),
            network: None,
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            credential_providers: None,
            pulls: PullOptions::default(),
            resources: ResourceOptions::default(),
            security: SecurityOptions::default(),
            eviction: EvictionOptions::default(),
            shutdown: Shutdown::default(),
            version: "v1.37.0+skep".to_owned(),
        }
    }

    /// All addresses of the node.
    pub(crate) fn node_ips(&self) -> Vec<IpAddr> {
        std::iter::once(self.node_ip)
            .chain(self.second_node_ip)
            .collect()
    }

    /// The directory of a pod's volumes, hosts file and termination messages.
    pub(crate) fn pod_dir(&self, uid: &str) -> PathBuf {
        self.root_dir.join("pods").join(uid)
    }

    /// The parent of all pods' log directories.
    pub(crate) fn pod_logs_dir(&self) -> PathBuf {
        self.logs_dir.join("pods")
    }

    /// The directory with a link to each container's log.
    pub(crate) fn log_links_dir(&self) -> PathBuf {
        self.logs_dir.join("containers")
    }

    /// The directory of a pod's container logs.
    pub(crate) fn log_dir(&self, namespace: &str, name: &str, uid: &str) -> PathBuf {
        self.pod_logs_dir()
            .join(format!("{namespace}_{name}_{uid}"))
    }

    /// The names of the pods' cgroups.
    pub(crate) fn pod_cgroups(&self) -> PodCgroups {
        if self.has_root_cgroup {
            PodCgroups::at_root(&self.cgroup_parent)
        } else {
            PodCgroups::below(&self.cgroup_parent)
        }
    }

    /// The ancestor of all pods' cgroups.
    pub(crate) fn pods_cgroup(&self) -> String {
        self.pod_cgroups().all().to_owned()
    }
}
