//! Whether the policies would let a waiting connection reach a pod of its Service (ADR 358).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Resource, ResourceExt as _};
use skep_balancing::sleep::State;
use skep_balancing::sleep::report::Wake;
use skep_informer::{Index, Informer};
use skep_netmodel::reference::{Cluster, Party, Target, allowed};
use skep_netmodel::{AUDIT, CalledPort, ClusterNetworkPolicy, future_backend};

use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, namespace};
use crate::pod;
use crate::scaletozero::workload::{Workloads, template_of};

pub(super) struct Policies {
    namespaces: Informer<Namespace>,
    policies: Informer<NetworkPolicy>,
    cluster_policies: Informer<ClusterNetworkPolicy>,
    pods: Index<Pod>,
    workloads: Workloads,
}

impl Policies {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            namespaces: context.informers.get(),
            policies: context.informers.get(),
            cluster_policies: context.informers.get(),
            pods: context.informers.get::<Pod>().index("pod-ip", addresses),
            workloads: Workloads::new(context.client.clone()),
        }
    }

    pub(super) async fn allow_any(
        &self,
        service: &Arc<Service>,
        wakes: &[Wake],
    ) -> Result<bool, Error> {
        let client = |wake: &Wake| (wake.clone(), self.pods.get(&wake.source.to_string()).pop());
        let clients = Vec::from_iter(wakes.iter().map(client));
        let pods = clients.iter().filter_map(|(_, pod)| pod.as_deref());
        let cluster = self.cluster(
            pods.map(namespace)
                .chain([namespace(service.as_ref())])
                .collect(),
        );
        let Some(state) = State::of(service) else {
            return Ok(false);
        };
        // The pod may come to run on the caller's node, which no policy keeps from it.
        let is_open = cluster.policies.is_empty() && cluster.cluster_policies.is_empty();
        if is_open || wakes.iter().any(|wake| wake.is_from_node) {
            return Ok(true);
        }

        let key = ObjectKey::of(service.as_ref());
        let template = match self.workloads.get(&key.namespace, &state.target).await {
            Ok(workload) => template_of(&workload),
            // The controller reports that.
            Err(error) if error.is_not_found() => return Ok(true),
            Err(error) => {
                return Err(Error::Unusable {
                    object: format!("Service {key}"),
                    message: error.to_string(),
                });
            }
        };

        let service = Arc::clone(service);
        let allows = move |(wake, client): &(Wake, Option<Arc<Pod>>)| {
            let called = CalledPort {
                name: &wake.port_name,
                protocol: &wake.protocol,
                range_port: wake.range_port,
            };
            future_backend(&service, template.clone(), called).is_some_and(|(pod, port)| {
                let from = Party {
                    address: wake.source,
                    pod: client.as_deref(),
                };
                let is_in_host = pod
                    .spec
                    .as_ref()
                    .is_some_and(|it| it.host_network == Some(true));
                let to = Party {
                    address: neighbor(wake.source),
                    pod: Some(&pod),
                };
                let protocol = &wake.protocol;
                is_in_host || allowed(&cluster, from, to, Target { protocol, port })
            })
        };
        // Tenants decide how large their policies are.
        let evaluation = tokio::task::spawn_blocking(move || clients.iter().any(allows));
        Ok(evaluation.await.unwrap_or(true))
    }

    fn cluster(&self, namespaces: BTreeSet<&str>) -> Cluster {
        let policies = namespaces.iter().flat_map(|name| self.policies.list(name));
        let namespaces = namespaces
            .iter()
            .filter_map(|name| self.namespaces.get("", name));
        Cluster {
            namespaces: namespaces.map(Arc::unwrap_or_clone).collect(),
            policies: enforced(policies),
            cluster_policies: enforced(self.cluster_policies.all().into_iter()),
            pods: Vec::new(),
        }
    }
}

fn enforced<K: Resource + Clone>(policies: impl Iterator<Item = Arc<K>>) -> Vec<K> {
    let policies = policies.filter(|it| it.annotations().get(AUDIT).is_none_or(|it| it != "true"));
    policies.map(Arc::unwrap_or_clone).collect()
}

/// The addresses of a pod that runs in a network of its own.
fn addresses(pod: &Pod) -> Vec<String> {
    let is_in_host = pod
        .spec
        .as_ref()
        .is_some_and(|it| it.host_network == Some(true));
    let status = pod
        .status
        .as_ref()
        .filter(|_| !is_in_host && !pod::is_terminal(pod));
    let all = status
        .and_then(|it| it.pod_ips.as_ref())
        .into_iter()
        .flatten();
    all.map(|it| it.ip.clone()).collect()
}

/// The address of the future pod only matters to the `ipBlock` of a client that is a pod. One
/// beside the client's is in the cluster's range.
fn neighbor(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(address) => IpAddr::V4((address.to_bits() ^ 1).into()),
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() ^ 1).into()),
    }
}
