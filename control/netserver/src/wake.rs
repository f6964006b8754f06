//! Passes a node's request to wake a Service on to the controller, in the Service's status.
//!
//! A node has no policies for pods that do not exist, so they are evaluated here (ADR 354).

mod decoded;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Pod, PodSpec, PodTemplateSpec, Service};
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use serde_json::Value;
use skep_fair::FairPool;
use skep_netmodel::reference::{Cluster, Party, Target, allowed, allowed_at_node};
use skep_netmodel::{CalledPort, Direction, future_backend, sleep};
use skep_netstream::v1::WakeRequest;
use skep_telemetry::{Component, Counter, Family, Labels};
use tonic::Status;

use self::decoded::{Decoded, Policies};
use crate::cluster_policies::NodePeer;
use crate::hub::{Hub, blocking, tenant_of};
use crate::interest::NodeId;
use crate::observed::decode;
use crate::record::Encoded;
use crate::state::State;

const ATTEMPTS_MAX: usize = 4;

pub(crate) struct Waker {
    client: Client,
    pod_ranges: Vec<IpNet>,
    pool: FairPool,
    decoded: Decoded,
    results: Family<Labels, Counter>,
}

/// The entries that decide on a connection.
struct Scene {
    source: IpAddr,
    /// The namespace and the entry of the pod at `source`.
    client: Option<(String, Encoded)>,
    /// The name and the labels of the node, if it is the client.
    node: Option<(String, BTreeMap<String, String>)>,
    policies: Policies,
}

impl Waker {
    pub(crate) fn new(client: Client, pod_ranges: Vec<IpNet>) -> Self {
        let help = "Requests of nodes to wake a Service, by result";
        let results = Component::ApiServer
            .registry()
            .counters("skep_network_wake_requests", help);
        Self {
            client,
            pod_ranges,
            pool: FairPool::new(skep_shares::WAKES),
            decoded: Decoded::default(),
            results,
        }
    }

    /// Returns whether the policies allow the connection.
    pub(crate) async fn wake(
        &self,
        hub: &Hub,
        node: NodeId,
        request: &WakeRequest,
    ) -> Result<bool, Status> {
        let result = self.handle(hub, node, request).await;
        let label =
            result.as_ref().map_or(
                "failed",
                |is_allowed| if *is_allowed { "allowed" } else { "denied" },
            );
        self.results
            .get_or_create(&vec![("result", label.to_owned())])
            .inc();
        result
    }

    async fn handle(&self, hub: &Hub, node: NodeId, request: &WakeRequest) -> Result<bool, Status> {
        let tenant = hub
            .read(&tenant_of(node), |state| payer(state, request))
            .await?;
        let turn = self
            .pool
            .acquire(&tenant)
            .await
            .map_err(|full| Status::resource_exhausted(full.to_string()))?;
        let turn = Arc::new(turn);
        let mut scene = hub
            .read(&tenant, |state| self.observe(state, node, request))
            .await?;

        let services = Api::<Service>::namespaced(self.client.clone(), &request.namespace);
        let unavailable = |error: kube::Error| Status::unavailable(error.to_string());
        for _ in 0..ATTEMPTS_MAX {
            let mut service = services.get(&request.name).await.map_err(unavailable)?;
            let mut state = sleep::State::of(&service).ok_or_else(unknown)?;
            if let Some(scene) = scene.take().filter(|it| !it.policies.is_empty()) {
                let template = self
                    .template(&request.namespace, &state.target)
                    .await
                    .map_err(unavailable)?;
                let called = CalledPort {
                    name: &request.port_name,
                    protocol: &request.protocol,
                    range_port: request.port.try_into().map_err(|_| unknown())?,
                };
                let (pod, port) = future_backend(&service, template, called).ok_or_else(unknown)?;
                let is_in_host = pod
                    .spec
                    .as_ref()
                    .is_some_and(|spec| spec.host_network == Some(true));
                let nodes = match pod
                    .spec
                    .as_ref()
                    .filter(|_| is_in_host || scene.node.is_some())
                {
                    Some(spec) => {
                        hub.read(&tenant, |state| {
                            candidates(&state.cluster_policies.nodes, spec)
                        })
                        .await
                    }
                    None => Vec::new(),
                };
                // No policy keeps a node from its own pods.
                let is_own = matches!((&nodes[..], &scene.node), ([(only, _)], Some((own, _))) if only == own);
                let address =
                    self.likely_address(nodes.first().filter(|_| is_in_host), scene.source);
                let protocol = request.protocol.clone();
                let turn = Arc::clone(&turn);
                let decoded = self.decoded.clone();
                let tenant = tenant.clone();
                let evaluate = move || {
                    let _turn = turn;
                    scene.allows(
                        |policies| decoded.get(&tenant, policies),
                        Party {
                            address,
                            pod: (!is_in_host).then_some(&pod),
                        },
                        Target {
                            protocol: &protocol,
                            port,
                        },
                    )
                };
                if !is_own && !blocking(evaluate).await {
                    return Ok(false);
                }
            }
            if !state.request_wake(skep_wallclock::now()) {
                return Ok(true);
            }
            sleep::State::set(&mut service, Some(&state));
            match services
                .replace_status(&request.name, &PostParams::default(), &service)
                .await
            {
                Err(kube::Error::Api(status)) if status.is_conflict() => {}
                written => return written.map(|_| true).map_err(unavailable),
            }
        }
        Err(Status::aborted("the Service keeps changing"))
    }

    /// `None` if the request names no client.
    fn observe(
        &self,
        state: &State,
        node: NodeId,
        request: &WakeRequest,
    ) -> Result<Option<Scene>, Status> {
        let is_node = request.source.is_empty();
        let source = if is_node {
            &request.node_source
        } else {
            &request.source
        };
        if source.is_empty() {
            return Ok(None);
        }
        let source = source
            .parse::<IpAddr>()
            .map_err(|_| Status::invalid_argument("invalid source"))?;
        let source = source.to_canonical();
        let interest = &state.interest;
        let client = interest
            .pod_at(source)
            .and_then(|it| Some((it.namespace.clone(), interest.pod(it)?.entry.clone())));
        if client.is_none()
            && !is_node
            && self.pod_ranges.iter().any(|range| range.contains(&source))
            && (interest.has_policies(&request.namespace) || interest.own(node).1.next().is_some())
        {
            return Err(Status::unavailable(
                "no pod's status has the source address yet",
            ));
        }
        let other = client
            .as_ref()
            .map(|(namespace, _)| namespace)
            .filter(|it| **it != request.namespace);
        let names = std::iter::once(&request.namespace).chain(other);
        let entries = |name: &str| {
            interest
                .policies_in(name)
                .map(|(_, entry)| entry.clone())
                .collect::<Vec<_>>()
        };
        let namespace = |name: &String| {
            let labels = interest.namespace_labels(name).cloned();
            let name = Some(name.clone());
            Namespace {
                metadata: ObjectMeta {
                    labels,
                    name,
                    ..ObjectMeta::default()
                },
                ..Namespace::default()
            }
        };
        let policies = Policies {
            namespaces: names.clone().map(namespace).collect(),
            namespaced: names.map(|it| entries(it)).collect(),
            cluster: entries(""),
        };
        let own = state.nodes.get(&node).filter(|_| is_node);
        let node = own.and_then(|it| {
            Some((
                it.name.clone(),
                state.cluster_policies.nodes.get(&it.name)?.0.clone(),
            ))
        });
        Ok(Some(Scene {
            source,
            client,
            node,
            policies,
        }))
    }

    /// A backend's address in the family of `source`: that of `node`, or one in the pods' range.
    fn likely_address(&self, node: Option<&(String, Vec<IpAddr>)>, source: IpAddr) -> IpAddr {
        let of_node = node
            .into_iter()
            .flat_map(|(_, addresses)| addresses)
            .copied();
        let mut all = of_node.chain(self.pod_ranges.iter().map(IpNet::broadcast));
        all.find(|it| it.is_ipv4() == source.is_ipv4())
            .unwrap_or(IpAddr::from([0_u8; 4]))
    }

    /// The workload's `spec.template`; empty if it has none.
    async fn template(
        &self,
        namespace: &str,
        target: &sleep::Target,
    ) -> kube::Result<PodTemplateSpec> {
        let sleep::Target {
            group,
            resource,
            name,
        } = target;
        let prefix = match group.as_str() {
            "" => "/api/v1".to_owned(),
            "apps" => "/apis/apps/v1".to_owned(),
            _ => {
                let found = self.get(format!("/apis/{group}")).await?;
                format!(
                    "/apis/{group}/{}",
                    found["preferredVersion"]["version"]
                        .as_str()
                        .unwrap_or("v1")
                )
            }
        };
        let workload = self
            .get(format!("{prefix}/namespaces/{namespace}/{resource}/{name}"))
            .await?;
        // A template has the same fields as a pod.
        let pod: Pod =
            skep_codec::from_value(workload["spec"]["template"].clone()).unwrap_or_default();
        Ok(PodTemplateSpec {
            metadata: Some(pod.metadata),
            spec: pod.spec,
        })
    }

    /// `null` if the object does not exist.
    async fn get(&self, path: String) -> kube::Result<Value> {
        let request = http::Request::get(path)
            .body(Vec::new())
            .map_err(kube::Error::HttpError)?;
        match self.client.request(request).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(Value::Null),
            result => result,
        }
    }
}

impl Scene {
    fn allows(
        self,
        decode_all: impl FnOnce(Policies) -> Arc<Cluster>,
        to: Party<'_>,
        target: Target<'_>,
    ) -> bool {
        let cluster = decode_all(self.policies);
        let client = self.client.and_then(|(_, entry)| decode::<Pod>(&entry));
        let from = Party {
            address: self.source,
            pod: client.as_ref(),
        };
        allowed(&cluster, from, to, target)
            && self.node.is_none_or(|(_, labels)| {
                allowed_at_node(&cluster, (&labels, Direction::Egress), from, to, target)
            })
    }
}

/// The name under which a request is charged: the client's namespace if it is a pod, and otherwise
/// the Service's.
fn payer(state: &State, request: &WakeRequest) -> Result<String, Status> {
    // This also keeps a made-up name out of URLs.
    if !state
        .services
        .has_selector(&request.namespace, &request.name)
    {
        return Err(unknown());
    }
    let source = request.source.parse::<IpAddr>().ok();
    let pod = source.and_then(|source| state.interest.pod_at(source.to_canonical()));
    Ok(match pod {
        Some(pod) => pod.namespace.clone(),
        None => format!("to/{}", request.namespace),
    })
}

/// The first two nodes that a pod's `nodeName` and `nodeSelector` allow, with their addresses.
fn candidates(nodes: &BTreeMap<String, NodePeer>, pod: &PodSpec) -> Vec<(String, Vec<IpAddr>)> {
    let fits = |(name, (labels, _)): &(&String, &NodePeer)| {
        pod.node_name
            .as_ref()
            .is_none_or(|own| own.is_empty() || own == *name)
            && pod
                .node_selector
                .iter()
                .flatten()
                .all(|(key, value)| labels.get(key) == Some(value))
    };
    nodes
        .iter()
        .filter(fits)
        .take(2)
        .map(|(name, (_, addresses))| (name.clone(), addresses.clone()))
        .collect()
}

fn unknown() -> Status {
    Status::not_found("no Service with this name and port scales to zero")
}
