//! The objects to check.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde::{Deserialize, Serialize};
use serde_json::Result;
use serde_json::value::RawValue;
use skep_balancing::sleep::IDLE;
use skep_netmodel::slice::Slice;

use crate::caller::Caller;
use crate::index::Index;
use crate::object::{Named, Pod, Service, Workload};
use crate::policy::Policy;
use crate::{Finding, ingress, policy, service};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const GATEWAY: &str = "/apis/gateway.networking.k8s.io/v1";

/// A kind that the checks read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[allow(missing_docs, reason = "the names of Kubernetes' kinds")]
pub enum Kind {
    Service,
    Ingress,
    ClusterNetworkPolicy,
    NodeNetworkPolicy,
    NetworkPolicy,
    EndpointSlice,
    Pod,
    Deployment,
    StatefulSet,
    DaemonSet,
    CronJob,
    IngressClass,
    Secret,
    Namespace,
    Node,
    MutatingWebhookConfiguration,
    ValidatingWebhookConfiguration,
    APIService,
    CustomResourceDefinition,
    TCPRoute,
    UDPRoute,
}

/// The parts of Skep that a cluster has, which decide what a remedy may advise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Platform {
    /// All, including its DNS servers and its ingress proxy.
    #[default]
    Skep,
    /// Its pod network and load balancers, as a chart.
    Network,
    /// At most its service proxy and policies.
    Other,
}

/// The objects of a cluster, or of one namespace.
#[derive(Default)]
pub struct Cluster {
    /// What runs the cluster.
    pub platform: Platform,
    /// The only namespace that was listed.
    pub(crate) scope: Option<String>,
    listed: BTreeSet<Kind>,
    pub(crate) services: Vec<Service>,
    pub(crate) slices: Vec<Slice>,
    pub(crate) pods: Vec<Pod>,
    pub(crate) templates: Vec<Pod>,
    /// The nodes' DNS servers, which policies see as a pod.
    pub(crate) dns: Pod,
    pub(crate) policies: Vec<Policy>,
    pub(crate) ingresses: Vec<Ingress>,
    pub(crate) classes: Vec<IngressClass>,
    pub(crate) secrets: Vec<Named>,
    pub(crate) namespaces: Vec<Named>,
    pub(crate) nodes: Vec<Named>,
    pub(crate) callers: Vec<(Kind, Caller)>,
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: PageMeta,
    items: Option<Vec<T>>,
}

#[derive(Deserialize)]
struct PageMeta {
    r#continue: Option<String>,
}

impl Kind {
    /// The kinds that have findings.
    pub const CHECKED: [Self; 5] = [
        Self::Service,
        Self::Ingress,
        Self::NetworkPolicy,
        Self::ClusterNetworkPolicy,
        Self::NodeNetworkPolicy,
    ];
    /// The kinds that tell why a Service has no backend.
    pub const BACKENDS: [Self; 6] = [
        Self::Pod,
        Self::EndpointSlice,
        Self::Deployment,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::CronJob,
    ];
    /// The kinds that make a client call the endpoints of a Service instead of its address.
    pub const CALLERS: [Self; 6] = [
        Self::MutatingWebhookConfiguration,
        Self::ValidatingWebhookConfiguration,
        Self::APIService,
        Self::CustomResourceDefinition,
        Self::TCPRoute,
        Self::UDPRoute,
    ];

    /// The path of its API group, and its plural name.
    pub fn resource(self) -> (&'static str, &'static str) {
        match self {
            Self::Service => ("/api/v1", "services"),
            Self::Pod => ("/api/v1", "pods"),
            Self::Secret => ("/api/v1", "secrets"),
            Self::Namespace => ("/api/v1", "namespaces"),
            Self::Node => ("/api/v1", "nodes"),
            Self::EndpointSlice => ("/apis/discovery.k8s.io/v1", "endpointslices"),
            Self::Deployment => ("/apis/apps/v1", "deployments"),
            Self::StatefulSet => ("/apis/apps/v1", "statefulsets"),
            Self::DaemonSet => ("/apis/apps/v1", "daemonsets"),
            Self::CronJob => ("/apis/batch/v1", "cronjobs"),
            Self::Ingress => ("/apis/networking.k8s.io/v1", "ingresses"),
            Self::IngressClass => ("/apis/networking.k8s.io/v1", "ingressclasses"),
            Self::NetworkPolicy => ("/apis/networking.k8s.io/v1", "networkpolicies"),
            Self::ClusterNetworkPolicy => (
                "/apis/policy.networking.k8s.io/v1alpha2",
                "clusternetworkpolicies",
            ),
            Self::NodeNetworkPolicy => ("/apis/skep.io/v1alpha1", "nodenetworkpolicies"),
            Self::MutatingWebhookConfiguration => (ADMISSION, "mutatingwebhookconfigurations"),
            Self::ValidatingWebhookConfiguration => (ADMISSION, "validatingwebhookconfigurations"),
            Self::APIService => ("/apis/apiregistration.k8s.io/v1", "apiservices"),
            Self::CustomResourceDefinition => {
                ("/apis/apiextensions.k8s.io/v1", "customresourcedefinitions")
            }
            Self::TCPRoute => (GATEWAY, "tcproutes"),
            Self::UDPRoute => (GATEWAY, "udproutes"),
        }
    }

    /// Whether its objects are in namespaces.
    pub fn is_namespaced(self) -> bool {
        !matches!(
            self,
            Self::Namespace
                | Self::Node
                | Self::IngressClass
                | Self::ClusterNetworkPolicy
                | Self::NodeNetworkPolicy
                | Self::MutatingWebhookConfiguration
                | Self::ValidatingWebhookConfiguration
                | Self::APIService
                | Self::CustomResourceDefinition
        )
    }

    /// Whether a CRD defines it, so that a cluster may lack it.
    pub fn is_custom(self) -> bool {
        matches!(
            self,
            Self::ClusterNetworkPolicy | Self::NodeNetworkPolicy | Self::TCPRoute | Self::UDPRoute
        )
    }

    /// Whether a list of metadata is enough.
    pub fn is_metadata_only(self) -> bool {
        matches!(self, Self::Secret | Self::Namespace | Self::Node)
    }
}

impl Cluster {
    /// An empty cluster for the objects of one namespace, or of all.
    pub fn new(namespace: Option<&str>) -> Self {
        let dns = skep_netmodel::dns_server_pod(&[Ipv4Addr::UNSPECIFIED.into()]);
        let dns = serde_json::to_string(&dns).and_then(|json| serde_json::from_str(&json));
        Self {
            scope: namespace.map(str::to_owned),
            dns: dns.expect("the pod is a constant"),
            ..Self::default()
        }
    }

    /// Adds a page of a list, and returns the token of the next. A kind counts as listed after its
    /// last page.
    ///
    /// # Errors
    /// The page is not a JSON list of this kind.
    pub fn add(&mut self, kind: Kind, page: &str) -> Result<Option<String>> {
        let mut workloads = Vec::<Workload>::new();
        let mut policies = Vec::<&RawValue>::new();
        let mut callers = Vec::<Caller>::new();
        let next = match kind {
            Kind::Service => decode(page, &mut self.services),
            Kind::EndpointSlice => decode(page, &mut self.slices),
            Kind::Pod => decode(page, &mut self.pods),
            Kind::Ingress => decode(page, &mut self.ingresses),
            Kind::IngressClass => decode(page, &mut self.classes),
            Kind::Secret => decode(page, &mut self.secrets),
            Kind::Namespace => decode(page, &mut self.namespaces),
            Kind::Node => decode(page, &mut self.nodes),
            Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet | Kind::CronJob => {
                decode(page, &mut workloads)
            }
            Kind::NetworkPolicy | Kind::ClusterNetworkPolicy | Kind::NodeNetworkPolicy => {
                decode(page, &mut policies)
            }
            Kind::MutatingWebhookConfiguration
            | Kind::ValidatingWebhookConfiguration
            | Kind::APIService
            | Kind::CustomResourceDefinition
            | Kind::TCPRoute
            | Kind::UDPRoute => decode(page, &mut callers),
        }?;
        self.callers
            .extend(callers.into_iter().map(|caller| (kind, caller)));
        self.templates.extend(
            workloads
                .into_iter()
                .map(|workload| workload.into_template(kind)),
        );
        for policy in policies {
            self.policies.push(Policy::decode(kind, policy.get())?);
        }
        self.listed.extend(next.is_none().then_some(kind));
        Ok(next)
    }

    /// The kinds that matter to the objects so far, which should be added too.
    pub fn referenced(&self) -> Vec<Kind> {
        let kinds = [
            (Kind::IngressClass, !self.ingresses.is_empty()),
            (
                Kind::Secret,
                self.ingresses
                    .iter()
                    .any(|ingress| !ingress::secrets(ingress).is_empty()),
            ),
            (Kind::Namespace, !self.policies.is_empty()),
            (
                Kind::Node,
                self.scope.is_none()
                    && self
                        .policies
                        .iter()
                        .any(|it| it.kind != Kind::NetworkPolicy),
            ),
        ];
        let may_sleep = self.services.iter().any(|it| it.annotation(IDLE).is_some());
        kinds
            .into_iter()
            .chain(Kind::CALLERS.map(|kind| (kind, may_sleep)))
            .filter_map(|(kind, is_needed)| is_needed.then_some(kind))
            .collect()
    }

    /// The kind, namespace and name of each Service, Ingress and policy.
    pub fn names(&self) -> BTreeSet<(Kind, &str, &str)> {
        let services = self.services.iter().map(|it| (Kind::Service, &it.metadata));
        let others = services.chain(self.policies.iter().map(|it| (it.kind, &it.metadata)));
        let ingresses = self
            .ingresses
            .iter()
            .map(ingress::key)
            .map(|(namespace, name)| (Kind::Ingress, namespace, name));
        others
            .map(|(kind, meta)| (kind, meta.namespace.as_str(), meta.name.as_str()))
            .chain(ingresses)
            .collect()
    }

    /// All findings, the worst first.
    pub fn check(&self, now: Timestamp) -> Vec<Finding> {
        let mut index = Index::new(self, now);
        let exposed = service::check_all(&mut index);
        ingress::check_all(&mut index);
        policy::check_all(&mut index, &exposed);
        index.into_findings()
    }

    /// Whether all objects of a kind are known in a namespace.
    pub(crate) fn knows(&self, kind: Kind, namespace: &str) -> bool {
        self.listed.contains(&kind)
            && (!kind.is_namespaced() || self.scope.as_ref().is_none_or(|it| it == namespace))
    }
}

fn decode<'a, T: Deserialize<'a>>(page: &'a str, all: &mut Vec<T>) -> Result<Option<String>> {
    let Page::<T> { metadata, items } = serde_json::from_str(page)?;
    all.append(&mut items.unwrap_or_default());
    Ok(metadata.r#continue.filter(|token| !token.is_empty()))
}
