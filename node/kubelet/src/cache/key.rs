//! The keys of cached objects, and those that a pod refers to.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use sha2::{Digest as _, Sha256};

use crate::env::Sources;
use crate::pod::{containers, ephemeral};
use crate::volume::{sources_of, used_volumes};

/// The length of a DNS subdomain (RFC 1123).
const NAME_LEN_MAX: usize = 253;
/// The name of the service links of pods that have `enableServiceLinks`.
const ENABLED: &str = "enabled";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// The variables for a namespace's Services. They are computed, not watched.
    ServiceLinks,
    RuntimeClass,
    Secret,
    ConfigMap,
}

/// A RuntimeClass is cached for each namespace that uses it, and counts toward its limits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Key {
    /// `None` if no object can have the name. The API accepts such references, and the name becomes
    /// part of a URL.
    pub(super) fn new(pod: &Pod, kind: Kind, name: &str) -> Option<Self> {
        let is_valid = name.len() <= NAME_LEN_MAX
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
        is_valid.then(|| Self {
            kind,
            namespace: pod.namespace().unwrap_or_default(),
            name: name.to_owned(),
        })
    }

    pub(super) fn service_links(pod: &Pod) -> Self {
        let is_enabled =
            pod.spec.as_ref().and_then(|spec| spec.enable_service_links) != Some(false);
        let name = if is_enabled { ENABLED } else { "disabled" }.to_owned();
        Self {
            kind: Kind::ServiceLinks,
            namespace: pod.namespace().unwrap_or_default(),
            name,
        }
    }

    pub(super) fn has_namespace_links(&self) -> bool {
        self.name == ENABLED
    }

    /// The path of the object's collection in the API.
    pub(super) fn collection(&self) -> String {
        let resource = match self.kind {
            Kind::RuntimeClass => return "/apis/node.k8s.io/v1/runtimeclasses".to_owned(),
            Kind::ServiceLinks => "services",
            Kind::Secret => "secrets",
            Kind::ConfigMap => "configmaps",
        };
        format!("/api/v1/namespaces/{}/{resource}", self.namespace)
    }

    /// A hash, because a key can be longer than a file name.
    pub(super) fn file_name(&self) -> String {
        let digest = Sha256::digest(format!(
            "{}{}/{}",
            self.namespace,
            self.collection(),
            self.name
        ));
        digest.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// The objects that a pod's containers may need for a restart.
pub(super) fn references(pod: &Pod) -> BTreeSet<Key> {
    let mut keys = BTreeSet::from([Key::service_links(pod)]);
    let Some(spec) = &pod.spec else { return keys };
    let mut add = |kind, name: &String| keys.extend(Key::new(pod, kind, name));
    spec.runtime_class_name
        .iter()
        .for_each(|name| add(Kind::RuntimeClass, name));
    spec.image_pull_secrets
        .iter()
        .flatten()
        .for_each(|secret| add(Kind::Secret, &secret.name));
    let added = ephemeral(spec);
    let used = used_volumes(pod);
    let of_volumes = spec
        .volumes
        .iter()
        .flatten()
        .filter(|volume| used.contains(&*volume.name))
        .map(sources_of);
    for (config_maps, secrets) in containers(pod)
        .chain(&added)
        .map(Sources::of)
        .chain(of_volumes)
    {
        config_maps
            .iter()
            .for_each(|name| add(Kind::ConfigMap, name));
        secrets.iter().for_each(|name| add(Kind::Secret, name));
    }
    keys
}
