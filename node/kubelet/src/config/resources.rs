//! Requests and limits as cgroup settings.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skep_cri::v1;
use skep_kubernetes::aggregate_containers;

use super::MemoryPolicy;
use crate::quantity;

const CPU_PERIOD_US: i64 = 100_000;
/// The kernel refuses a shorter quota.
const CPU_QUOTA_MIN_US: i64 = 1000;
/// The lowest priority of the system-critical classes.
const CRITICAL: i32 = 2_000_000_000;
const CPU_SHARES_MIN: i64 = 2;
const CPU_SHARES_MAX: i64 = 262_144;

/// The properties of the machine that resource settings depend on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Host {
    pub(crate) memory_bytes: i64,
    /// The lowest `oom_score_adj` that this process may set.
    pub(crate) oom_score_adj_min: i64,
    /// The sum of the huge page sizes in bytes. Each is a distinct power of two.
    pub(crate) huge_page_sizes: u64,
    pub(crate) memory: MemoryPolicy,
}

impl Host {
    fn page_sizes(self) -> impl Iterator<Item = u64> {
        (0..u64::BITS)
            .map(|bit| 1 << bit)
            .filter(move |size| self.huge_page_sizes & size != 0)
    }
}

/// The resources that a resize can change.
pub(crate) const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// The key of the pod's own requests and limits (KEP-2837). No container can have this name.
pub(crate) const POD_LEVEL: &str = "/pod";
/// The prefix of huge page resource names.
pub(crate) const HUGE_PAGES: &str = "hugepages-";

/// The containers' requests and limits by name, and the pod's under [`POD_LEVEL`].
pub(crate) type ContainerResources = BTreeMap<String, ResourceRequirements>;

/// The requests and limits of all containers except the ephemeral ones, which have none.
pub(crate) fn resources_of(spec: &PodSpec) -> ContainerResources {
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let own = spec
        .resources
        .clone()
        .map(|own| (POD_LEVEL.to_owned(), own));
    containers
        .map(|container| {
            (
                container.name.clone(),
                container.resources.clone().unwrap_or_default(),
            )
        })
        .chain(own)
        .collect()
}

/// A container's effective resources: a missing limit is inherited from the pod.
pub(crate) fn inherit(
    pod: Option<&ResourceRequirements>,
    own: Option<&ResourceRequirements>,
) -> ResourceRequirements {
    let mut own = own.cloned().unwrap_or_default();
    for (name, limit) in pod.iter().flat_map(|pod| pod.limits.iter().flatten()) {
        if amount(&own.limits, name).unwrap_or(0) == 0 {
            own.limits
                .get_or_insert_default()
                .insert(name.clone(), limit.clone());
        }
    }
    own
}

/// [`inherit`] for a container of a pod.
pub(crate) fn effective(spec: &PodSpec, container: &Container) -> ResourceRequirements {
    inherit(spec.resources.as_ref(), container.resources.as_ref())
}

/// Replaces the requests and limits of the containers that `resources` names.
pub(crate) fn set_resources(spec: &mut PodSpec, resources: &ContainerResources) {
    if !resources.is_empty() {
        spec.resources = resources.get(POD_LEVEL).cloned();
    }
    for container in spec
        .init_containers
        .iter_mut()
        .flatten()
        .chain(&mut spec.containers)
    {
        if let Some(own) = resources.get(&container.name) {
            container.resources = Some(own.clone());
        }
    }
}

/// Whether the amounts of a resource differ, however they are written.
pub(crate) fn differs(a: &ResourceRequirements, b: &ResourceRequirements, name: &str) -> bool {
    let amounts = |resources: &ResourceRequirements| {
        [&resources.requests, &resources.limits].map(|list| amount(list, name).unwrap_or(0))
    };
    amounts(a) != amounts(b)
}

type List = Option<BTreeMap<String, Quantity>>;

fn amount(list: &List, name: &str) -> Option<i64> {
    let quantity = list.as_ref()?.get(name)?;
    if name == "cpu" {
        quantity::milli(quantity)
    } else {
        quantity::whole(quantity)
    }
}

fn limit(resources: &ResourceRequirements, name: &str) -> Option<i64> {
    amount(&resources.limits, name).filter(|value| *value > 0)
}

/// The memory limit in bytes; 0 if there is none.
pub(crate) fn memory_limit(spec: &PodSpec, container: &Container) -> i64 {
    limit(&effective(spec, container), "memory").unwrap_or(0)
}

/// The request, which defaults to the limit.
fn request(resources: &ResourceRequirements, name: &str) -> Option<i64> {
    amount(&resources.requests, name).or_else(|| limit(resources, name))
}

/// The pod's own requests and limits, if it has any.
fn pod_level(spec: &PodSpec) -> Option<&ResourceRequirements> {
    spec.resources
        .as_ref()
        .filter(|own| RESIZABLE.iter().any(|name| request(own, name).is_some()))
}

/// The pod's quality of service class.
pub(crate) fn qos_class(spec: &PodSpec) -> &'static str {
    let all = pod_level(spec).map_or_else(
        || resources_of(spec).into_values().collect(),
        |own| vec![own.clone()],
    );
    let asks = |resources: &ResourceRequirements| {
        RESIZABLE
            .iter()
            .any(|name| request(resources, name) > Some(0))
    };
    let exact = |resources: &ResourceRequirements| {
        RESIZABLE.iter().all(|name| {
            limit(resources, name).is_some_and(|limit| Some(limit) == request(resources, name))
        })
    };
    if !all.iter().any(asks) {
        "BestEffort"
    } else if all.iter().all(exact) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// The containers and sidecars that qualify for exclusive CPUs, and how many.
pub(crate) fn exclusive_cpus(spec: &PodSpec) -> Vec<(&str, usize)> {
    if pod_level(spec).is_some() || qos_class(spec) != "Guaranteed" {
        return Vec::new();
    }
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let whole = sidecars.chain(&spec.containers).filter_map(|container| {
        let milli =
            limit(container.resources.as_ref()?, "cpu").filter(|milli| milli % 1000 == 0)?;
        Some((container.name.as_str(), usize::try_from(milli / 1000).ok()?))
    });
    whole.collect()
}

fn shares(milli: i64) -> i64 {
    (milli.saturating_mul(1024) / 1000).clamp(CPU_SHARES_MIN, CPU_SHARES_MAX)
}

fn quota(milli: i64) -> i64 {
    (milli.saturating_mul(CPU_PERIOD_US) / 1000).max(CPU_QUOTA_MIN_US)
}

/// The resource settings of one container.
pub(crate) fn container_resources(
    spec: &PodSpec,
    container: &Container,
    host: Host,
) -> v1::LinuxContainerResources {
    let own = effective(spec, container);
    let memory_limit = limit(&own, "memory").unwrap_or(0);
    let memory_request = container
        .resources
        .as_ref()
        .and_then(|own| request(own, "memory"))
        .unwrap_or(0);
    let may_swap = spec.priority.unwrap_or(0) < CRITICAL && qos_class(spec) == "Burstable";
    v1::LinuxContainerResources {
        cpu_period: CPU_PERIOD_US,
        cpu_quota: limit(&own, "cpu").map_or(0, quota),
        cpu_shares: shares(request(&own, "cpu").unwrap_or(0)),
        memory_limit_in_bytes: memory_limit,
        unified: host
            .memory
            .files(host.memory_bytes, memory_request, memory_limit, may_swap),
        oom_score_adj: oom_score_adj(spec, container, host),
        hugepage_limits: host
            .page_sizes()
            .map(|size| huge_page_limit(&own, size))
            .collect(),
        ..v1::LinuxContainerResources::default()
    }
}

/// The limit for huge pages of a size in bytes. Zero unless requested.
fn huge_page_limit(own: &ResourceRequirements, size: u64) -> v1::HugepageLimit {
    let name = quantity::binary(size);
    let limit = limit(own, &format!("{HUGE_PAGES}{name}"))
        .unwrap_or(0)
        .unsigned_abs();
    // The kernel's files have `2MB` for `2Mi`.
    v1::HugepageLimit {
        page_size: name.replace('i', "B"),
        limit,
    }
}

/// The container's `oom_score_adj`. When memory runs out, the kernel kills the highest first.
fn oom_score_adj(spec: &PodSpec, container: &Container, host: Host) -> i64 {
    let wanted = match qos_class(spec) {
        _ if spec.priority_class_name.as_deref() == Some("system-node-critical") => -997,
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        _ => {
            // Pod-level requests beyond those of the containers are shared equally.
            let shared =
                total_request(spec, "memory").saturating_sub(containers_request(spec, "memory"));
            let inits = spec.init_containers.as_deref().unwrap_or_default();
            let of = |one: &Container| {
                one.resources
                    .as_ref()
                    .and_then(|own| request(own, "memory"))
                    .unwrap_or(0)
            };
            // A sidecar is not killed before the containers that it serves.
            let is_sidecar = container.restart_policy.as_deref() == Some("Always")
                && inits.iter().any(|init| init.name == container.name);
            let least = spec
                .containers
                .iter()
                .map(of)
                .min()
                .filter(|_| is_sidecar)
                .unwrap_or(0);
            let count = i64::try_from((spec.containers.len() + inits.len()).max(1)).unwrap_or(1);
            let asked = of(container).max(least).saturating_add(shared / count);
            let share = asked
                .saturating_mul(1000)
                .checked_div(host.memory_bytes)
                .unwrap_or(0);
            (1000 - share).clamp(3, 999)
        }
    };
    wanted.max(host.oom_score_adj_min)
}

/// The resource settings of the pod's cgroup, with its overhead. It has a limit if the pod has one,
/// or if every container has one.
pub(crate) fn pod_resources(spec: &PodSpec) -> v1::LinuxContainerResources {
    let most = |name: &str| {
        let own = spec.resources.as_ref().and_then(|own| limit(own, name));
        Some(
            own.or_else(|| containers_limit(spec, name))?
                .saturating_add(amount(&spec.overhead, name).unwrap_or(0)),
        )
    };
    v1::LinuxContainerResources {
        cpu_period: CPU_PERIOD_US,
        cpu_quota: most("cpu").map_or(-1, quota),
        cpu_shares: shares(pod_requests(spec).cpu),
        memory_limit_in_bytes: most("memory").unwrap_or(-1),
        ..v1::LinuxContainerResources::default()
    }
}

/// The pod's requests and limits, by which a runtime sizes a virtual machine. Unlike in
/// [`pod_resources`], containers without a limit count as zero, and the overhead is separate.
pub(super) fn sandbox_resources(spec: &PodSpec) -> v1::LinuxContainerResources {
    let most = |name: &str| {
        let of = |container: &Container| {
            container
                .resources
                .as_ref()
                .and_then(|own| limit(own, name))
                .unwrap_or(0)
        };
        spec.resources
            .as_ref()
            .and_then(|own| limit(own, name))
            .unwrap_or_else(|| aggregate_containers(spec, of))
    };
    sandbox_settings(
        total_request(spec, "cpu"),
        Requests {
            cpu: most("cpu"),
            memory: most("memory"),
        },
    )
}

/// The overhead of the pod's RuntimeClass, as both request and limit.
pub(super) fn sandbox_overhead(spec: &PodSpec) -> v1::LinuxContainerResources {
    spec.overhead
        .as_ref()
        .map(Requests::of)
        .map(|overhead| sandbox_settings(overhead.cpu, overhead))
        .unwrap_or_default()
}

fn sandbox_settings(cpu_request: i64, most: Requests) -> v1::LinuxContainerResources {
    v1::LinuxContainerResources {
        cpu_period: CPU_PERIOD_US,
        cpu_quota: if most.cpu > 0 { quota(most.cpu) } else { 0 },
        cpu_shares: shares(cpu_request),
        memory_limit_in_bytes: most.memory,
        ..v1::LinuxContainerResources::default()
    }
}

/// The settings of the parent cgroup of all pods, for the given limits.
pub(crate) fn all_pods_resources(most: Requests) -> v1::LinuxContainerResources {
    v1::LinuxContainerResources {
        cpu_period: CPU_PERIOD_US,
        cpu_quota: -1,
        cpu_shares: shares(most.cpu),
        memory_limit_in_bytes: most.memory,
        ..v1::LinuxContainerResources::default()
    }
}

/// CPU in millicores, and memory in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Requests {
    pub(crate) cpu: i64,
    pub(crate) memory: i64,
}

impl Requests {
    /// The amounts in a list of resources.
    pub(crate) fn of(list: &BTreeMap<String, Quantity>) -> Self {
        let get = |name: &str, read: fn(&Quantity) -> Option<i64>| {
            list.get(name).and_then(read).unwrap_or(0)
        };
        Self {
            cpu: get("cpu", quantity::milli),
            memory: get("memory", quantity::whole),
        }
    }
}

/// The pod's effective requests.
pub(crate) fn pod_requests(spec: &PodSpec) -> Requests {
    let overhead = spec.overhead.as_ref().map(Requests::of).unwrap_or_default();
    Requests {
        cpu: total_request(spec, "cpu").saturating_add(overhead.cpu),
        memory: total_request(spec, "memory").saturating_add(overhead.memory),
    }
}

fn total_request(spec: &PodSpec, name: &str) -> i64 {
    spec.resources
        .as_ref()
        .and_then(|own| request(own, name))
        .unwrap_or_else(|| containers_request(spec, name))
}

fn containers_request(spec: &PodSpec, name: &str) -> i64 {
    aggregate_containers(spec, |container| {
        container
            .resources
            .as_ref()
            .and_then(|own| request(own, name))
            .unwrap_or(0)
    })
}

/// `None` if a container has no limit.
fn containers_limit(spec: &PodSpec, name: &str) -> Option<i64> {
    let of = |container: &Container| limit(container.resources.as_ref()?, name);
    let all_limited = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
        .all(|one| of(one).is_some());
    all_limited.then(|| aggregate_containers(spec, |container| of(container).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HOST: Host = Host {
        memory_bytes: 1000,
        oom_score_adj_min: -1000,
        huge_page_sizes: 2 << 20 | 1 << 30,
        memory: MemoryPolicy {
            swap_bytes: None,
            throttled_below: None,
            has_oom_group: false,
            page_bytes: 4096,
        },
    };

    fn spec(resources: &[serde_json::Value]) -> PodSpec {
        let containers: Vec<_> = resources
            .iter()
            .enumerate()
            .map(|(n, own)| json!({"name": format!("c{n}"), "resources": own}))
            .collect();
        skep_codec::from_value(json!({"containers": containers})).unwrap()
    }

    #[test]
    fn a_sandbox_gets_the_limits_that_there_are_and_the_overhead_apart() {
        let mut spec = spec(&[json!({"limits": {"memory": "1Ki"}}), json!({})]);
        spec.overhead = skep_codec::from_value(json!({"cpu": "250m", "memory": "100"})).unwrap();
        let limits = |it: v1::LinuxContainerResources| (it.cpu_quota, it.memory_limit_in_bytes);
        assert_eq!(
            [sandbox_resources(&spec), sandbox_overhead(&spec)].map(limits),
            [(0, 1024), (25_000, 100)]
        );
    }

    #[test]
    fn class_follows_requests_and_limits() {
        let both = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        for (resources, class) in [
            (vec![json!({})], "BestEffort"),
            (vec![both.clone()], "Guaranteed"),
            (vec![both, json!({})], "Burstable"),
            (vec![json!({"requests": {"cpu": "1m"}})], "Burstable"),
        ] {
            assert_eq!(qos_class(&spec(&resources)), class, "{resources:?}");
        }
    }

    #[test]
    fn translates_cpu_and_memory() {
        let spec = spec(&[
            json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "500m", "memory": "64Mi"}}),
        ]);
        let made = container_resources(&spec, &spec.containers[0], HOST);
        assert_eq!(
            (made.cpu_shares, made.cpu_quota, made.memory_limit_in_bytes),
            (256, 50_000, 64 << 20)
        );
        let pod = pod_resources(&spec);
        assert_eq!(
            (pod.cpu_shares, pod.cpu_quota, pod.memory_limit_in_bytes),
            (256, 50_000, 64 << 20)
        );
    }

    #[test]
    fn containers_share_the_limits_of_their_pod() {
        let mut spec = spec(&[
            json!({"limits": {"cpu": "100m", "hugepages-2Mi": "4Mi"}}),
            json!({}),
        ]);
        spec.resources =
            skep_codec::from_value(json!({"limits": {"cpu": "1", "memory": "500"}})).unwrap();
        spec.overhead = skep_codec::from_value(json!({"memory": "10"})).unwrap();
        assert_eq!(
            (qos_class(&spec), pod_requests(&spec)),
            (
                "Guaranteed",
                Requests {
                    cpu: 1000,
                    memory: 510
                }
            )
        );
        let [first, second] =
            [0, 1].map(|index| container_resources(&spec, &spec.containers[index], HOST));
        let limits = [&first, &second, &pod_resources(&spec)]
            .map(|made| (made.cpu_quota, made.memory_limit_in_bytes));
        assert_eq!(limits, [(10_000, 500), (100_000, 500), (100_000, 510)]);
        let pages: Vec<_> = first
            .hugepage_limits
            .iter()
            .map(|limit| (limit.page_size.as_str(), limit.limit))
            .collect();
        assert_eq!(pages, [("2MB", 4 << 20), ("1GB", 0)]);
    }

    #[test]
    fn pod_requests_sum_concurrent_containers() {
        let of = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let spec: PodSpec = skep_codec::from_value(json!({
            "overhead": {"cpu": "1m", "memory": "1Ki"},
            "initContainers": [
                {"name": "s", "restartPolicy": "Always", "resources": of("20m")},
                {"name": "i", "resources": of("50m")},
            ],
            "containers": [{"name": "c", "resources": of("30m")}],
        }))
        .unwrap();
        assert_eq!(
            pod_requests(&spec),
            Requests {
                cpu: 71,
                memory: 1024
            }
        );
    }

    #[test]
    fn resources_differ_by_their_amounts() {
        let of = |cpu: &str| -> ResourceRequirements {
            skep_codec::from_value(json!({"limits": {"cpu": cpu}})).unwrap()
        };
        assert!(!differs(&of("1"), &of("1000m"), "cpu"));
        assert!(differs(&of("1"), &of("999m"), "cpu"));
        assert!(!differs(&of("1"), &of("2"), "memory"));
    }

    #[test]
    fn oom_score_is_never_below_what_the_host_allows() {
        let spec = spec(&[json!({"limits": {"cpu": "1", "memory": "100"}})]);
        assert_eq!(
            container_resources(&spec, &spec.containers[0], HOST).oom_score_adj,
            -997
        );
        let host = Host {
            oom_score_adj_min: 0,
            ..HOST
        };
        assert_eq!(
            container_resources(&spec, &spec.containers[0], host).oom_score_adj,
            0
        );
    }

    #[test]
    fn sums_and_products_of_huge_amounts_saturate() {
        let amounts = serde_json::json!({"cpu": "9P", "memory": "7Ei"});
        let container = serde_json::json!({
            "name": "c",
            "restartPolicy": "Always",
            "resources": {"limits": amounts},
        });
        let spec = serde_json::json!({
            "initContainers": [container, container],
            "containers": [container],
        });
        let spec: PodSpec = skep_codec::from_value(spec).unwrap();
        assert_eq!(
            pod_requests(&spec),
            Requests {
                cpu: i64::MAX,
                memory: i64::MAX
            }
        );
        let settings = pod_resources(&spec);
        assert_eq!(
            (settings.cpu_shares, settings.cpu_quota),
            (CPU_SHARES_MAX, i64::MAX / 1000)
        );
    }

    #[test]
    fn sidecars_and_node_critical_pods_are_killed_late() {
        let mut spec = spec(&[
            json!({"requests": {"memory": "100"}}),
            json!({"requests": {"memory": "300"}}),
        ]);
        let inits = json!([{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}]);
        spec.init_containers = skep_codec::from_value(inits).unwrap();
        let scores = |spec: &PodSpec| -> Vec<i64> {
            spec.init_containers
                .iter()
                .flatten()
                .map(|init| oom_score_adj(spec, init, HOST))
                .collect()
        };
        assert_eq!(scores(&spec), [999, 900]);
        spec.priority_class_name = Some("system-node-critical".to_owned());
        assert_eq!(scores(&spec), [-997, -997]);
    }
}
