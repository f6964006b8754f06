//! The options of a node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use ipnet::{IpNet, Ipv4Net};
use k8s_openapi::api::core::v1::Taint;
use skep_cri::CgroupDriver;
use skep_kubelet::{
    CredentialProviders, EvictionOptions, PullOptions, ResourceOptions, SecurityOptions,
};
use skep_network::{DnsSettings, Mode, NetworkSettings, StandaloneSettings};

/// The maximum length of a node name. It is the Node object's name, and part of the names of a
/// cgroup and a directory.
const NAME_LEN_MAX: usize = 63;

/// An externally managed container runtime.
#[derive(Debug, Clone)]
pub struct OutsideRuntime {
    /// The CRI v1 socket.
    pub socket: PathBuf,
    /// The runtime's CNI plugin directory.
    pub cni_bin_dir: PathBuf,
    /// The runtime's CNI configuration directory.
    pub cni_conf_dir: PathBuf,
}

/// The options of a node. They do not change while it runs.
#[derive(Debug, Clone)]
pub struct Options {
    /// The name of the Node object, a DNS subdomain. Also used in `/skep-NAME` (cgroups) and
    /// `skep/NAME` (bpffs).
    pub name: String,
    /// The directory for `containerd/`, `run/`, `cni/`, `pods/` and `logs/`.
    pub state_dir: PathBuf,
    /// The node's own addresses, which must exist already: one, or one of each family. The first
    /// one is its primary address.
    pub node_ips: Vec<IpAddr>,
    /// The interfaces on which node ports are open to clients outside the node. The first one leads
    /// to the other nodes. Without any, only this node can reach them. Missing interfaces are added
    /// when they appear.
    pub interfaces: Vec<String>,
    /// The pod CIDRs: one, or one per address family. If empty, the control plane allocates them.
    pub pod_cidrs: Vec<IpNet>,
    /// The range of Services' cluster IPs.
    pub service_cidrs: Vec<IpNet>,
    /// Space for the logs of deleted pods, in bytes. The oldest are removed first.
    pub kept_logs_bytes: u64,
    /// OCI archives that are imported at start.
    pub images: Vec<PathBuf>,
    /// The image of the pause container, which holds a pod's namespaces.
    pub sandbox_image: String,
    /// Whether all processes of the machine reach Services, and not only pods and the daemon.
    pub serve_host: bool,
    /// Whether the node uses the machine's `/var/log/pods`, `/etc/cni/net.d` and the like.
    /// Otherwise it has its own in the state directory. At most one node of a machine may.
    pub host_paths: bool,
    /// The port of the kubelet's API on the first of `node_ips`. 0 selects a free port.
    pub kubelet_port: u16,
    /// Labels for the Node object, in addition to the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// The maximum number of pods on the node.
    pub pods_max: u32,
    /// Whether the daemon runs a whole node, or only a part of its network.
    pub mode: Mode,
    /// The datapath, routing and flow export flags.
    pub network: NetworkSettings,
    /// The DNS flags. Without `cluster_dns`, pods use the node's own DNS servers.
    pub dns: DnsSettings,
    /// The flags of the modes that run under another kubelet.
    pub standalone: StandaloneSettings,
    /// The `TracingConfiguration` for the ingress proxy.
    pub traces: Option<PathBuf>,
    /// Image garbage collection and eviction settings. `images` are never removed.
    pub eviction: EvictionOptions,
    /// The directory with the manifests of static pods. `None` means `manifests` in the state
    /// directory.
    pub manifests_dir: Option<PathBuf>,
    /// Validates static pod manifests.
    pub check_pod: skep_kubelet::CheckPod,
    /// Image credential provider plugins.
    pub credential_providers: Option<CredentialProviders>,
    /// The settings for image pulls.
    pub pulls: PullOptions,
    /// Whether pods, network and containerd stop with the daemon. Otherwise the next daemon adopts
    /// them.
    pub teardown: bool,
    /// Grace periods by minimum pod priority, for node shutdown and `teardown`. Pod status is
    /// reported to the API meanwhile. Empty disables graceful shutdown.
    pub shutdown_stages: BTreeMap<i32, Duration>,
    /// If set, the node does not run its own containerd.
    pub outside_runtime: Option<OutsideRuntime>,
    /// The cgroup driver: cgroupfs or systemd.
    pub cgroup_driver: CgroupDriver,
    /// Registries, each with the URL of a mirror.
    pub registry_mirrors: Vec<(String, String)>,
    /// RuntimeClass handlers, each with a runc-compatible binary.
    pub runtime_handlers: BTreeMap<String, PathBuf>,
    /// Taints of a newly created Node.
    pub register_taints: Vec<Taint>,
    /// Set if a cloud provider initializes the Node and manages its addresses.
    pub cloud: Option<skep_kubelet::ExternalCloud>,
    /// Resource reservations, and CPU and memory policies.
    pub resources: ResourceOptions,
    /// Seccomp and sysctl settings.
    pub security: SecurityOptions,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            name: "skep".to_owned(),
            state_dir: PathBuf::from("/var/lib/skep/skep"),
            node_ips: Vec::new(),
            interfaces: Vec::new(),
            pod_cidrs: Vec::new(),
            service_cidrs: vec![Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16).into()],
            kept_logs_bytes: 256 << 20,
            images: Vec::new(),
            sandbox_image: "docker.io/library/skep-pause:1".to_owned(),
            kubelet_port: 10250,
            labels: BTreeMap::new(),
            pods_max: 110,
            serve_host: false,
            host_paths: false,
            mode: Mode::Node,
            network: NetworkSettings::default(),
            // The server needs an address, which only the caller knows.
            dns: DnsSettings {
                serve_dns: false,
                ..DnsSettings::default()
            },
            standalone: StandaloneSettings::default(),
            traces: None,
            eviction: EvictionOptions::default(),
            manifests_dir: None,
            check_pod: |_| Ok(Vec::new()),
            credential_providers: None,
            pulls: PullOptions::default(),
            teardown: false,
            shutdown_stages: BTreeMap::new(),
            outside_runtime: None,
            cgroup_driver: CgroupDriver::default(),
            registry_mirrors: Vec::new(),
            runtime_handlers: BTreeMap::new(),
            register_taints: Vec::new(),
            cloud: None,
            resources: ResourceOptions::default(),
            security: SecurityOptions::default(),
        }
    }
}

impl Options {
    /// Checks that the options are consistent.
    ///
    /// # Errors
    /// The first invalid option, by name.
    pub fn validate(&self) -> Result<()> {
        self.network_options().validate()?;
        ensure!(
            self.name.len() <= NAME_LEN_MAX,
            "name: longer than {NAME_LEN_MAX} characters"
        );
        for ip in &self.node_ips {
            ensure!(
                !ip.is_unspecified(),
                "node_ips: {ip} is not an address of this machine"
            );
        }
        for (field, ranges) in [
            ("pod_cidrs", &self.pod_cidrs),
            ("service_cidrs", &self.service_cidrs),
        ] {
            let is_one_of_each = match ranges[..] {
                [] | [_] => true,
                [first, second] => first.addr().is_ipv4() != second.addr().is_ipv4(),
                _ => false,
            };
            ensure!(
                is_one_of_each,
                "{field}: at most one of each address family is allowed"
            );
        }
        for range in &self.pod_cidrs {
            let other = self
                .service_cidrs
                .iter()
                .find(|other| overlap(range, other));
            ensure!(
                other.is_none(),
                "pod_cidrs: {range} overlaps with service_cidrs {:?}",
                self.service_cidrs
            );
        }
        let pods = self.pod_cidrs.iter().map(|range| ("pod_cidrs", range));
        for (field, range) in pods.chain(
            self.service_cidrs
                .iter()
                .map(|range| ("service_cidrs", range)),
        ) {
            let own = self.node_ips.iter().find(|ip| range.contains(*ip));
            ensure!(
                own.is_none(),
                "{field}: {range} contains the node's own address {own:?}"
            );
        }
        ensure!(
            self.cgroup_driver == CgroupDriver::Cgroupfs || skep_cri::has_systemd(),
            "cgroup_driver: systemd does not run on this machine: use cgroupfs"
        );
        ensure!(
            !self.dns.serve_dns || !self.dns.cluster_dns.is_empty(),
            "cluster_dns: DNS needs an address"
        );
        ensure!(
            !self.sandbox_image.is_empty(),
            "sandbox_image: must not be empty"
        );
        for image in &self.images {
            ensure!(image.is_file(), "images: {} is not a file", image.display());
        }
        Ok(())
    }

    /// The node's directory in every cgroup hierarchy.
    pub(crate) fn cgroup(&self) -> String {
        self.cgroup_driver.node_cgroup(&self.name)
    }

    /// Whether the pods are in `/kubepods`. The programs must then run for the whole machine.
    pub(crate) fn has_root_cgroup(&self) -> bool {
        self.host_paths && self.serve_host
    }

    /// The cluster's names and addresses that the node knows, as a value for `NO_PROXY`.
    pub(crate) fn no_proxy(&self) -> String {
        let ranges = self
            .service_cidrs
            .iter()
            .chain(&self.pod_cidrs)
            .map(ToString::to_string);
        let domains = [".svc".to_owned(), format!(".{}", self.dns.cluster_domain)];
        ranges
            .chain(self.node_ips.iter().map(ToString::to_string))
            .chain(domains)
            .collect::<Vec<_>>()
            .join(",")
    }

    /// The options of the node's own containerd.
    pub(crate) fn containerd(&self) -> skep_cri::Options {
        let cni = self.cni();
        skep_cri::Options {
            handlers: self.runtime_handlers.clone(),
            mirrors: self.registry_mirrors.clone(),
            environment: skep_outbound::variables_for_child(&self.no_proxy()),
            cni_bin_dir: cni.bin_dir,
            cni_conf_dir: cni.conf_dir,
            has_host_netns_dir: self.host_paths,
            mounts_dir: self.runtime_mounts_dir(),
            ..skep_cri::Options::new(&self.state_dir, &self.cgroup(), &self.sandbox_image)
        }
    }

    /// The options of the node's network.
    #[must_use]
    pub fn network_options(&self) -> skep_network::Options {
        // No policy may cut the API server off from the kubelet.
        let mut settings = self.network.clone();
        settings.failsafe_ports.push(self.kubelet_port);

        skep_network::Options {
            mode: self.mode,
            name: self.name.clone(),
            state_dir: self.state_dir.clone(),
            labels: self.labels.clone(),
            node_ips: self.node_ips.clone(),
            interfaces: self.interfaces.clone(),
            pod_cidrs: self.pod_cidrs.clone(),
            service_cidrs: self.service_cidrs.clone(),
            teardown: self.teardown,
            settings,
            dns: self.dns.clone(),
            standalone: self.standalone.clone(),
        }
    }
}

fn overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bad_option_is_named() {
        let ip = |text: &str| text.parse().unwrap();
        let good = || Options {
            node_ips: vec![ip("192.0.2.1")],
            ..Options::default()
        };
        good().validate().unwrap();
        Options {
            name: "ip-192-0-2-1.example".to_owned(),
            ..good()
        }
        .validate()
        .unwrap();
        let pods = |text: &str| vec![text.parse().unwrap()];
        for (bad, field) in [
            (
                Options {
                    name: "../x".to_owned(),
                    ..good()
                },
                "name",
            ),
            (
                Options {
                    name: "-a".to_owned(),
                    ..good()
                },
                "name",
            ),
            (
                Options {
                    name: String::new(),
                    ..good()
                },
                "name",
            ),
            (
                Options {
                    state_dir: PathBuf::from("x"),
                    ..good()
                },
                "state_dir",
            ),
            (
                Options {
                    node_ips: Vec::new(),
                    ..good()
                },
                "node_ips",
            ),
            (
                Options {
                    node_ips: vec![ip("::")],
                    ..good()
                },
                "node_ips",
            ),
            (
                Options {
                    node_ips: vec![ip("192.0.2.1"), ip("192.0.2.2")],
                    ..good()
                },
                "node_ips",
            ),
            (
                Options {
                    node_ips: vec![ip("10.42.0.9")],
                    pod_cidrs: pods("10.42.0.0/24"),
                    ..good()
                },
                "pod_cidrs",
            ),
            (
                Options {
                    node_ips: vec![ip("10.96.0.9")],
                    ..good()
                },
                "service_cidrs",
            ),
            (
                Options {
                    pod_cidrs: pods("10.96.3.0/24"),
                    ..good()
                },
                "pod_cidrs",
            ),
            (
                Options {
                    interfaces: vec!["a/b".to_owned()],
                    ..good()
                },
                "interfaces",
            ),
            (
                Options {
                    network: NetworkSettings {
                        routing: skep_netmodel::RoutingMode::Vxlan,
                        ..NetworkSettings::default()
                    },
                    ..good()
                },
                "interfaces",
            ),
            (
                Options {
                    images: vec![PathBuf::from("/none")],
                    ..good()
                },
                "images",
            ),
            (
                Options {
                    dns: DnsSettings {
                        cluster_domain: "a..b".to_owned(),
                        ..good().dns
                    },
                    ..good()
                },
                "cluster_domain",
            ),
            (
                Options {
                    dns: DnsSettings {
                        serve_dns: true,
                        ..good().dns
                    },
                    ..good()
                },
                "cluster_dns",
            ),
        ] {
            let error = bad.validate().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{field}: ")), "{error}");
        }
    }
}
