//! The modes in which a node's network runs (ADR 370).

/// How much of a node's network the daemon provides.
///
/// A mode selects the parts that are opened, by the methods below, and the loops that run, by the
/// table in `loops.rs`. The variants' comments are the help of `skep node --only`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// The network of a whole node, with its DNS server.
    #[default]
    #[value(skip)]
    Node,
    /// Reports flows, drops and bytes beside kube-proxy and any CNI plugin, and changes no traffic.
    Observe,
    /// A kube-proxy replacement. Does not need Skep's kubelet, container runtime or pod network.
    ServiceProxy,
    /// As service-proxy, with network policies and flows for the pods of another CNI plugin.
    Chained,
    /// The pod network, Services and policies, as the CNI plugin of another kubelet.
    Network,
}

impl Mode {
    /// Whether Skep owns the pods' addresses, interfaces and routes. Otherwise another CNI plugin
    /// does.
    pub(crate) fn has_pod_network(self) -> bool {
        match self {
            Self::Node | Self::Network => true,
            Self::ServiceProxy | Self::Chained | Self::Observe => false,
        }
    }

    /// Whether the cluster would otherwise run kube-proxy, on whose behavior its clients may rely.
    pub(crate) fn replaces_kube_proxy(self) -> bool {
        match self {
            Self::Observe | Self::ServiceProxy | Self::Chained | Self::Network => true,
            Self::Node => false,
        }
    }

    /// Whether Skep enforces network policies.
    pub(crate) fn has_policy(self) -> bool {
        match self {
            Self::Node | Self::Network | Self::Chained => true,
            Self::ServiceProxy | Self::Observe => false,
        }
    }
}
