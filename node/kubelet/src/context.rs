use std::sync::Arc;

use parking_lot::Mutex;
use skep_cri::Cgroups;
use skep_resolvconf::ResolvConf;
use tokio::sync::watch;

use crate::Options;
use crate::allocation::Allocations;
use crate::cache::Cache;
use crate::config::Host;
use crate::csi::Drivers;
use crate::devices::Devices;
use crate::env::{NodeInfo, Services};
use crate::event::Recorder;
use crate::eviction::Pressures;
use crate::host_ports::HostPorts;
use crate::image::{Providers, Pulls};
use crate::kubelet_dir::Sockets;
use crate::locks::Locks;
use crate::pod::{Backoffs, Mirrors};
use crate::probe::ProbeCounts;
use crate::stats::Stats;
use crate::userns::IdRanges;
use crate::volume::{Measurements, PodCertificates, TrustBundles};

/// State shared by all kubelet components.
pub(crate) struct Context {
    pub(crate) options: Options,
    pub(crate) client: kube::Client,
    pub(crate) cache: Cache,
    pub(crate) cri: skep_cri::Client,
    pub(crate) recorder: Recorder,
    pub(crate) cgroups: Cgroups,
    pub(crate) host: Host,
    pub(crate) host_dns: ResolvConf,
    pub(crate) node: NodeInfo,
    /// The uid of the Node object. Empty until it is registered.
    pub(crate) node_uid: watch::Receiver<String>,
    pub(crate) mirrors: Mirrors,
    pub(crate) services: Services,
    pub(crate) allocations: Allocations,
    pub(crate) host_ports: HostPorts,
    pub(crate) pressures: Pressures,
    pub(crate) drivers: Drivers,
    pub(crate) trust_bundles: TrustBundles,
    pub(crate) pod_certificates: PodCertificates,
    pub(crate) sockets: Sockets,
    pub(crate) devices: Devices,
    pub(crate) id_ranges: IdRanges,
    /// By pod uid: held while the configuration of a container is built and sent.
    pub(crate) creating: Locks,
    /// By pod uid: held while the pod's volumes are mounted or updated.
    pub(crate) mounting: Locks,
    pub(crate) measurements: Measurements,
    pub(crate) probe_counts: ProbeCounts,
    pub(crate) stats: Stats,
    pub(crate) pulls: Pulls,
    pub(crate) providers: Providers,
    /// By pod uid and image: containers of a pod that use the same image share a back-off.
    pub(crate) image_backoffs: Mutex<Backoffs>,
}

pub(crate) type SharedContext = Arc<Context>;

impl Context {
    /// The cgroup that a pod has, from the root of each hierarchy. `None` before its first sandbox.
    pub(crate) fn find_pod_cgroup(&self, uid: &str) -> Option<String> {
        let unified = self.cgroups.unified();
        let names = self.options.pod_cgroups();
        let mut candidates = names.candidates(uid);
        candidates.find(|cgroup| unified.dir(cgroup).exists())
    }

    /// As [`Context::find_pod_cgroup`]. For a pod without a cgroup, a path that does not exist.
    pub(crate) fn pod_cgroup(&self, uid: &str) -> String {
        let missing = || self.options.pod_cgroups().of_pod("Guaranteed", uid);
        self.find_pod_cgroup(uid).unwrap_or_else(missing)
    }
}
