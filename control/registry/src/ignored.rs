//! The fields and well-known annotations that Skep stores but does not act on. A write that sets
//! one gets a warning. Remove a row when its feature is built.
//!
//! Rejecting the object would break published charts, which mostly work without such fields.
//! Dropping the field would be silent, and an Event would not reach the user who applies the
//! manifest.

mod keys;

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use skep_ingress_annotations::{Annotations, Finding, Verdict};

use self::keys::Keys;
use crate::field::Path;
use crate::volume_binding::LOCAL_VOLUME_DRIVER;
use crate::warning::WARNINGS_MAX;

/// `spec.controller` of the IngressClasses and GatewayClasses that Skep serves.
pub const GATEWAY_CONTROLLER: &str = "skep.io/gateway-controller";

const ANNOTATIONS: &str = "metadata.annotations";
const CONTAINERS: &str = "spec.containers|initContainers";
const UNSUPPORTED: &str = "ignored: Skep does not have this feature";
const NO_PLUGIN: &str = "Skep cannot mount this kind of volume; use its CSI driver";
const NO_WINDOWS: &str = "ignored: Skep has no Windows nodes";
const IN_TREE: &str = "awsElasticBlockStore|azureDisk|azureFile|cinder|fc|flexVolume|gcePersistentDisk|iscsi|\
                       portworxVolume|vsphereVolume";

/// A resource, a path in parts, the ignored keys at that path, and the warning.
///
/// `|` separates alternatives, and a key that ends in `*` is a prefix. Paths lead through lists.
/// The rows of `pods` also apply to pod templates.
type Row = (
    &'static str,
    &'static [&'static str],
    &'static str,
    &'static str,
);

#[rustfmt::skip]
const IGNORED: &[Row] = &[
    ("pods", &[ANNOTATIONS], "kubernetes.io/ingress-bandwidth|kubernetes.io/egress-bandwidth",
        "ignored unless the pod's node chains the CNI plugin \"bandwidth\""),
    ("pods", &[ANNOTATIONS], "k8s.v1.cni.cncf.io/networks", "ignored unless the pod's node chains Multus"),
    ("pods", &[ANNOTATIONS], "cni.projectcalico.org/ip*|ipam.cilium.io/*",
        "ignored by Skep's network: pods get their addresses from their node's pod CIDR"),
    ("pods", &["spec"], "evictionResponders|schedulingGroup", UNSUPPORTED),
    ("pods", &["spec.securityContext"], "seLinuxChangePolicy", "ignored: volumes are relabeled recursively"),
    ("pods", &["spec.securityContext"], "windowsOptions", NO_WINDOWS),
    ("pods", &[CONTAINERS, "securityContext"], "windowsOptions", NO_WINDOWS),
    ("pods", &[CONTAINERS, "lifecycle"], "stopSignal", "ignored: the container gets its image's stop signal"),
    ("pods", &[CONTAINERS, "lifecycle.postStart|preStop.httpGet"], "protocol", UNSUPPORTED),
    ("pods", &[CONTAINERS, "livenessProbe|readinessProbe|startupProbe.httpGet"], "protocol", UNSUPPORTED),
    ("pods", &[CONTAINERS, "livenessProbe|readinessProbe|startupProbe.grpc"], "mode", UNSUPPORTED),
    ("pods", &[CONTAINERS, "volumeMounts"], "bindMountOptions", UNSUPPORTED),
    ("pods", &["spec.volumes"], IN_TREE, NO_PLUGIN),
    ("pods", &["spec.volumes.emptyDir"], "mode", UNSUPPORTED),
    ("pods", &["spec.volumes.configMap|secret|downwardAPI|projected"], "defaultUser", UNSUPPORTED),
    ("pods", &["spec.volumes.configMap|secret|downwardAPI.items"], "user", UNSUPPORTED),
    ("pods", &["spec.volumes.projected.sources.configMap|secret|downwardAPI.items"], "user", UNSUPPORTED),
    ("pods", &["spec.volumes.projected.sources.serviceAccountToken|clusterTrustBundle|podCertificate"], "user",
        UNSUPPORTED),
    ("jobs.batch", &["spec"], "scheduling", UNSUPPORTED),
    ("cronjobs.batch", &["spec.jobTemplate.spec"], "scheduling", UNSUPPORTED),
    ("resourceclaims.resource.k8s.io", &["spec.devices.requests.exactly|firstAvailable"], "derivedAttributes",
        UNSUPPORTED),
    ("resourceclaimtemplates.resource.k8s.io", &["spec.spec.devices.requests.exactly|firstAvailable"],
        "derivedAttributes", UNSUPPORTED),

    ("services", &[ANNOTATIONS], "service.kubernetes.io/topology-mode|service.kubernetes.io/topology-aware-hints",
        "ignored; use spec.trafficDistribution"),
    ("services", &[ANNOTATIONS], "service.alpha.kubernetes.io/tolerate-unready-endpoints",
        "ignored; use spec.publishNotReadyAddresses"),
    ("services", &[ANNOTATIONS], "service.beta.kubernetes.io/load-balancer-source-ranges",
        "nodes do not restrict clients by it; use spec.loadBalancerSourceRanges"),
    ("services", &[ANNOTATIONS],
        "metallb.io/loadBalancerIPs|metallb.io/address-pool|metallb.io/allow-shared-ip|\
         metallb.universe.tf/loadBalancerIPs|metallb.universe.tf/address-pool|metallb.universe.tf/allow-shared-ip|\
         kube-vip.io/loadbalancerIPs|lbipam.cilium.io/*|io.cilium/lb-ipam-*",
        "ignored by Skep's address pools, which read service.skep.io/load-balancer-ips and \
         service.skep.io/load-balancer-sharing-key"),
    ("services", &[ANNOTATIONS], "service.cilium.io/*",
        "ignored by Skep's network, which reads service.skep.io/forwarding-mode and service.skep.io/lb-algorithm"),
    ("ingressclasses.networking.k8s.io", &["spec"], "parameters", "ignored by Skep's ingress proxy"),

    ("persistentvolumes", &["spec"], IN_TREE, NO_PLUGIN),
    ("persistentvolumes", &["spec"], "flocker|quobyte", NO_PLUGIN),
    ("persistentvolumes", &[ANNOTATIONS], "volume.beta.kubernetes.io/mount-options", "ignored; use spec.mountOptions"),
    ("persistentvolumes", &[ANNOTATIONS], "pv.beta.kubernetes.io/gid",
        "ignored; use the pod's securityContext.supplementalGroups"),
    ("storageclasses.storage.k8s.io", &[], "parameters|mountOptions", "ignored by the driver of local volumes"),
    ("volumeattributesclasses.storage.k8s.io", &[], "driverName", "local volumes have no attributes to change"),
    ("volumesnapshotclasses.snapshot.storage.k8s.io", &[], "driver",
        "local volumes have no snapshots; a VolumeSnapshot of this class never becomes ready"),
    ("csidrivers.storage.k8s.io", &["spec"],
        "nodeAllocatableUpdatePeriodSeconds|preventPodSchedulingIfMissing|seLinuxMount", UNSUPPORTED),

    ("namespaces", &[ANNOTATIONS],
        "scheduler.alpha.kubernetes.io/node-selector|scheduler.alpha.kubernetes.io/defaultTolerations|\
         scheduler.alpha.kubernetes.io/tolerationsWhitelist",
        "ignored: Skep lacks the admission plugin; use an admission policy"),
    ("serviceaccounts", &[ANNOTATIONS], "kubernetes.io/enforce-mountable-secrets",
        "ignored: pods can mount all Secrets of their namespace"),
    ("nodes", &[ANNOTATIONS], "scheduler.alpha.kubernetes.io/preferAvoidPods", "ignored; use a taint"),
    ("nodes", &["spec"], "podPreemptionPolicy", UNSUPPORTED),
    ("leases.coordination.k8s.io", &["spec"], "strategy|preferredHolder", UNSUPPORTED),
];

/// The rows of these resources apply only to objects that have this value at this JSON pointer.
const ONLY_IF: [(&str, &str, &str); 4] = [
    (
        "ingressclasses.networking.k8s.io",
        "/spec/controller",
        GATEWAY_CONTROLLER,
    ),
    (
        "storageclasses.storage.k8s.io",
        "/provisioner",
        LOCAL_VOLUME_DRIVER,
    ),
    (
        "volumeattributesclasses.storage.k8s.io",
        "/driverName",
        LOCAL_VOLUME_DRIVER,
    ),
    (
        "volumesnapshotclasses.snapshot.storage.k8s.io",
        "/driver",
        LOCAL_VOLUME_DRIVER,
    ),
];

/// Values that ask for what Skep does anyway.
const DEFAULTS: [&str; 6] = [
    "",
    "Disabled",
    "disabled",
    "HTTP1",
    "Plaintext",
    "Recursive",
];

/// Warnings for the ignored fields that a write sets or changes. `new` and `old` are the object's
/// JSON. They are parsed only if `new` has the keys of a row.
#[must_use]
pub fn ignored_fields(group: &str, plural: &str, new: &[u8], old: Option<&[u8]>) -> Vec<String> {
    let resource = if group.is_empty() {
        plural.to_owned()
    } else {
        format!("{plural}.{group}")
    };
    if resource == "ingresses.networking.k8s.io" {
        return unserved_annotations(new, old);
    }
    let template = template_path(&resource);
    let mut rows: Vec<(&str, &Row)> = IGNORED
        .iter()
        .filter_map(|row| {
            Some((
                if row.0 == resource {
                    ""
                } else {
                    template.filter(|_| row.0 == "pods")?
                },
                row,
            ))
        })
        .collect();
    if !rows.is_empty() {
        let keys = Keys::of(new);
        rows.retain(|(_, row)| {
            keys.may_have(row.1.last().and_then(|part| part.rsplit('.').next()), row.2)
        });
    }
    if rows.is_empty() {
        return Vec::new();
    }
    let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap_or_default();
    let new = parse(new);
    let old = old.map(parse).unwrap_or_default();
    let is_other = |&(of, pointer, value): &(&str, &str, &str)| {
        of == resource && new.pointer(pointer).and_then(Value::as_str) != Some(value)
    };
    if ONLY_IF.iter().any(is_other) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (root, row) in rows {
        let parts = std::iter::once(root).chain(row.1.iter().copied());
        let steps: Vec<&str> = parts
            .flat_map(|part| part.split('.'))
            .filter(|step| !step.is_empty())
            .collect();
        Search {
            row,
            found: &mut found,
        }
        .walk(&steps, None, &new, &old);
    }
    found
}

/// Warnings for the annotations of an Ingress. One that keeps it from being served is repeated on
/// every write.
fn unserved_annotations(new: &[u8], old: Option<&[u8]>) -> Vec<String> {
    let read = |json: &[u8]| -> BTreeMap<String, String> {
        let mut object: Value = serde_json::from_slice(json).unwrap_or_default();
        object
            .pointer_mut("/metadata/annotations")
            .and_then(|it| serde_json::from_value(it.take()).ok())
            .unwrap_or_default()
    };
    let new = read(new);
    let old = old.map(read).unwrap_or_default();
    let mut findings = Annotations::parse(&new).findings;
    findings.retain(|it| {
        it.verdict == Verdict::Refused || new.get(&it.annotation) != old.get(&it.annotation)
    });
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
    findings
        .iter()
        .filter_map(Finding::warning)
        .take(WARNINGS_MAX)
        .collect()
}

fn template_path(resource: &str) -> Option<&'static str> {
    match resource {
        "podtemplates" => Some("template"),
        "cronjobs.batch" => Some("spec.jobTemplate.spec.template"),
        "replicationcontrollers" | "jobs.batch" => Some("spec.template"),
        "deployments.apps" | "replicasets.apps" | "statefulsets.apps" | "daemonsets.apps" => {
            Some("spec.template")
        }
        _ => None,
    }
}

fn is_match(pattern: &str, key: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(pattern == key, |prefix| key.starts_with(prefix))
}

/// The search for one row's keys.
struct Search<'a> {
    row: &'a Row,
    found: &'a mut Vec<String>,
}

impl Search<'_> {
    /// The depth of the recursion is that of the row's path.
    fn walk(&mut self, steps: &[&str], path: Option<&Path<'_>>, new: &Value, old: &Value) {
        let Some((step, rest)) = steps.split_first() else {
            if let Some(fields) = new.as_object() {
                self.check(path, fields, old);
            }
            return;
        };
        for (name, value) in step
            .split('|')
            .filter_map(|name| Some((name, new.get(name)?)))
        {
            let path = child(path, name);
            let old = old.get(name).unwrap_or(&Value::Null);
            let Some(items) = value.as_array() else {
                self.walk(rest, Some(&path), value, old);
                continue;
            };
            for (index, item) in items.iter().enumerate() {
                self.walk(
                    rest,
                    Some(&path.index(index)),
                    item,
                    old.get(index).unwrap_or(&Value::Null),
                );
            }
        }
    }

    fn check(&mut self, path: Option<&Path<'_>>, fields: &Map<String, Value>, old: &Value) {
        let (_, parts, keys, why) = *self.row;
        for (key, value) in fields
            .iter()
            .filter(|(key, _)| keys.split('|').any(|pattern| is_match(pattern, key)))
        {
            if self.found.len() < WARNINGS_MAX && !is_default(value) && old.get(key) != Some(value)
            {
                let at = match path {
                    Some(path) if parts == [ANNOTATIONS] => path.key(key),
                    _ => child(path, key),
                };
                self.found.push(format!("{at}: {why}"));
            }
        }
    }
}

fn child<'a>(path: Option<&'a Path<'a>>, name: &'a str) -> Path<'a> {
    path.map_or(Path::root(name), |path| path.child(name))
}

fn is_default(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => DEFAULTS.contains(&text.as_str()),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(true) | Value::Number(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Registry;

    fn paths(resource: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        let old = old.map(Value::to_string);
        let found = ignored_fields(
            group,
            plural,
            new.to_string().as_bytes(),
            old.as_ref().map(String::as_bytes),
        );
        found
            .iter()
            .map(|warning| warning.split_once(": ").unwrap().0.to_owned())
            .collect()
    }

    #[test]
    fn a_template_gets_a_warning_for_what_is_new_in_it() {
        let probe = json!({"httpGet": {"port": 80, "protocol": "HTTP2"}});
        let containers = json!([{"ports": [{"protocol": "TCP"}]}, {"readinessProbe": probe}]);
        let pod = json!({
            "metadata": {
                "annotations": {"note": "a: \"b\":", "kubernetes.io/egress-bandwidth": "1M"},
            },
            "spec": {
                "containers": containers,
                "securityContext": {"seLinuxChangePolicy": "Recursive"},
            },
        });
        let expected = [
            "metadata.annotations[kubernetes.io/egress-bandwidth]",
            "spec.containers[1].readinessProbe.httpGet.protocol",
        ];
        assert_eq!(paths("pods", &pod, None), expected);
        let old = json!({"spec": {"template": pod}});
        assert_eq!(
            paths("deployments.apps", &old, None),
            expected.map(|path| format!("spec.template.{path}"))
        );
        assert!(paths("deployments.example.com", &old, None).is_empty());
        let mut new = old.clone();
        new["spec"]["template"]["metadata"]["annotations"]["kubernetes.io/egress-bandwidth"] =
            json!("2M");
        assert_eq!(
            paths("deployments.apps", &new, Some(&old)),
            [format!("spec.template.{}", expected[0])]
        );
    }

    #[test]
    fn only_classes_of_the_local_driver_get_warnings() {
        let class =
            |provisioner: &str| json!({"provisioner": provisioner, "parameters": {"type": "ssd"}});
        assert_eq!(
            paths(
                "storageclasses.storage.k8s.io",
                &class(LOCAL_VOLUME_DRIVER),
                None
            ),
            ["parameters"]
        );
        assert!(paths("storageclasses.storage.k8s.io", &class("example.com"), None).is_empty());
    }

    #[test]
    fn warnings_are_limited() {
        let all: Map<String, Value> = (0..1000)
            .map(|index| (format!("nginx.org/{index}"), json!("on")))
            .collect();
        let ingress = json!({"metadata": {"annotations": all}});
        assert_eq!(
            paths("ingresses.networking.k8s.io", &ingress, None).len(),
            WARNINGS_MAX
        );
    }

    /// A row with a misspelled name would never match.
    #[test]
    fn rows_name_fields_that_exist() {
        let registry = Registry::builtin();
        for (resource, parts, keys, _) in IGNORED
            .iter()
            .filter(|row| !row.0.starts_with("volumesnapshot"))
        {
            let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
            let mut definitions = skep_schema::Definitions::default();
            registry
                .get(group, "v1", plural)
                .unwrap()
                .strategy
                .define(&mut definitions);
            let schemas = Value::Object(definitions.schemas()).to_string();
            let keys = (*parts != [ANNOTATIONS]).then_some(*keys);
            for name in parts
                .iter()
                .copied()
                .chain(keys)
                .flat_map(|part| part.split(['.', '|']))
            {
                assert!(
                    schemas.contains(&format!("\"{name}\"")),
                    "{resource} has no {name}"
                );
            }
        }
    }
}
