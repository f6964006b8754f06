//! The benchmarks, and what each of them needs.

use std::process::Command;

use anyhow::{Context, Result};

pub(super) struct Benchmark {
    pub(super) name: &'static str,
    /// Its heading in the results.
    pub(super) title: &'static str,
    /// The binary that the driver gets as `--peer`.
    pub(super) peer: Option<&'static str>,
    /// Whether the driver needs kubectl and images.
    pub(super) has_pods: bool,
    /// Commands that must be on PATH, each with its Debian package.
    tools: &'static [(&'static str, &'static str)],
    /// Its flags in `./x bench all`.
    flags: &'static str,
    /// Its flags in `./x bench all --dev`, which only benchmarks of the datapath have: the eBPF
    /// objects are the same in every build.
    dev_flags: Option<&'static str>,
}

const PLAIN: Benchmark = Benchmark {
    name: "",
    title: "",
    peer: None,
    has_pods: false,
    tools: &[],
    flags: "",
    dev_flags: None,
};

const FORWARD: &str = "--subjects skep,skep-xdp,nftables,nftables-synproxy";

pub(super) static BENCHMARKS: [Benchmark; 13] = [
    Benchmark {
        name: "dispatch",
        title: "Service dispatch",
        flags: "--quick --latency-only --ports --services 100,10000 \
                --subjects direct,skep,iptables-legacy,nftables,skep-proxy,kube-proxy-nftables",
        dev_flags: Some(
            "--quick --latency-only --families ipv4 --services 100,10000 \
             --subjects direct,skep,iptables-legacy,nftables",
        ),
        ..PLAIN
    },
    Benchmark {
        name: "forward",
        title: "Balancing from outside",
        tools: &[("nft", "nftables")],
        flags: FORWARD,
        dev_flags: Some(FORWARD),
        ..PLAIN
    },
    Benchmark {
        name: "chart",
        title: "An existing cluster",
        flags: "--services 2000 --rounds 2",
        ..PLAIN
    },
    Benchmark {
        name: "balancing",
        title: "A dead node",
        peer: Some("kube-proxy"),
        has_pods: true,
        ..PLAIN
    },
    Benchmark {
        name: "multicluster",
        title: "Linked clusters",
        has_pods: true,
        ..PLAIN
    },
    Benchmark {
        name: "dns",
        title: "DNS",
        has_pods: true,
        tools: &[("dnsmasq", "dnsmasq-base"), ("unbound", "unbound")],
        ..PLAIN
    },
    Benchmark {
        name: "ingress",
        title: "The ingress proxy",
        tools: &[
            ("nginx", "nginx"),
            ("haproxy", "haproxy"),
            ("wrk", "wrk"),
            ("h2load", "nghttp2-client"),
        ],
        ..PLAIN
    },
    Benchmark {
        name: "api",
        title: "The API server",
        peer: Some("kube-apiserver"),
        ..PLAIN
    },
    Benchmark {
        name: "instructions",
        title: "Instructions per request",
        tools: &[("vgdb", "valgrind")],
        ..PLAIN
    },
    Benchmark {
        name: "store",
        title: "The store",
        peer: Some("etcd"),
        ..PLAIN
    },
    Benchmark {
        name: "scheduler",
        title: "The scheduler",
        peer: Some("kube-scheduler"),
        flags: "--sizes 1000:10000 --rounds 1 --seconds 120",
        ..PLAIN
    },
    Benchmark {
        name: "node",
        title: "The node",
        peer: Some("kubelet"),
        has_pods: true,
        ..PLAIN
    },
    Benchmark {
        name: "scrape",
        title: "A node's stats",
        peer: Some("kubelet"),
        has_pods: true,
        tools: &[("curl", "curl")],
        ..PLAIN
    },
];

pub(super) fn find(name: &str) -> Result<&'static Benchmark> {
    let found = BENCHMARKS.iter().find(|benchmark| benchmark.name == name);
    found.with_context(|| format!("{name} is not a benchmark: see ./x bench --help"))
}

impl Benchmark {
    /// Whether it runs in the lab, and measures the datapath.
    pub(super) fn is_of_datapath(&self) -> bool {
        self.dev_flags.is_some()
    }

    /// Its flags in `./x bench all`.
    pub(super) fn flags(&self, is_development: bool, has_cilium: bool) -> String {
        let flags = self.dev_flags.filter(|_| is_development);
        // The flags of the datapath's benchmarks end with their subjects.
        let has_cilium = has_cilium && self.is_of_datapath();
        let cilium = if has_cilium { ",cilium" } else { "" };
        format!("{}{cilium}", flags.unwrap_or(self.flags))
    }

    /// `./x` does not install these packages, because most of them start a service.
    pub(super) fn check_tools(&self) -> Result<()> {
        self.tools.iter().try_for_each(|(tool, package)| {
            let started = Command::new(tool).arg("--help").output().map(drop);
            started
                .with_context(|| format!("{} needs {tool}: apt-get install {package}", self.name))
        })
    }
}
