//! Upstream's warnings for objects that are valid but use something deprecated or suspicious
//! (`pkg/api/*/warnings.go`, and the strategies in `pkg/registry`). Paths are plain strings.

mod network;
mod pod;
mod storage;

use std::collections::BTreeMap;
use std::fmt::Display;

use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, ResourceQuota, Secret, ServiceAccount};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_balancing::RUNS_CLIENTS;
use skep_kubernetes::Quantity;

pub(crate) use self::network::{endpoint_slice, endpoints, ingress, network_policy, service};
pub(crate) use self::pod::{pod, template};
pub(crate) use self::storage::{
    claim, claim_spec, csi_driver, storage_capacity, storage_class, volume,
};
use crate::names;

/// The warnings for an object's ignored fields, and those for its pod spec. Further ones are left
/// out.
#[doc(alias = "limit")]
pub(crate) const WARNINGS_MAX: usize = 64;

/// Deprecated node labels with their replacements.
const LABELS: [(&str, &str); 8] = [
    (
        "beta.kubernetes.io/arch",
        "deprecated since v1.14; use \"kubernetes.io/arch\" instead",
    ),
    (
        "beta.kubernetes.io/os",
        "deprecated since v1.14; use \"kubernetes.io/os\" instead",
    ),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead",
    ),
    (
        "beta.kubernetes.io/instance-type",
        "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead",
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    (
        "node-role.kubernetes.io/master",
        "use \"node-role.kubernetes.io/control-plane\" instead",
    ),
];

/// The warning for a new workload whose name is not a DNS label.
pub(crate) fn workload_name<T>(meta: &ObjectMeta, old: Option<&T>) -> Vec<String> {
    name(meta, "Pod names and hostnames")
        .into_iter()
        .filter(|_| old.is_none())
        .collect()
}

/// `path` is that of the Job's spec.
pub(crate) fn job(path: &str, spec: &JobSpec) -> Vec<String> {
    let is_indexed = spec.completion_mode.as_deref() == Some("Indexed");
    let large = (is_indexed && spec.completions > Some(100_000) && spec.parallelism > Some(10_000))
        .then(|| {
            format!(
                "{path}: In Indexed Jobs with a number of completions higher than 10^5 and a \
                 parallelism higher than 10^4, Kubernetes might not be able to track \
                 completedIndexes when a big number of indexes fail"
            )
        });
    large
        .into_iter()
        .chain(template(&format!("{path}.template"), &spec.template))
        .collect()
}

pub(crate) fn node(new: &Node, _: Option<&Node>) -> Vec<String> {
    let labels = new.metadata.labels.as_ref();
    let runs_clients = labels.and_then(|labels| labels.get(RUNS_CLIENTS));
    let mut found = Vec::new();
    if runs_clients.is_some_and(|value| value.parse::<bool>().is_err()) {
        found.push(format!(
            "metadata.labels[{RUNS_CLIENTS}]: ignored, because it is neither \"true\" nor \"false\""
        ));
    }

    let Some(spec) = &new.spec else {
        return found;
    };
    found.extend(those([
        (
            spec.config_source.is_some(),
            "spec.configSource: the feature is removed",
        ),
        (
            is_set(spec.external_id.as_ref()),
            "spec.externalID: this field is deprecated, and is unused by Kubernetes",
        ),
    ]));
    found.extend(
        each(&spec.pod_cidrs)
            .filter_map(|(i, cidr)| network::cidr(format_args!("spec.podCIDRs[{i}]"), cidr)),
    );
    found
}

pub(crate) fn runtime_class(new: &RuntimeClass, _: Option<&RuntimeClass>) -> Vec<String> {
    let labels = new
        .scheduling
        .iter()
        .flat_map(|scheduling| scheduling.node_selector.iter().flat_map(BTreeMap::keys));
    labels
        .filter_map(|label| Some(format!("scheduling.nodeSelector: {}", deprecated(label)?)))
        .collect()
}

pub(crate) fn quota(new: &ResourceQuota, old: Option<&ResourceQuota>) -> Vec<String> {
    let Some(hard) = new
        .spec
        .as_ref()
        .and_then(|spec| spec.hard.as_ref())
        .filter(|_| old.is_none())
    else {
        return Vec::new();
    };
    let inverted = |resource: &str| {
        let bare = hard
            .get_key_value(resource)
            .filter(|_| matches!(resource, "cpu" | "memory"));
        let (requests, request) = hard
            .get_key_value(&format!("requests.{resource}"))
            .or(bare)?;
        let (limits, limit) = hard.get_key_value(&format!("limits.{resource}"))?;
        (Quantity::try_from(request).ok()? > Quantity::try_from(limit).ok()?).then(|| {
            format!(
                "ResourceQuota {requests} ({}) should be less than {limits} ({})",
                request.0, limit.0
            )
        })
    };
    ["cpu", "memory", "storage", "ephemeral-storage"]
        .into_iter()
        .filter_map(inverted)
        .collect()
}

pub(crate) fn service_account(new: &ServiceAccount, old: Option<&ServiceAccount>) -> Vec<String> {
    let key = "kubernetes.io/enforce-mountable-secrets";
    let why =
        "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
    let is_new = old.is_none_or(|old| !has_annotation(&old.metadata, key));
    annotations("", &new.metadata, &[(key, why)])
        .into_iter()
        .filter(|_| is_new)
        .collect()
}

/// Upstream also parses both blocks, and checks that they belong together.
pub(crate) fn secret(new: &Secret, _: Option<&Secret>) -> Vec<String> {
    if new.type_.as_deref() != Some("kubernetes.io/tls") {
        return Vec::new();
    }
    let has = |key: &str, text: &str| {
        let value = new.data.as_ref().and_then(|data| data.get(key));
        value.is_some_and(|value| String::from_utf8_lossy(&value.0).contains(text))
    };
    let mut found = those([
        (
            !has("tls.crt", "-----BEGIN "),
            "tls: failed to find any PEM data in certificate input",
        ),
        (
            !has("tls.crt", "CERTIFICATE-----") && has("tls.crt", "PRIVATE KEY-----"),
            "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may \
             have been switched",
        ),
        (
            !has("tls.key", "-----BEGIN "),
            "tls: failed to find any PEM data in key input",
        ),
        (
            !has("tls.key", "PRIVATE KEY-----") && has("tls.key", "CERTIFICATE-----"),
            "tls: found a certificate rather than a key in the PEM for the private key",
        ),
    ]);
    found.truncate(1);
    found
}

/// The texts whose conditions hold.
fn those<const N: usize>(texts: [(bool, &str); N]) -> Vec<String> {
    texts
        .into_iter()
        .filter(|(holds, _)| *holds)
        .map(|(_, text)| text.to_owned())
        .collect()
}

/// The items of an optional list, with their indexes.
fn each<T>(list: &Option<Vec<T>>) -> impl Iterator<Item = (usize, &T)> {
    list.iter().flatten().enumerate()
}

fn is_set(text: Option<&String>) -> bool {
    text.is_some_and(|text| !text.is_empty())
}

fn has_annotation(meta: &ObjectMeta, key: &str) -> bool {
    meta.annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(key))
}

/// `root` is the path of the object with a dot at its end, or empty.
fn annotations(root: &str, meta: &ObjectMeta, deprecated: &[(&str, &str)]) -> Vec<String> {
    let used = deprecated
        .iter()
        .filter(|(key, _)| has_annotation(meta, key));
    used.map(|(key, why)| format!("{root}metadata.annotations[{key}]: {why}"))
        .collect()
}

fn name(meta: &ObjectMeta, used_in: &str) -> Option<String> {
    let problems = names::dns1123_label(meta.name.as_deref()?);
    (!problems.is_empty()).then(|| {
        format!(
            "metadata.name: this is used in {used_in}, which can result in surprising behavior; a \
             DNS label is recommended: [{}]",
            problems.join(" ")
        )
    })
}

fn deprecated(label: &str) -> Option<&'static str> {
    LABELS
        .iter()
        .find(|(known, _)| *known == label)
        .map(|(_, why)| *why)
}

fn selector_term(path: impl Display, term: &NodeSelectorTerm) -> Vec<String> {
    let keys = each(&term.match_expressions).map(|(i, expression)| (i, &expression.key));
    keys.filter_map(|(i, key)| {
        Some(format!(
            "{path}.matchExpressions[{i}].key: {key} is {}",
            deprecated(key)?
        ))
    })
    .collect()
}

fn fractional_bytes(
    path: impl Display,
    amounts: Option<&BTreeMap<String, ApiQuantity>>,
) -> Vec<String> {
    let fractional = |name: &str| {
        let amount = amounts?
            .get(name)
            .filter(|amount| Quantity::try_from(*amount).is_ok_and(|it| !it.is_whole()))?;
        Some(format!(
            "{path}[{name}]: fractional byte value {:?} is invalid, must be an integer",
            amount.0
        ))
    };
    ["memory", "ephemeral-storage", "storage"]
        .into_iter()
        .filter_map(fractional)
        .collect()
}

#[cfg(test)]
mod tests;
