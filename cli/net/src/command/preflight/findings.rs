//! The Services and pods that Skep's service proxy treats differently from kube-proxy.

use std::collections::{BTreeMap, HashSet};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt as _;
use serde::Serialize;
use skep_netmodel::{Cause, Model, NodeIdentity, ServiceTranslation, sleep};

use self::Severity::{Error, Warning};

/// Objects that `skep net preflight` names for one finding. Further ones are only counted.
#[doc(alias = "limit")]
const FINDING_OBJECTS_MAX: usize = 1_000;

/// The usual names of meshes' containers that get a pod's connections by a redirect.
const SIDECARS: [&str; 4] = [
    "istio-proxy",
    "linkerd-proxy",
    "kuma-sidecar",
    "consul-dataplane",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// Something that works now would break.
    Error,
    Warning,
}

#[derive(Serialize)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) reason: String,
    pub(super) message: String,
    pub(super) objects: Vec<String>,
    pub(super) count: usize,
}

/// The objects, and their number, by severity, reason and message.
#[derive(Default)]
pub(super) struct Findings(BTreeMap<(Severity, String, String), (Vec<String>, usize)>);

impl Findings {
    pub(super) fn add(&mut self, severity: Severity, reason: &str, message: &str, object: &str) {
        let (objects, count) = self
            .0
            .entry((severity, reason.to_owned(), message.to_owned()))
            .or_default();
        objects.extend((*count < FINDING_OBJECTS_MAX).then(|| object.to_owned()));
        *count += 1;
    }

    /// The worst come first.
    pub(super) fn into_sorted(self) -> Vec<Finding> {
        let finding = |((severity, reason, message), (objects, count))| Finding {
            severity,
            reason,
            message,
            objects,
            count,
        };
        self.0.into_iter().map(finding).collect()
    }

    pub(super) fn check_service(&mut self, service: &Service) {
        let Some(spec) = &service.spec else { return };
        let has_address = !matches!(spec.cluster_ip.as_deref(), None | Some("" | "None"));
        if !has_address
            || service
                .labels()
                .contains_key("service.kubernetes.io/service-proxy-name")
        {
            return;
        }

        let object = format!(
            "svc/{}/{}",
            service.namespace().unwrap_or_default(),
            service.name_any()
        );

        for problem in Model::new(NodeIdentity::default())
            .upsert_service(service)
            .problems
        {
            let severity = if matches!(problem.cause, Cause::Unsupported(..)) {
                Warning
            } else {
                Error
            };
            self.add(
                severity,
                "IgnoredField",
                &format!("{}: {}", problem.field, problem.cause),
                &object,
            );
        }

        if spec
            .ports
            .iter()
            .flatten()
            .any(|port| port.protocol.as_deref() == Some("SCTP"))
        {
            self.add(
                Error,
                "SCTP",
                "SCTP has no socket hook, so clients will not reach the cluster IP",
                &object,
            );
        }

        let mut warn = |reason: &str, message: &str| self.add(Warning, reason, message, &object);
        if spec.external_traffic_policy.as_deref() == Some("Cluster") {
            warn(
                "SourceAddress",
                "a backend on the node that gets an external connection will see the client's address: check its NetworkPolicies",
            );
        }

        if spec.internal_traffic_policy.as_deref() == Some("Local") {
            warn(
                "LocalRefusal",
                "on a node without a backend, connections will be refused instead of timing out",
            );
        }

        if spec
            .external_ips
            .as_ref()
            .is_some_and(|all| !all.is_empty())
        {
            warn(
                "ExternalIP",
                "a host process that listens at an external IP and its port will get the traffic",
            );
        }

        for key in service.annotations().keys() {
            if key.starts_with("service.skep.io/load-balancer-") {
                warn(
                    "NotSupported",
                    &format!("{key} has no effect: the service proxy assigns no addresses"),
                );
            } else if sleep::ANNOTATIONS.contains(&key.as_str()) {
                warn(
                    "ScaleToZero",
                    &format!("{key} applies only in the chart's scaleToZero.namespaces"),
                );
            } else if key.starts_with("service.skep.io/") {
                warn(
                    "Annotation",
                    &format!("Skep will read {key}, which kube-proxy ignores"),
                );
            }
        }
    }

    /// `sandboxes` are the RuntimeClasses with a kernel of their own.
    pub(super) fn check_pod(&mut self, pod: &Pod, sandboxes: &HashSet<String>) {
        let phase = pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        let Some(spec) = pod
            .spec
            .as_ref()
            .filter(|_| !matches!(phase, Some("Succeeded" | "Failed")))
        else {
            return;
        };

        let object = format!(
            "pod/{}/{}",
            pod.namespace().unwrap_or_default(),
            pod.name_any()
        );
        let mut add =
            |severity, reason: &str, message: &str| self.add(severity, reason, message, &object);
        if spec
            .runtime_class_name
            .as_ref()
            .is_some_and(|class| sandboxes.contains(class))
        {
            add(
                Error,
                "Sandbox",
                "a pod with its own kernel will not reach Services: keep kube-proxy on its node",
            );
        }

        // A proxy that is alone in its pod is a gateway, and needs no redirect.
        let containers: Vec<_> = spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
            .collect();
        let is_in_mesh = (containers.len() > 1
            && containers
                .iter()
                .any(|it| SIDECARS.contains(&it.name.as_str())))
            || pod
                .annotations()
                .get("ambient.istio.io/redirection")
                .is_some_and(|it| it == "enabled");
        let by_annotations = ServiceTranslation::of_pod(pod.annotations());
        match by_annotations.or_else(|| ServiceTranslation::of_foreign_pod(pod)) {
            Some(ServiceTranslation::Packet) if by_annotations.is_none() => {
                add(
                    Warning,
                    "NetAdmin",
                    "a pod with NET_ADMIN or a KubeVirt VM is translated per packet; it can forward to cluster IPs only with a veth, and once its address is in its status",
                );
            }
            Some(ServiceTranslation::Packet) => {
                add(
                    Warning,
                    "Sidecar",
                    "a sidecar sees cluster IPs only with a veth, and once the pod's address is in its status",
                );
            }
            None if is_in_mesh => {
                let remedy = format!(
                    "annotate the pod's template with {}=packet",
                    ServiceTranslation::ANNOTATION
                );
                add(
                    Error,
                    "Mesh",
                    &format!("the mesh will see backends instead of cluster IPs: {remedy}"),
                );
            }
            _ => {}
        }

        for key in ["service.skep.io/weight", "network.skep.io/wait-for-nodes"] {
            if pod.annotations().contains_key(key) {
                add(
                    Warning,
                    "NotSupported",
                    &format!("{key} has no effect without Skep's server"),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reasons(check: impl FnOnce(&mut Findings)) -> String {
        let mut findings = Findings::default();
        check(&mut findings);
        findings
            .into_sorted()
            .into_iter()
            .map(|it| it.reason)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn only_services_that_would_differ_are_reported() {
        for (annotations, address, protocol, expected) in [
            (json!({}), "10.96.0.5", "TCP", ""),
            (json!({}), "10.96.0.5", "SCTP", "SCTP"),
            (json!({}), "None", "SCTP", ""),
            (
                json!({"service.skep.io/lb-algorithm": "best"}),
                "10.96.0.5",
                "TCP",
                "Annotation IgnoredField",
            ),
        ] {
            let spec = json!({"clusterIP": address, "ports": [{"port": 80, "protocol": protocol}]});
            let service = json!({
                "metadata": {"namespace": "a", "name": "b", "annotations": annotations},
                "spec": spec,
            });
            assert_eq!(
                reasons(|it| it.check_service(&skep_codec::from_value(service).unwrap())),
                expected
            );
        }
    }

    #[test]
    fn pods_that_may_forward_are_translated_per_packet() {
        let adds = |name: &str| json!({"capabilities": {"add": [name]}});
        let opts_out = json!({ServiceTranslation::ANNOTATION: "socket"});
        for (context, host_network, annotations, expected) in [
            (adds("NET_RAW"), false, json!({}), ""),
            (adds("NET_ADMIN"), false, json!({}), "NetAdmin"),
            (adds("cap_net_admin"), false, json!({}), "NetAdmin"),
            (json!({"privileged": true}), false, json!({}), "NetAdmin"),
            (adds("NET_ADMIN"), true, json!({}), ""),
            (adds("NET_ADMIN"), false, opts_out, ""),
        ] {
            let spec = json!({
                "hostNetwork": host_network,
                "containers": [{"name": "app"}],
                "initContainers": [{"name": "rules", "securityContext": context}],
            });
            let pod = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let pod: Pod = skep_codec::from_value(pod).unwrap();
            assert_eq!(reasons(|it| it.check_pod(&pod, &HashSet::new())), expected);
        }
    }

    #[test]
    fn meshes_and_sandboxes_are_found() {
        for (annotations, container, class, expected) in [
            (json!({}), "logs", "crun", ""),
            (json!({}), "logs", "safe", "Sandbox"),
            (json!({}), "kuma-sidecar", "crun", "Mesh"),
            (
                json!({"ambient.istio.io/redirection": "enabled"}),
                "logs",
                "crun",
                "Mesh",
            ),
            (
                json!({"sidecar.istio.io/status": "{}"}),
                "istio-proxy",
                "crun",
                "Sidecar",
            ),
        ] {
            let spec = json!({
                "runtimeClassName": class,
                "containers": [{"name": "app"}, {"name": container}],
            });
            let pod: Pod = skep_codec::from_value(
                json!({"metadata": {"annotations": annotations}, "spec": spec}),
            )
            .unwrap();
            assert_eq!(
                reasons(|it| it.check_pod(&pod, &["safe".to_owned()].into())),
                expected
            );
        }
    }
}
