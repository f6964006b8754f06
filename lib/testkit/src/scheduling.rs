//! Random nodes and pods for scheduler tests. They draw from few values, so that pods often
//! conflict. An API server accepts all of them.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

/// The namespaces of the pods, each with the value of its label `team`.
pub const NAMESPACES: [(&str, &str); 2] = [("one", "red"), ("two", "blue")];
/// The priorities of the pods. Their classes are named `p0`, `p10` and so on.
pub const PRIORITIES: [i64; 3] = [0, 10, 20];
/// The label whose value is the name of the node.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The label of zones.
pub const ZONE: &str = "topology.kubernetes.io/zone";

const APPS: [&str; 3] = ["a", "b", "c"];
const ZONES: [&str; 3] = ["east", "west", "north"];
const IMAGES: [&str; 2] = ["small:1", "large:1"];

/// Generates the same objects for the same seed.
pub struct RandomObjects(StdRng);

impl RandomObjects {
    /// Begins with a seed.
    pub fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    /// A number from 0 to one less than `count`.
    pub fn below(&mut self, count: usize) -> usize {
        self.0.random_range(0..count)
    }

    /// A node. `cpu` is in thousandths and `memory` in MiB, also in pods.
    pub fn node(&mut self, name: &str) -> Value {
        let mut labels = json!({HOSTNAME: name});
        if !self.one_in(6) {
            labels[ZONE] = self.one_of(&ZONES).into();
        }
        if self.one_in(2) {
            labels["disk"] = "ssd".into();
        }
        let taint =
            json!({"key": "special", "effect": self.one_of(&["NoSchedule", "PreferNoSchedule"])});
        let spec = json!({
            "taints": Vec::from_iter(self.one_in(4).then_some(taint)),
            "unschedulable": self.one_in(15),
        });
        let resources = json!({
            "cpu": format!("{}m", self.one_of(&[1000, 2000, 4000])),
            "memory": format!("{}Mi", self.one_of(&[1024, 2048, 8192])),
            "pods": self.one_of(&["3", "6", "20"]),
        });
        let images = Vec::from_iter(
            self.one_in(3)
                .then(|| json!({"names": [IMAGES[1]], "sizeBytes": 900 << 20})),
        );
        let status = json!({"allocatable": resources, "capacity": resources, "images": images});
        json!({"metadata": {"name": name, "labels": labels}, "spec": spec, "status": status})
    }

    /// A pod without a node.
    pub fn pod(&mut self, name: &str) -> Value {
        let mut container = json!({"name": "c", "image": self.one_of(&IMAGES)});
        if !self.one_in(6) {
            let cpu = self.one_of(&[100, 300, 700, 1500]);
            let memory = self.one_of(&[64, 256, 900]);
            container["resources"] =
                json!({"requests": {"cpu": format!("{cpu}m"), "memory": format!("{memory}Mi")}});
        }
        if self.one_in(8) {
            container["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        }
        let priority = self.one_of(&PRIORITIES);
        let mut spec = json!({
            "containers": [container],
            "priority": priority,
            "priorityClassName": format!("p{priority}"),
        });
        if self.one_in(3) {
            spec["tolerations"] = json!([{"key": "special", "operator": "Exists"}]);
        }
        if self.one_in(6) {
            spec["nodeSelector"] = json!({"disk": "ssd"});
        }
        if self.one_in(5) {
            let preference = json!({
                "matchExpressions": [{
                    "key": ZONE,
                    "operator": "In",
                    "values": [self.one_of(&ZONES)],
                }],
            });
            let terms = json!([{"weight": 10, "preference": preference}]);
            spec["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
                terms;
        }
        for kind in ["podAffinity", "podAntiAffinity"] {
            if self.one_in(6) {
                let terms: Vec<_> = (0..=self.below(5) / 4).map(|_| self.term()).collect();
                spec["affinity"][kind]["requiredDuringSchedulingIgnoredDuringExecution"] =
                    terms.into();
            }
            if self.one_in(5) {
                let terms =
                    json!([{"weight": self.one_of(&[1, 30, 100]), "podAffinityTerm": self.term()}]);
                spec["affinity"][kind]["preferredDuringSchedulingIgnoredDuringExecution"] = terms;
            }
        }
        let constraints = [ZONE, HOSTNAME].map(|key| self.one_in(4).then(|| self.constraint(key)));
        spec["topologySpreadConstraints"] = constraints.into_iter().flatten().collect();
        let namespace = NAMESPACES[self.below(4) / 3].0;
        json!({
            "metadata": {
                "name": name,
                "namespace": namespace,
                "labels": {"app": self.one_of(&APPS)},
            },
            "spec": spec,
        })
    }

    fn term(&mut self) -> Value {
        let mut term = json!({
            "topologyKey": self.one_of(&[ZONE, HOSTNAME]),
            "labelSelector": self.selector(),
        });
        match self.below(6) {
            0 => term["namespaces"] = json!([self.one_of(&NAMESPACES).0]),
            1 => {
                term["namespaceSelector"] =
                    json!({"matchLabels": {"team": self.one_of(&NAMESPACES).1}});
            }
            2 => term["namespaceSelector"] = json!({}),
            _ => {}
        }
        term
    }

    fn constraint(&mut self, key: &str) -> Value {
        let mut constraint = json!({
            "topologyKey": key,
            "labelSelector": self.selector(),
            "maxSkew": self.one_of(&[1, 1, 2]),
            "whenUnsatisfiable": self.one_of(&["DoNotSchedule", "ScheduleAnyway"]),
            "nodeAffinityPolicy": self.one_of(&["Honor", "Ignore"]),
            "nodeTaintsPolicy": self.one_of(&["Honor", "Ignore"]),
        });
        if constraint["whenUnsatisfiable"] == "DoNotSchedule" && self.one_in(4) {
            constraint["minDomains"] = self.one_of(&[2, 4]).into();
        }
        constraint
    }

    fn selector(&mut self) -> Value {
        let app = self.one_of(&APPS);
        match self.one_in(3) {
            true => {
                json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": [app]}]})
            }
            false => json!({"matchLabels": {"app": app}}),
        }
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())]
    }
}
