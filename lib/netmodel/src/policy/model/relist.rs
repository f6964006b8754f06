//! Replaces all objects of a kind after a relist.

use std::collections::BTreeSet;
use std::ops::Deref;

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::PolicyModel;
use crate::{ClusterNetworkPolicy, ObjectName};

impl PolicyModel {
    /// Sets all Pods.
    pub fn replace_pods(&mut self, pods: impl IntoIterator<Item = impl Deref<Target = Pod>>) {
        let mut stale: BTreeSet<ObjectName> = self.pods.keys().cloned().collect();
        for pod in pods {
            stale.remove(&named(&pod.metadata));
            self.upsert_pod(&pod);
        }
        for name in stale {
            self.remove_pod(&name.namespace, &name.name);
        }
    }

    /// Sets all Namespaces.
    pub fn replace_namespaces(
        &mut self,
        namespaces: impl IntoIterator<Item = impl Deref<Target = Namespace>>,
    ) {
        // An entry without an object exists for its pods, and no list has it.
        let existing = self.namespaces.iter().filter(|(_, entry)| entry.exists);
        let mut stale: BTreeSet<String> = existing.map(|(name, _)| name.clone()).collect();
        for namespace in namespaces {
            stale.remove(&named(&namespace.metadata).name);
            self.upsert_namespace(&namespace);
        }
        for name in stale {
            self.remove_namespace(&name);
        }
    }

    /// Sets all NetworkPolicies.
    pub fn replace_policies(
        &mut self,
        policies: impl IntoIterator<Item = impl Deref<Target = NetworkPolicy>>,
    ) {
        self.replace_policies_of(false, policies, Self::upsert_policy);
    }

    /// Sets all ClusterNetworkPolicies.
    pub fn replace_cluster_policies(
        &mut self,
        policies: impl IntoIterator<Item = impl Deref<Target = ClusterNetworkPolicy>>,
    ) {
        self.replace_policies_of(true, policies, Self::upsert_cluster_policy);
    }

    fn replace_policies_of<K: Metadata<Ty = ObjectMeta>>(
        &mut self,
        is_cluster: bool,
        policies: impl IntoIterator<Item = impl Deref<Target = K>>,
        upsert: fn(&mut Self, &K),
    ) {
        let current = self
            .policies
            .keys()
            .filter(|name| name.is_cluster_scoped() == is_cluster);
        let mut stale: BTreeSet<ObjectName> = current.cloned().collect();
        self.batch(|model| {
            for policy in policies {
                stale.remove(&named(policy.metadata()));
                upsert(model, &policy);
            }
            for name in stale {
                model.remove_policy(&name.namespace, &name.name);
            }
        });
    }
}

fn named(meta: &ObjectMeta) -> ObjectName {
    ObjectName::new(
        meta.namespace.clone().unwrap_or_default(),
        meta.name.clone().unwrap_or_default(),
    )
}
