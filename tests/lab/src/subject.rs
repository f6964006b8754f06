//! The implementations and traffic paths that are compared.

use clap::ValueEnum;
use skep_bpf::Xdp;

use crate::daemon::Daemon;
use crate::load::Load;
use crate::rules::Engine;

/// A Service implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Subject {
    /// No Service: straight to the address of a pod, on nodes without Skep.
    Direct,
    /// Skep: socket-level translation for pods, and tcx on the node's interface for outside
    /// traffic.
    Skep,
    /// Skep with per-packet translation, as for pods whose sockets it does not see.
    SkepPacket,
    /// No Service: straight to the address of a pod, on Skep's nodes.
    SkepDirect,
    /// Skep with XDP in the driver of the node's interface.
    SkepXdp,
    /// Rules as kube-proxy writes them, in iptables' own tables.
    IptablesLegacy,
    /// The same rules, which iptables writes to nftables.
    IptablesNft,
    /// Rules as kube-proxy's nftables mode writes them.
    Nftables,
    /// Virtual servers as kube-proxy's IPVS mode writes them. Needs ipvsadm and ipset.
    Ipvs,
    /// `skep node --only service-proxy`, in place of a kube-proxy.
    SkepProxy,
    /// kube-proxy in its iptables mode. Needs --kube-proxy.
    KubeProxyIptables,
    /// kube-proxy in its nftables mode. Needs --kube-proxy.
    KubeProxyNftables,
    /// kube-proxy in its IPVS mode. Needs --kube-proxy, and IPVS in the kernel.
    KubeProxyIpvs,
}

/// A traffic path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Path {
    /// From a pod through a ClusterIP to a pod on its node.
    SameNode,
    /// From a pod through a ClusterIP to a pod on another node.
    OtherNode,
    /// From outside through a node port to a pod on another node.
    Outside,
}

/// A subject's requirements on its nodes. Subjects with the same requirements share nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    None,
    Rules(Engine),
    Skep(Xdp),
    Daemon(Daemon),
}

impl Subject {
    /// The name in results and on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Subject::Direct => "direct",
            Subject::Skep => "skep",
            Subject::SkepPacket => "skep-packet",
            Subject::SkepDirect => "skep-direct",
            Subject::SkepXdp => "skep-xdp",
            Subject::IptablesLegacy => "iptables-legacy",
            Subject::IptablesNft => "iptables-nft",
            Subject::Nftables => "nftables",
            Subject::Ipvs => "ipvs",
            Subject::SkepProxy => "skep-proxy",
            Subject::KubeProxyIptables => "kube-proxy-iptables",
            Subject::KubeProxyNftables => "kube-proxy-nftables",
            Subject::KubeProxyIpvs => "kube-proxy-ipvs",
        }
    }

    /// Whether the subject supports a load on a path, and differs from other subjects there.
    pub(crate) fn takes(self, path: Path, load: Load) -> bool {
        let is_outside = path == Path::Outside;
        match (self, load) {
            (Subject::SkepXdp, _) | (Subject::Skep, Load::Program) => is_outside,
            (Subject::SkepPacket, _) => !is_outside,
            (_, Load::Program) => false,
            (Subject::SkepDirect, _) => !is_outside,
            _ => true,
        }
    }

    pub(crate) fn service(self) -> Service {
        match self {
            Subject::Direct => Service::None,
            Subject::Skep | Subject::SkepPacket | Subject::SkepDirect => Service::Skep(Xdp::Off),
            Subject::SkepXdp => Service::Skep(Xdp::Native),
            Subject::IptablesLegacy => Service::Rules(Engine::IptablesLegacy),
            Subject::IptablesNft => Service::Rules(Engine::IptablesNft),
            Subject::Nftables => Service::Rules(Engine::Nftables),
            Subject::Ipvs => Service::Rules(Engine::Ipvs),
            Subject::SkepProxy => Service::Daemon(Daemon::Skep),
            Subject::KubeProxyIptables => Service::Daemon(Daemon::KubeProxy("iptables")),
            Subject::KubeProxyNftables => Service::Daemon(Daemon::KubeProxy("nftables")),
            Subject::KubeProxyIpvs => Service::Daemon(Daemon::KubeProxy("ipvs")),
        }
    }
}

impl Path {
    /// The name in results and on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Path::SameNode => "same-node",
            Path::OtherNode => "other-node",
            Path::Outside => "outside",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_the_command_line() {
        for subject in Subject::value_variants() {
            assert_eq!(Subject::from_str(subject.name(), false), Ok(*subject));
        }
        for path in Path::value_variants() {
            assert_eq!(Path::from_str(path.name(), false), Ok(*path));
        }
    }
}
