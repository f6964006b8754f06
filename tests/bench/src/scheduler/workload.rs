//! The nodes and pods of each scenario.

use std::str::FromStr;

use serde_json::{Value, json};

use crate::objects::pod_spec;

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const ZONES: usize = 3;
const NODE_CPU_MILLIS: usize = 32_000;
/// The class of the pods that preempt others.
pub(super) const PRIORITY: (&str, i32) = ("urgent", 1000);

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Scenario {
    /// Pods with only requests.
    Plain,
    /// Each application must be spread over zones, and should be over nodes.
    Spread,
    /// The pods of an application must be on different nodes, and should be in one zone.
    Affinity,
    /// All nodes are full. One pod for each node needs a quarter of it.
    Preemption,
    /// Plain pods, while nodes come, change and go, and pods are deleted.
    Churn,
}

#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) nodes: usize,
    pub(super) pods: usize,
}

impl FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let size = text
            .split_once(':')
            .and_then(|(nodes, pods)| Some((nodes.parse().ok()?, pods.parse().ok()?)));
        let size = size.filter(|(nodes, pods): &(usize, usize)| {
            *nodes >= 10 && (*nodes..=nodes * 50).contains(pods)
        });
        size.map(|(nodes, pods)| Self { nodes, pods })
            .ok_or("must be NODES:PODS, with 10 nodes or more, and 1 to 50 pods for each")
    }
}

#[derive(Clone, Copy)]
pub(super) struct Workload {
    pub(super) scenario: Scenario,
    pub(super) size: Size,
}

pub(super) fn node_name(number: usize) -> String {
    format!("node-{number}")
}

pub(super) fn pod_name(number: usize) -> String {
    format!("pod-{number}")
}

pub(super) fn node(number: usize) -> Value {
    let name = node_name(number);
    let labels = json!({
        HOSTNAME: name,
        ZONE: format!("zone-{}", number % ZONES),
        "kubernetes.io/os": "linux"
    });
    let resources = json!({
        "cpu": format!("{NODE_CPU_MILLIS}m"),
        "memory": "128Gi",
        "ephemeral-storage": "500Gi",
        "pods": "110",
    });
    let ready = json!([{"type": "Ready", "status": "True", "reason": "KubeletReady"}]);
    let images = json!([{"names": ["registry.example.com/app:v1"], "sizeBytes": 100 << 20}]);
    let status = json!({
        "capacity": resources,
        "allocatable": resources,
        "conditions": ready,
        "images": images,
    });
    json!({"metadata": {"name": name, "labels": labels}, "status": status})
}

impl Workload {
    /// The pods with smaller numbers have their nodes from the start.
    pub(super) fn first_pending(self) -> usize {
        if self.scenario == Scenario::Preemption {
            self.size.pods
        } else {
            0
        }
    }

    /// How many pods the scheduler has to bind.
    pub(super) fn pending(self) -> usize {
        if self.scenario == Scenario::Preemption {
            self.size.nodes
        } else {
            self.size.pods
        }
    }

    pub(super) fn pod(self, number: usize) -> Value {
        let Size { nodes, pods } = self.size;
        let labels = json!({"app": format!("app-{}", number / (nodes / 10))});
        let selector = json!({"matchLabels": labels});
        let mut spec = pod_spec();
        spec["schedulerName"] = "default-scheduler".into();
        match self.scenario {
            Scenario::Plain | Scenario::Churn => {}
            Scenario::Spread => {
                let over = |key, when| {
                    json!({
                        "topologyKey": key,
                        "whenUnsatisfiable": when,
                        "maxSkew": 1,
                        "labelSelector": selector,
                    })
                };
                spec["topologySpreadConstraints"] = json!([
                    over(ZONE, "DoNotSchedule"),
                    over(HOSTNAME, "ScheduleAnyway")
                ]);
            }
            Scenario::Affinity => {
                let term = |key| json!({"topologyKey": key, "labelSelector": selector});
                let near = json!([{"weight": 10, "podAffinityTerm": term(ZONE)}]);
                spec["affinity"] = json!({
                    "podAntiAffinity": {
                        "requiredDuringSchedulingIgnoredDuringExecution": [term(HOSTNAME)],
                    },
                    "podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": near},
                });
            }
            Scenario::Preemption => {
                let millis = NODE_CPU_MILLIS
                    / if number < pods {
                        pods.div_ceil(nodes)
                    } else {
                        4
                    };
                spec["containers"][0]["resources"]["requests"]["cpu"] = format!("{millis}m").into();
                if number < pods {
                    spec["nodeName"] = node_name(number % nodes).into();
                } else {
                    (spec["priorityClassName"], spec["priority"]) =
                        (PRIORITY.0.into(), PRIORITY.1.into());
                }
            }
        }
        json!({
            "metadata": {"namespace": "default", "name": pod_name(number), "labels": labels},
            "spec": spec,
        })
    }
}
