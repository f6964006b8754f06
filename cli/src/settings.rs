//! Options that several commands share.

mod kubelet;

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use nix::sched::{CloneFlags, setns, unshare};
use skep_noded::{Signal, Threshold, ThresholdError};
use skep_observe::FlowExport;
use skep_server::PodRange;
use tokio::net::TcpSocket;

use crate::uplink;

/// The options for logging.
#[derive(clap::Args)]
pub(crate) struct Log {
    /// The log filter, e.g. info or skep_kubelet=debug,info.
    #[arg(
        long,
        env = "SKEP_LOG",
        default_value = "info,openraft=off,kube_client::client::tls=error"
    )]
    log: String,
    /// Log as JSON lines.
    #[arg(long)]
    log_json: bool,
    /// Path to a TracingConfiguration, as in kube-apiserver, for sending request traces to an
    /// OpenTelemetry collector. The collector is reached from the caller's network namespace.
    #[arg(long, value_name = "FILE")]
    pub(crate) tracing_config_file: Option<PathBuf>,
}

impl Log {
    /// `service` is the name of the process in traces.
    pub(crate) fn init(&self, service: &'static str) -> Result<()> {
        let json = self.log_json;
        let filter = self.log.clone();
        let traces = self.tracing_config_file.clone();
        skep_telemetry::init(&skep_telemetry::Settings {
            json,
            filter,
            traces,
            service,
        })?;
        skep_supervisor::install_panic_hook();
        Ok(())
    }
}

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
}

impl Access {
    fn options(&self) -> skep_server::AccessOptions {
        skep_server::AccessOptions {
            authentication_config: self.authentication_config.clone(),
            token_webhook: self.authentication_token_webhook_config_file.clone(),
            token_webhook_ttl: self.authentication_token_webhook_cache_ttl,
            authorization_config: self.authorization_config.clone(),
            admission_config: self.admission_control_config_file.clone(),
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

/// Storage options.
#[derive(clap::Args)]
#[command(next_help_heading = "Store")]
#[command(group = clap::ArgGroup::new("etcd").args(["endpoints", "store_overrides"]).multiple(true))]
pub(crate) struct Store {
    /// Endpoints of an external etcd to use instead of the embedded store, e.g.
    /// https://192.0.2.1:2379,https://192.0.2.2:2379.
    #[arg(long = "store", value_delimiter = ',', value_name = "URL,…")]
    endpoints: Vec<String>,
    /// Keep resources in an etcd of their own, e.g.
    /// '/events#https://192.0.2.5:2379;https://192.0.2.6:2379'. Existing objects are not moved. All
    /// servers need the same resources here.
    #[arg(long, value_delimiter = ',', value_parser = store_override, value_name = "GROUP/RESOURCE#URL;…,…")]
    store_overrides: Vec<(String, Vec<String>)>,
    /// CA certificate of the external etcd.
    #[arg(long, requires = "etcd", value_name = "FILE")]
    store_ca: Option<PathBuf>,
    /// Client certificate for the external etcd.
    #[arg(long, requires_all = ["etcd", "store_key"], value_name = "FILE")]
    store_cert: Option<PathBuf>,
    /// Client key for the external etcd.
    #[arg(long, requires_all = ["etcd", "store_cert"], value_name = "FILE")]
    store_key: Option<PathBuf>,
    /// Compact the external etcd's history. If false, etcd needs --auto-compaction-retention.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    store_compaction: bool,
    #[command(flatten)]
    embedded: EmbeddedStore,
}

/// Options of the embedded store.
#[derive(clap::Args)]
pub(crate) struct EmbeddedStore {
    /// Reject writes when the store exceeds this size. 0 means no quota.
    #[arg(long, default_value_t = 0, value_name = "MIB")]
    store_quota_mib: u64,
    /// Back up the store to a directory or to s3://BUCKET/PREFIX, with AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL in the environment.
    #[arg(long, conflicts_with = "endpoints", value_name = "LOCATION")]
    backup_to: Option<skep_server::Place>,
    /// Interval between backups.
    #[arg(long, default_value = "6h", value_parser = duration, value_name = "DURATION")]
    backup_interval: Duration,
    /// Number of backups to keep.
    #[arg(long, default_value_t = 28, value_name = "NUMBER")]
    backup_keep: usize,
}

impl Store {
    /// `listen` is where the embedded store serves etcd's API.
    pub(crate) fn options(
        &self,
        state_dir: &Path,
        listen: Option<SocketAddr>,
        names: &[String],
    ) -> Result<skep_server::StoreOptions> {
        if self.endpoints.is_empty() {
            return Ok(skep_server::StoreOptions::Embedded(
                self.embedded.options(state_dir, listen, names)?,
            ));
        }
        Ok(skep_server::StoreOptions::Etcd {
            client: self.client(&self.endpoints),
            compact: self.store_compaction,
        })
    }

    /// One for each distinct list of endpoints.
    pub(crate) fn overrides(&self) -> Vec<skep_server::OverrideOptions> {
        let mut by_endpoints = std::collections::BTreeMap::<_, Vec<_>>::new();
        for (resource, endpoints) in self
            .store_overrides
            .iter()
            .filter(|(_, endpoints)| *endpoints != self.endpoints)
        {
            by_endpoints
                .entry(endpoints)
                .or_default()
                .push(resource.clone());
        }
        let options = |(endpoints, resources): (&Vec<String>, _)| skep_server::OverrideOptions {
            resources,
            client: self.client(endpoints),
            compact: self.store_compaction,
        };
        by_endpoints.into_iter().map(options).collect()
    }

    fn client(&self, endpoints: &[String]) -> skep_server::ClientOptions {
        let identity = self.store_cert.clone().zip(self.store_key.clone());
        let credentials = skep_server::Credentials {
            ca: self.store_ca.clone(),
            identity,
        };
        skep_server::ClientOptions {
            endpoints: endpoints.to_vec(),
            credentials,
        }
    }
}

/// Parses an item of kube-apiserver's `--etcd-servers-overrides`.
fn store_override(text: &str) -> Result<(String, Vec<String>), &'static str> {
    let parts = text
        .split_once('#')
        .filter(|(resource, urls)| resource.contains('/') && !urls.split(';').any(str::is_empty));
    let (resource, urls) =
        parts.ok_or("expected GROUP/RESOURCE#URL;URL, such as /events#https://192.0.2.5:2379")?;
    Ok((
        resource.to_owned(),
        urls.split(';').map(str::to_owned).collect(),
    ))
}

impl EmbeddedStore {
    pub(crate) fn options(
        &self,
        state_dir: &Path,
        listen: Option<SocketAddr>,
        names: &[String],
    ) -> Result<skep_server::Embedded> {
        Ok(skep_server::Embedded {
            quota_bytes: self.store_quota_mib.saturating_mul(1 << 20),
            listener: listen
                .map(|at| std::net::TcpListener::bind(at).with_context(|| cannot_listen(at)))
                .transpose()?,
            names: names.to_vec(),
            backup: self.backup_to.clone().map(|place| skep_server::Schedule {
                place,
                interval: self.backup_interval,
                keep: self.backup_keep,
                scratch: state_dir.join("store"),
            }),
        })
    }
}

/// The options of a node besides its name and its cluster.
#[derive(clap::Args)]
pub(crate) struct Node {
    /// The node's addresses: one, or one per family, separated by a comma. The first is the primary
    /// address [default: the address of the first --interface].
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS,…")]
    node_ip: Vec<IpAddr>,
    /// The node's external interfaces, starting with the one that reaches other nodes. Node ports
    /// are open on all their addresses, including future ones [default: the default route's
    /// interface].
    #[arg(
        long = "interface",
        alias = "link",
        value_delimiter = ',',
        value_name = "NAME,…"
    )]
    interface: Vec<String>,
    /// Routing mode for pods on other nodes: native (direct routes) or vxlan (tunnel).
    #[arg(long, default_value_t = skep_noded::RoutingMode::Native)]
    routing: skep_noded::RoutingMode,
    /// The UDP port of the VXLAN tunnel. It must be the same on all nodes.
    #[arg(long, default_value_t = skep_noded::TUNNEL_PORT, value_name = "PORT",
        value_parser = clap::value_parser!(u16).range(1..))]
    tunnel_port: u16,
    /// Encryption of pods' traffic between nodes: none, wireguard, or wireguard-permissive, which
    /// also talks to nodes without it, to turn it on in a running cluster.
    #[arg(long, default_value_t = skep_noded::Encryption::None, value_name = "MODE")]
    encryption: skep_noded::Encryption,
    /// TCP ports that no NodeNetworkPolicy closes, besides 22 and the cluster's own.
    #[arg(long, value_delimiter = ',', value_name = "PORT,…")]
    failsafe_ports: Vec<u16>,
    /// Append flow events to this file as JSON lines. It is rotated at 100 MiB.
    #[arg(long, value_name = "FILE")]
    flow_export_file: Option<PathBuf>,
    /// Send flow events to this collector, as OTLP logs over gRPC without TLS.
    #[arg(long, value_name = "HOST:PORT", value_parser = FlowExport::parse_collector)]
    flow_export_otlp: Option<tonic::transport::Endpoint>,
    /// Export only some flows, e.g. verdict=dropped,refused&port=443. The keys are verdict, pod,
    /// service and port.
    #[arg(long, value_name = "FILTER", value_parser = FlowExport::parse_filter)]
    flow_export_filter: Option<skep_observe::v1::WatchFlowsRequest>,
    /// XDP mode for forwarding external traffic to backends on other nodes: native (in the driver),
    /// off (at tc), or auto (native if the drivers support it and there is no tunnel).
    #[arg(long, default_value_t = skep_noded::Xdp::Auto, value_name = "MODE")]
    pub(crate) xdp: skep_noded::Xdp,
    /// Where pods' connections to Services are translated, unless a pod's annotations decide:
    /// socket (in system calls) or packet (outside the pod, as service meshes need).
    #[arg(long, default_value_t = skep_noded::ServiceTranslation::Socket, value_name = "MODE")]
    service_translation: skep_noded::ServiceTranslation,
    /// Size of the connection table [default: 245760, a quarter of that below 2 GiB of memory,
    /// twice from 48 GiB, four times from 96 GiB].
    #[arg(long, value_name = "CONNECTIONS", value_parser = clap::value_parser!(u32).range(64..=1 << 24))]
    pub(crate) conntrack_max: Option<u32>,
    /// Idle timeouts of tracked connections [default: tcp-syn-sent=2m, tcp-syn-recv=1m,
    /// tcp-established=120h, tcp-unacknowledged=5m, tcp-fin-wait=2m, tcp-close-wait=1h,
    /// tcp-last-ack=30s, tcp-time-wait=2m, tcp-close=10s, udp=30s, udp-stream=2m, icmp=30s,
    /// generic=10m].
    #[arg(long, value_name = "STATE=DURATION,...", value_parser = conntrack_timeouts)]
    pub(crate) conntrack_timeouts: Option<skep_noded::Timeouts>,
    /// Do not count the bytes of connections for `skep net traffic`, metrics and the dashboard.
    #[arg(long)]
    pub(crate) no_traffic_accounting: bool,
    /// Sizes of eBPF maps, e.g. AFFINITY=100000. Existing maps keep theirs until a reboot.
    #[arg(long, value_name = "MAP=ENTRIES,...")]
    pub(crate) bpf_map_sizes: Option<skep_noded::MapSizes>,
    /// Source ports for masqueraded connections [default: 1024-65535].
    #[arg(long, value_name = "FIRST-LAST", value_parser = port_range::<1024>)]
    pub(crate) snat_port_range: Option<RangeInclusive<u16>>,
    /// Give new pods netkit interfaces instead of veths, if the kernel has them.
    #[arg(long)]
    netkit: bool,
    /// A prefix outside the cluster that can route to pod addresses. Packets to it are not
    /// masqueraded. May be repeated.
    #[arg(long, value_name = "CIDR")]
    masquerade_except: Vec<IpNet>,
    /// Disk space for the logs of deleted pods, in MiB. The oldest are removed first.
    #[arg(long, default_value_t = 256, value_name = "MIB")]
    kept_logs_mib: u64,
    /// An OCI archive to import at start. May be repeated.
    #[arg(long = "image", visible_alias = "images", value_name = "FILE")]
    images: Vec<PathBuf>,
    /// The pause image, which holds a pod's namespaces. The default is built in, and needs no
    /// registry.
    #[arg(long, default_value = crate::pause::IMAGE)]
    sandbox_image: String,
    /// Make cluster IPs reachable from host processes, not only from pods. Only for a machine with
    /// one node; `skep install` enables it.
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, value_name = "BOOL")]
    serve_host: bool,
    /// Use the machine's /var/log/pods, /etc/cni/net.d, /opt/cni/bin and the like, instead of
    /// directories in STATE_DIR. Only for a machine with one node; `skep install` enables it. Drain
    /// the node before changing it.
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, value_name = "BOOL")]
    host_paths: bool,
    /// Directory of static pod manifests [default: STATE_DIR/manifests].
    #[arg(long, value_name = "DIR")]
    pod_manifest_path: Option<PathBuf>,
    /// Path to the kubelet's CredentialProviderConfig, for registry credential plugins.
    #[arg(
        long,
        value_name = "FILE",
        requires = "image_credential_provider_bin_dir"
    )]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider binaries.
    #[arg(
        long,
        value_name = "DIR",
        requires = "image_credential_provider_config"
    )]
    image_credential_provider_bin_dir: Option<PathBuf>,
    /// Leave pods and their network running on exit. The next start adopts them.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    kubelet: kubelet::Kubelet,
    #[command(flatten)]
    dns: Dns,
    #[command(flatten)]
    eviction: Eviction,
}

/// Node-pressure eviction and garbage collection options, as in the kubelet.
#[derive(clap::Args)]
struct Eviction {
    /// Thresholds that trigger immediate eviction. Signals: memory.available, nodefs.available,
    /// nodefs.inodesFree, pid.available; omitted signals keep their defaults [default:
    /// memory.available<100Mi,nodefs.available<10%,nodefs.inodesFree<5%,pid.available<5%].
    #[arg(long, value_delimiter = ',', value_name = "SIGNAL<AMOUNT,…")]
    eviction_hard: Vec<Threshold>,
    /// Thresholds that trigger graceful eviction once they have been met for a grace period.
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "SIGNAL<AMOUNT,…",
        requires = "eviction_soft_grace_period"
    )]
    eviction_soft: Vec<Threshold>,
    /// Grace periods for the soft thresholds, e.g. memory.available=90s.
    #[arg(long, value_delimiter = ',', value_name = "SIGNAL=DURATION,…", value_parser = signal_time)]
    eviction_soft_grace_period: Vec<(Signal, Duration)>,
    /// Maximum termination grace period for pods in a soft eviction.
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    eviction_max_pod_grace_period: u32,
    /// Duration to wait before clearing a pressure condition.
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "DURATION")]
    eviction_pressure_transition_period: Duration,
    /// Disk usage, in percent, above which unused images are removed. 100 disables this.
    #[arg(long, default_value_t = 85, value_parser = clap::value_parser!(u8).range(..=100), value_name = "PERCENT")]
    #[arg(overrides_with = "image_gc_high_threshold")]
    image_gc_high_threshold: u8,
    /// Disk usage, in percent, that image garbage collection frees down to.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u8).range(..=100), value_name = "PERCENT")]
    image_gc_low_threshold: u8,
    /// Maximum time that an image may stay unused before it is removed, counted from the daemon's
    /// start at the earliest [default: no limit].
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    image_maximum_gc_age: Option<Duration>,
    /// Maximum size of a container log file before it is rotated.
    #[arg(long, default_value = "10Mi", value_parser = bytes, value_name = "AMOUNT")]
    container_log_max_size: u64,
    /// Maximum number of log files per container.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(2..), value_name = "COUNT")]
    container_log_max_files: u32,
}

impl Eviction {
    fn options(&self) -> Result<skep_noded::EvictionOptions> {
        let mut options = skep_noded::EvictionOptions {
            pressure_transition: self.eviction_pressure_transition_period,
            image_gc_high_percent: self.image_gc_high_threshold,
            image_gc_low_percent: self.image_gc_low_threshold,
            image_age_max: self.image_maximum_gc_age.filter(|age| !age.is_zero()),
            pod_grace_max_s: self.eviction_max_pod_grace_period,
            log_bytes_max: self.container_log_max_size,
            log_files_max: self.container_log_max_files,
            ..Default::default()
        };
        if options.image_gc_low_percent > options.image_gc_high_percent {
            bail!("--image-gc-low-threshold must not be above --image-gc-high-threshold");
        }
        for given in &self.eviction_hard {
            options
                .thresholds
                .retain(|earlier| earlier.signal != given.signal);
            options.thresholds.push(*given);
        }
        for soft in &self.eviction_soft {
            let time = self
                .eviction_soft_grace_period
                .iter()
                .find(|(signal, _)| *signal == soft.signal);
            let signal = soft.signal;
            let (_, grace) = time.with_context(|| {
                format!(
                    "--eviction-soft {signal}: missing grace period, e.g. \
                     --eviction-soft-grace-period {signal}=90s"
                )
            })?;
            options.thresholds.push(Threshold {
                grace: *grace,
                ..*soft
            });
        }
        Ok(options)
    }
}

fn bytes(text: &str) -> Result<u64, String> {
    skep_noded::Reserved::new("memory", &Quantity(text.to_owned()))
        .map(|amount| amount.memory_bytes)
}

/// `SIGNAL=DURATION`
fn signal_time(text: &str) -> Result<(Signal, Duration), String> {
    let (signal, time) = text
        .split_once('=')
        .ok_or_else(|| format!("{text:?} is not SIGNAL=DURATION"))?;
    Ok((
        signal
            .parse()
            .map_err(|error: ThresholdError| error.to_string())?,
        duration(time)?,
    ))
}

/// DNS options.
#[derive(clap::Args)]
struct Dns {
    /// The cluster DNS address [default: the tenth address of the first --service-cidr].
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS,…")]
    cluster_dns: Vec<IpAddr>,
    /// The cluster's domain.
    #[arg(long, default_value = "cluster.local", value_name = "DOMAIN")]
    cluster_domain: String,
    /// Serve DNS on this node. If false, another DNS server must listen on the cluster DNS address,
    /// e.g. CoreDNS behind the kube-dns Service.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    serve_dns: bool,
    /// Resolver config with the upstream DNS servers [default: /etc/resolv.conf, or the upstream
    /// servers of systemd-resolved].
    #[arg(long, value_name = "FILE")]
    resolv_conf: Option<PathBuf>,
    /// An external domain with its own DNS servers. May be repeated.
    #[arg(long = "stub-domain", value_name = "DOMAIN=ADDRESS[:PORT],…")]
    stub_domains: Vec<skep_noded::StubDomain>,
    /// Minimum time for which a policy with domain names allows a resolved address, from 1s to 24h.
    /// Raise it for clients that cache addresses beyond their TTL.
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = ttl_s)]
    fqdn_min_ttl: u32,
}

impl Node {
    /// Returns the node's external interfaces, its addresses, and whether pods outlive the daemon.
    pub(crate) fn interfaces_and_addresses(&self) -> Result<(Vec<String>, Vec<IpAddr>, bool)> {
        let interfaces = if self.interface.is_empty() {
            vec![uplink::default_interface()?]
        } else {
            self.interface.clone()
        };
        let node_ips = if self.node_ip.is_empty() {
            vec![uplink::address_of(&interfaces[0])?]
        } else {
            self.node_ip.clone()
        };
        for ip in &node_ips {
            is_reached_from_pods("--node-ip", *ip)
                .context("use the node's address on the first --interface")?;
        }
        Ok((interfaces, node_ips, self.keep))
    }

    /// Whether the node's address is whichever its interface has.
    pub(crate) fn detects_address(&self) -> bool {
        self.node_ip.is_empty()
    }

    pub(crate) fn has_own_runtime(&self) -> bool {
        self.kubelet.outside_runtime().is_none()
    }

    /// The settings of a node. The process must be in the node's network namespace.
    pub(crate) fn options(
        &self,
        name: &str,
        state_dir: PathBuf,
        service_cidrs: &[IpNet],
    ) -> Result<skep_noded::Options> {
        let (interfaces, node_ips, keep) = self.interfaces_and_addresses()?;
        let Dns {
            cluster_dns,
            cluster_domain,
            serve_dns,
            resolv_conf,
            stub_domains,
            fqdn_min_ttl,
        } = &self.dns;
        let usual_dns = service_cidrs.first().and_then(skep_server::dns_address);
        let providers = self
            .image_credential_provider_config
            .clone()
            .zip(self.image_credential_provider_bin_dir.clone());
        Ok(skep_noded::Options {
            cluster_dns: if cluster_dns.is_empty() {
                Vec::from_iter(usual_dns)
            } else {
                cluster_dns.clone()
            },
            cluster_domain: cluster_domain.clone(),
            serve_dns: *serve_dns,
            resolv_conf: resolv_conf.clone().unwrap_or_else(usual_resolv_conf),
            stub_domains: stub_domains.clone(),
            fqdn_ttl_min_s: *fqdn_min_ttl,
            name: name.to_owned(),
            state_dir,
            node_ips,
            interfaces,
            service_cidrs: one_of_each("--service-cidr", service_cidrs)?.to_vec(),
            kept_logs_bytes: self.kept_logs_mib.saturating_mul(1 << 20),
            images: self.images.clone(),
            sandbox_image: self.sandbox_image.clone(),
            serve_host: self.serve_host,
            host_paths: self.host_paths,
            routing: self.routing,
            encryption: self.encryption,
            tunnel_port: self.tunnel_port,
            failsafe_ports: self.failsafe_ports.clone(),
            flow_export: FlowExport {
                file: self.flow_export_file.clone(),
                otlp: self.flow_export_otlp.clone(),
                filter: self.flow_export_filter.clone().unwrap_or_default(),
            },
            traces: None,
            xdp: self.xdp,
            conntrack_max: self.conntrack_max,
            traffic_accounting: !self.no_traffic_accounting,
            conntrack_timeouts: self.conntrack_timeouts.unwrap_or_default(),
            map_sizes: self.bpf_map_sizes.unwrap_or_default(),
            snat_ports: self.snat_port_range.clone(),
            service_translation: self.service_translation,
            netkit: self.netkit,
            masquerade_except: self.masquerade_except.clone(),
            teardown: !keep,
            shutdown_stages: self.kubelet.shutdown_stages()?,
            labels: self.kubelet.labels(),
            register_taints: self.kubelet.register_with_taints.clone(),
            cloud: self.kubelet.cloud(),
            cgroup_driver: self.kubelet.cgroup_driver(),
            outside_runtime: self.kubelet.outside_runtime(),
            registry_mirrors: self.kubelet.registry_mirrors.clone(),
            runtime_handlers: self.kubelet.runtime_handlers.iter().cloned().collect(),
            pods_max: self.kubelet.max_pods,
            resources: self.kubelet.resources()?,
            security: self.kubelet.security(),
            pulls: self.kubelet.pulls()?,
            eviction: self.eviction.options()?,
            manifests_dir: self.pod_manifest_path.clone(),
            check_pod: skep_server::check_pod,
            credential_providers: providers
                .map(|(config, dir)| skep_noded::CredentialProviders { config, dir }),
            ..Default::default()
        })
    }
}

/// Returns the host's resolver config. Pods cannot reach systemd-resolved's stub listener, so its
/// list of upstream servers is used instead.
fn usual_resolv_conf() -> PathBuf {
    const RESOLVED: &str = "/run/systemd/resolve/resolv.conf";
    let usual = Path::new("/etc/resolv.conf");
    let conf =
        skep_resolvconf::ResolvConf::parse(&std::fs::read_to_string(usual).unwrap_or_default());
    let is_stub = conf.servers.iter().any(|server| server == "127.0.0.53");
    if is_stub && Path::new(RESOLVED).exists() {
        RESOLVED.into()
    } else {
        usual.to_owned()
    }
}

/// Validates an address that is published in API objects. Rejects addresses whose meaning differs
/// between hosts, such as loopback.
pub(crate) fn is_reached_from_pods(flag: &str, ip: IpAddr) -> Result<()> {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let what = if ip.is_loopback() {
        "a loopback address"
    } else if ip.is_unspecified() {
        "not a single address"
    } else if link_local {
        "a link-local address"
    } else if ip.is_multicast() {
        "a multicast address"
    } else {
        return Ok(());
    };
    bail!("{flag} {ip} is {what}, which pods cannot reach")
}

/// Parses one or two ranges. Two must be of different families.
fn one_of_each<'a>(flag: &str, ranges: &'a [IpNet]) -> Result<&'a [IpNet]> {
    let families = |v4| {
        ranges
            .iter()
            .filter(|range| range.network().is_ipv4() == v4)
            .count()
    };
    if families(true) > 1 || families(false) > 1 {
        bail!("{flag}: at most one range of each address family is allowed");
    }
    Ok(ranges)
}

fn conntrack_timeouts(text: &str) -> Result<skep_noded::Timeouts, String> {
    text.split(',')
        .try_fold(skep_noded::Timeouts::default(), |timeouts, pair| {
            let (state, timeout) = pair
                .trim()
                .split_once('=')
                .ok_or("expected STATE=DURATION, such as udp=10s")?;
            timeouts.with(state, duration(timeout)?)
        })
}

pub(crate) fn port_range<const MIN: u16>(text: &str) -> Result<RangeInclusive<u16>, String> {
    let range = text
        .split_once('-')
        .and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
    range
        .filter(|it| *it.start() >= MIN && !it.is_empty())
        .ok_or_else(|| format!("expected a range within {MIN}-65535"))
}

fn ttl_s(text: &str) -> Result<u32, String> {
    let seconds = u32::try_from(duration(text)?.as_secs()).ok();
    seconds
        .filter(|seconds| (1..=86_400).contains(seconds))
        .ok_or_else(|| "expected 1s to 24h".to_owned())
}

/// Parses a duration such as 90s, 24h or 1m30s.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let time = text
        .parse::<jiff::SignedDuration>()
        .ok()
        .and_then(|time| time.try_into().ok());
    time.ok_or_else(|| format!("invalid duration {text:?}: expected e.g. 90s, 30m or 24h"))
}

/// The default directory for the state of nodes and clusters.
pub(crate) fn default_state_dir(name: &str) -> PathBuf {
    Path::new("/var/lib/skep").join(name)
}

/// Binds a socket of the API server, which listens on it once it is ready.
pub(crate) fn bind(address: SocketAddr) -> Result<TcpSocket> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    };
    let bind = |socket: TcpSocket| {
        socket
            .set_reuseaddr(true)
            .and_then(|()| socket.bind(address))
            .map(|()| socket)
    };
    socket
        .and_then(bind)
        .with_context(|| cannot_listen(address))
}

/// Two sockets that do not listen yet can be bound to one address. The server would only fail once
/// it has joined its cluster.
pub(crate) fn ensure_distinct(listen: SocketAddr, advertise: SocketAddr) -> Result<()> {
    if listen == advertise || (listen.ip().is_unspecified() && listen.port() == advertise.port()) {
        bail!(
            "--listen {listen} includes {advertise}, where the server listens for nodes and remote users: remove --listen"
        );
    }
    Ok(())
}

fn cannot_listen(address: SocketAddr) -> String {
    format!(
        "listen on {address}: choose another address with --listen, or stop the process that uses it (ss -ltnp)"
    )
}

/// Moves this thread, and the threads that it starts, into a network namespace. Existing sockets
/// stay in theirs.
pub(crate) fn enter_netns(netns: Option<&Path>) -> Result<()> {
    let Some(path) = netns else { return Ok(()) };
    let file =
        File::open(path).with_context(|| format!("open network namespace {}", path.display()))?;
    setns(file.as_fd(), CloneFlags::CLONE_NEWNET)
        .with_context(|| format!("enter network namespace {}", path.display()))
}

/// Moves this thread, and the threads that it starts, into a node's network namespace. Also sets
/// the hostname to the node's name, which pods with `hostNetwork` see.
pub(crate) fn enter_node(netns: Option<&Path>, name: &str) -> Result<()> {
    if netns.is_some() {
        unshare(CloneFlags::CLONE_NEWUTS).context("create a UTS namespace")?;
        std::fs::write("/proc/sys/kernel/hostname", name).context("set the node's hostname")?;
    }
    enter_netns(netns)
}

/// Runs a future on its own runtime, whose threads are in this thread's network namespace.
pub(crate) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    // The datapath tells a daemon's connections by these names, whatever the binary is called.
    let _unnamed = std::fs::write("/proc/self/comm", "skep");
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder
        .thread_name("skep:worker")
        .enable_all()
        .build()
        .context("start the runtime")?;
    let outcome = runtime.block_on(future);
    skep_telemetry::finish_traces();
    outcome
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_two_addresses_of_the_api_must_not_overlap() {
        let is_ok = |listen: &str| {
            listen
                .parse()
                .is_ok_and(|it| ensure_distinct(it, ([192, 0, 2, 1], 6443).into()).is_ok())
        };
        let all = [
            "127.0.0.1:6443",
            "0.0.0.0:6444",
            "192.0.2.1:6443",
            "0.0.0.0:6443",
            "[::]:6443",
        ];
        assert_eq!(all.map(is_ok), [true, true, false, false, false]);
    }

    #[test]
    fn the_minimum_ttl_is_from_a_second_to_a_day() {
        let parsed = ["1s", "24h", "999ms", "24h1s", "60"].map(|text| ttl_s(text).ok());
        assert_eq!(parsed, [Some(1), Some(86_400), None, None, None]);
    }

    #[test]
    fn snat_ports_are_unprivileged() {
        let parsed = ["1024-65535", "1023-2000", "2001-2000", "2000"]
            .map(|text| port_range::<1024>(text).ok());
        assert_eq!(parsed, [Some(1024..=65535), None, None, None]);
    }

    #[test]
    fn durations_have_a_unit() {
        assert_eq!(duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("24h1m"), Ok(Duration::from_secs(86_460)));
        for bad in [
            "",
            "5",
            "m",
            "5d",
            "-1s",
            "99999999999999999999s",
            "9999999999999999999h",
        ] {
            assert!(
                duration(bad).unwrap_err().starts_with("invalid duration"),
                "{bad}"
            );
        }
    }
}
