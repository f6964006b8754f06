//! CSI volumes: attach limits per node, and storage capacity for new volumes (KEP-1472).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use skep_informer::{Index, Informer};
use skep_kubernetes::Quantity;
use skep_registry::{LabelSelector, claim_class, pod_claims, request, volume_name};

use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::pod_info::claim_key;

/// Informers for CSI drivers and their volumes.
#[derive(Clone)]
pub(crate) struct CsiDrivers {
    drivers: Informer<CSIDriver>,
    nodes: Informer<CSINode>,
    classes: Informer<StorageClass>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    /// By class and topology.
    capacities: Index<CSIStorageCapacity>,
}

impl fmt::Debug for CsiDrivers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CsiDrivers")
    }
}

/// A volume of a CSI driver.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CsiVolume {
    driver: String,
    handle: String,
}

impl CsiDrivers {
    pub(crate) fn new(handle: &Handle) -> Self {
        Self::of(
            handle.watch(),
            handle.watch(),
            handle.watch(),
            (handle.watch(), handle.watch()),
            &handle.watch(),
        )
    }

    fn of(
        drivers: Informer<CSIDriver>,
        nodes: Informer<CSINode>,
        classes: Informer<StorageClass>,
        (claims, volumes): (Informer<PersistentVolumeClaim>, Informer<PersistentVolume>),
        capacities: &Informer<CSIStorageCapacity>,
    ) -> Self {
        Self {
            drivers,
            nodes,
            classes,
            claims,
            volumes,
            capacities: capacities.index("topology", topology_keys),
        }
    }

    /// The volumes of CSI drivers that a pod uses.
    pub(crate) fn volumes_of(&self, pod: &Pod) -> BTreeSet<CsiVolume> {
        pod_claims(pod)
            .filter_map(|claim| self.volume(&claim_key(pod, &claim.name)))
            .collect()
    }

    /// The volume of a claim, or the one that its class will create.
    fn volume(&self, claim: &str) -> Option<CsiVolume> {
        let (namespace, name) = claim.split_once('/')?;
        let current = self.claims.get(namespace, name)?;
        if let Some(volume) = volume_name(&current).and_then(|volume| self.volumes.get("", volume))
        {
            let csi = volume.spec.as_ref()?.csi.as_ref()?;
            return Some(CsiVolume {
                driver: csi.driver.clone(),
                handle: csi.volume_handle.clone(),
            });
        }
        let class = self.classes.get("", claim_class(&current)?)?;
        Some(CsiVolume {
            driver: class.provisioner.clone(),
            handle: claim.to_owned(),
        })
    }

    /// A driver of these volumes that sets `preventPodSchedulingIfMissing` and is not installed on
    /// the node (KEP-5030).
    pub(crate) fn missing_on<'a>(
        &self,
        node: &str,
        wanted: &'a BTreeSet<CsiVolume>,
    ) -> Option<&'a str> {
        let is_required = |name: &str| {
            self.drivers
                .get("", name)
                .is_some_and(|driver| driver.spec.prevent_pod_scheduling_if_missing == Some(true))
        };
        let is_installed = |name: &str| {
            self.nodes
                .get("", node)
                .is_some_and(|node| node.spec.drivers.iter().any(|driver| driver.name == name))
        };
        wanted
            .iter()
            .map(|volume| volume.driver.as_str())
            .find(|driver| is_required(driver) && !is_installed(driver))
    }

    /// Whether these volumes would exceed a driver's attach limit on the node.
    pub(crate) fn is_full(&self, node: &NodeInfo, wanted: &BTreeSet<CsiVolume>) -> bool {
        if wanted.is_empty() {
            return false;
        }
        let Some(csi_node) = self.nodes.get("", node.name()) else {
            return false;
        };
        let mut limits: BTreeMap<&str, usize> = BTreeMap::new();
        for driver in csi_node
            .spec
            .drivers
            .iter()
            .filter(|driver| wanted.iter().any(|volume| volume.driver == driver.name))
        {
            let count = driver
                .allocatable
                .as_ref()
                .and_then(|allocatable| usize::try_from(allocatable.count?).ok());
            limits.extend(count.map(|count| (driver.name.as_str(), count)));
        }
        if limits.is_empty() {
            return false;
        }
        let mut volumes: BTreeSet<CsiVolume> = node
            .claims()
            .filter_map(|claim| self.volume(claim))
            .collect();
        volumes.extend(wanted.iter().cloned());
        let count = |driver: &str| {
            volumes
                .iter()
                .filter(|volume| volume.driver == driver)
                .count()
        };
        limits
            .into_iter()
            .any(|(driver, limit)| count(driver) > limit)
    }

    /// Whether the class's driver has capacity for the claim on the node. Most drivers report none.
    pub(crate) fn has_room(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        node: &Node,
    ) -> bool {
        let driver = self.drivers.get("", &class.provisioner);
        if driver.is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
            return true;
        }
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let csi_node = self.nodes.get("", name);
        let mut drivers = csi_node.iter().flat_map(|it| &it.spec.drivers);
        let driver = drivers.find(|driver| driver.name == class.provisioner);
        let none = BTreeMap::new();
        let labels = node.metadata.labels.as_ref().unwrap_or(&none);
        let topology = driver
            .into_iter()
            .flat_map(|driver| driver.topology_keys.iter().flatten());
        let own = topology
            .filter_map(|key| labels.get_key_value(key))
            .collect();
        let class = class.metadata.name.as_deref().unwrap_or_default();
        let size = request(claim);
        let everywhere = topology_key(class, &BTreeMap::new());
        [topology_key(class, &own), everywhere, other_key(class)]
            .iter()
            .flat_map(|key| self.capacities.get(key))
            .any(|capacity| {
                let selector = capacity.node_topology.as_ref().map(LabelSelector::from_api);
                let limit = capacity
                    .maximum_volume_size
                    .as_ref()
                    .or(capacity.capacity.as_ref());
                let limit = limit.and_then(|limit| Quantity::try_from(limit).ok());
                limit.is_some_and(|limit| limit >= size)
                    && selector.is_some_and(|selector| {
                        selector
                            .is_ok_and(|selector| selector.matches(node.metadata.labels.as_ref()))
                    })
            })
    }
}

/// Capacities are indexed by their node labels. Capacities with other requirements share one key
/// per class.
fn topology_keys(capacity: &CSIStorageCapacity) -> Vec<String> {
    let class = &capacity.storage_class_name;
    let Some(selector) = &capacity.node_topology else {
        return Vec::new();
    };
    if selector.match_expressions.iter().flatten().next().is_some() {
        return vec![other_key(class)];
    }
    vec![topology_key(
        class,
        &selector.match_labels.iter().flatten().collect(),
    )]
}

fn topology_key(class: &str, labels: &BTreeMap<&String, &String>) -> String {
    labels
        .iter()
        .fold(format!("{class}/"), |key, (name, value)| {
            format!("{key}{name}={value},")
        })
}

fn other_key(class: &str) -> String {
    format!("{class}/*")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;
    use crate::pod_info::PodInfo;

    const DRIVER: &str = "disks.example.com";

    fn add<K: skep_informer::Watchable>(to: &Informer<K>, mut object: Value) {
        // The cache ignores objects older than its list, which has version 0.
        object["metadata"]["resourceVersion"] = "1".into();
        to.record(from_value(object).unwrap());
    }

    #[derive(Default)]
    struct Cluster {
        drivers: Informer<CSIDriver>,
        nodes: Informer<CSINode>,
        classes: Informer<StorageClass>,
        claims: Informer<PersistentVolumeClaim>,
        volumes: Informer<PersistentVolume>,
        capacities: Informer<CSIStorageCapacity>,
    }

    impl Cluster {
        /// The class `disks` of a driver that can have two volumes on the node `a`.
        fn new() -> (Self, CsiDrivers) {
            let cluster = Self::default();
            let driver = json!({
                "name": DRIVER,
                "nodeID": "a",
                "topologyKeys": ["rack"],
                "allocatable": {"count": 2},
            });
            add(
                &cluster.nodes,
                json!({"metadata": {"name": "a"}, "spec": {"drivers": [driver]}}),
            );
            add(
                &cluster.classes,
                json!({"metadata": {"name": "disks"}, "provisioner": DRIVER}),
            );
            let csi = CsiDrivers::of(
                cluster.drivers.clone(),
                cluster.nodes.clone(),
                cluster.classes.clone(),
                (cluster.claims.clone(), cluster.volumes.clone()),
                &cluster.capacities,
            );
            (cluster, csi)
        }

        fn add_claim(&self, name: &str, volume: Option<&str>) -> PersistentVolumeClaim {
            let resources = json!({"requests": {"storage": "2Gi"}});
            let spec =
                json!({"storageClassName": "disks", "volumeName": volume, "resources": resources});
            let claim =
                json!({"metadata": {"namespace": "n", "name": name, "uid": name}, "spec": spec});
            add(&self.claims, claim.clone());
            from_value(claim).unwrap()
        }
    }

    fn pod(name: &str, claims: &[&str]) -> Pod {
        let volumes: Vec<_> = claims
            .iter()
            .map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}))
            .collect();
        let meta = json!({"namespace": "n", "name": name, "uid": name});
        from_value(json!({"metadata": meta, "spec": {"containers": [], "volumes": volumes}}))
            .unwrap()
    }

    fn node() -> Node {
        from_value(json!({"metadata": {"name": "a", "labels": {"rack": "1", "host": "a"}}}))
            .unwrap()
    }

    #[test]
    fn a_node_has_no_more_volumes_than_its_driver_can_attach() {
        let (cluster, csi) = Cluster::new();
        for (name, volume) in [
            ("one", Some("v1")),
            ("same", Some("v1")),
            ("two", None),
            ("three", None),
        ] {
            cluster.add_claim(name, volume);
        }
        let source = json!({"driver": DRIVER, "volumeHandle": "1"});
        add(
            &cluster.volumes,
            json!({"metadata": {"name": "v1"}, "spec": {"csi": source}}),
        );
        let mut info = NodeInfo::new(0, "a".into());
        info.set_node(Some(Arc::new(node())));
        let running = PodInfo::new(Arc::new(pod("running", &["one"])));
        info.add_pod(Arc::clone(&running.resources));
        let is_full = |claims: &[&str]| csi.is_full(&info, &csi.volumes_of(&pod("new", claims)));
        assert!(!is_full(&["two"]));
        assert!(!is_full(&["same", "two"]), "a volume counts once");
        assert!(is_full(&["two", "three"]));
        assert!(!is_full(&[]));
    }

    #[test]
    fn a_new_volume_goes_where_its_driver_has_room() {
        let (cluster, csi) = Cluster::new();
        let claim = cluster.add_claim("new", None);
        let class = cluster.classes.get("", "disks").unwrap();
        let has_room = || csi.has_room(&claim, &class, &node());
        assert!(has_room(), "the driver does not tell");
        add(
            &cluster.drivers,
            json!({"metadata": {"name": DRIVER}, "spec": {"storageCapacity": true}}),
        );
        assert!(!has_room());
        let capacity = |name: &str, topology: Value, sizes: Value| {
            let mut capacity = json!({
                "metadata": {"namespace": "n", "name": name, "uid": name},
                "storageClassName": "disks",
            });
            capacity["nodeTopology"] = topology;
            sizes
                .as_object()
                .unwrap()
                .iter()
                .for_each(|(key, size)| capacity[key] = size.clone());
            add(&cluster.capacities, capacity);
        };
        capacity(
            "other",
            json!({"matchLabels": {"rack": "2"}}),
            json!({"capacity": "9Gi"}),
        );
        capacity(
            "small",
            json!({"matchLabels": {"rack": "1"}}),
            json!({"capacity": "1Gi"}),
        );
        capacity(
            "pieces",
            json!({"matchLabels": {"rack": "1"}}),
            json!({"capacity": "9Gi", "maximumVolumeSize": "1Gi"}),
        );
        capacity("nowhere", Value::Null, json!({"capacity": "9Gi"}));
        assert!(!has_room());
        let expression = json!({"key": "host", "operator": "In", "values": ["a"]});
        capacity(
            "expression",
            json!({"matchExpressions": [expression]}),
            json!({"capacity": "2Gi"}),
        );
        assert!(has_room());
    }

    #[test]
    fn a_driver_can_keep_pods_from_nodes_that_lack_it() {
        let (cluster, csi) = Cluster::new();
        cluster.add_claim("one", None);
        let wanted = csi.volumes_of(&pod("new", &["one"]));
        assert_eq!(csi.missing_on("b", &wanted), None);
        add(
            &cluster.drivers,
            json!({"metadata": {"name": DRIVER}, "spec": {"preventPodSchedulingIfMissing": true}}),
        );
        assert_eq!(
            ["a", "b"].map(|node| csi.missing_on(node, &wanted)),
            [None, Some(DRIVER)]
        );
    }
}
