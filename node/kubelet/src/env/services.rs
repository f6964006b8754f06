//! Service links: the environment variables that announce Services to containers.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use serde::{Deserialize, Serialize};
use skep_informer::{Events, Index, Informer};
use tokio::sync::watch;

/// The environment variables for the Services of a pod's namespace. Beyond the limit, the pod gets
/// only those of the Service `kubernetes`, and an Event.
#[doc(alias = "limit")]
pub(super) const VARIABLES_MAX: usize = 1_000;
/// A Service with one port sets this many. More ports, and names of ports, add to it.
const VARIABLES_PER_SERVICE_MIN: usize = 7;

/// The API server's Service. Every container gets its variables.
const KUBERNETES: &str = "kubernetes";

/// The Services of the cluster.
pub(crate) struct Services {
    all: Informer<Service>,
    /// The Services that set variables.
    by_namespace: Index<Service>,
    /// Whether the initial list of Services has arrived.
    listed: watch::Sender<bool>,
}

/// The variables that a pod gets.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServiceLinks {
    pub(crate) variables: BTreeMap<String, String>,
    /// The pod wants the variables of its namespace, but there are too many.
    pub(crate) omitted: bool,
}

impl Services {
    pub(crate) fn new(all: Informer<Service>) -> Self {
        let keys = |service: &Service| {
            frontend(service)
                .and(service.metadata.namespace.clone())
                .into_iter()
                .collect()
        };
        Self {
            by_namespace: all.index("service-links", keys),
            all,
            listed: watch::Sender::new(false),
        }
    }

    /// Keeps the Services up to date until the watch ends.
    pub(crate) async fn follow(&self, mut events: Events<Service>) {
        let mut missing = HashSet::new();
        while let Some(event) = events.next().await {
            match event {
                Event::Init => missing = self.all.names().into_iter().collect(),
                Event::InitApply(service) | Event::Apply(service) => {
                    missing.remove(&(service.namespace().unwrap_or_default(), service.name_any()));
                    self.all.record(trim(&service));
                }
                Event::Delete(service) => self.all.forget(&service),
                Event::InitDone => {
                    for (namespace, name) in std::mem::take(&mut missing) {
                        self.all
                            .get(&namespace, &name)
                            .iter()
                            .for_each(|service| self.all.forget(service));
                    }
                    self.listed.send_replace(true);
                }
            }
        }
    }

    pub(crate) fn is_listed(&self) -> bool {
        *self.listed.borrow()
    }

    /// Waits for the initial list of Services.
    pub(crate) async fn synced(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self.listed.subscribe().wait_for(|listed| *listed).await;
    }

    /// The variables for a pod of `namespace`; `enabled` is its `enableServiceLinks`.
    pub(crate) fn links(&self, namespace: &str, enabled: bool) -> ServiceLinks {
        // The number of Services alone rules out most large namespaces, without reading any of
        // them.
        if enabled && self.by_namespace.len(namespace) * VARIABLES_PER_SERVICE_MIN <= VARIABLES_MAX
        {
            let services = self.by_namespace.get(namespace);
            let ports: usize = services
                .iter()
                .filter_map(|service| Some(frontend(service)?.1.len()))
                .sum();
            let variables = (ports <= VARIABLES_MAX).then(|| self.variables(services));
            if let Some(variables) = variables.filter(|variables| variables.len() <= VARIABLES_MAX)
            {
                return ServiceLinks {
                    variables,
                    omitted: false,
                };
            }
        }
        ServiceLinks {
            variables: self.variables(Vec::new()),
            omitted: enabled,
        }
    }

    /// The variables of `services`, and those of the API server's Service unless `services` has one
    /// of that name.
    fn variables(&self, mut services: Vec<Arc<Service>>) -> BTreeMap<String, String> {
        if services
            .iter()
            .all(|service| service.metadata.name.as_deref() != Some(KUBERNETES))
        {
            services.extend(self.all.get("default", KUBERNETES));
        }
        let mut variables = BTreeMap::new();
        services
            .iter()
            .for_each(|service| add(&mut variables, service));
        variables
    }
}

/// The fields that set variables.
fn trim(service: &Service) -> Service {
    let ObjectMeta {
        namespace,
        name,
        uid,
        resource_version,
        ..
    } = service.metadata.clone();
    let spec = service.spec.as_ref().map(|spec| ServiceSpec {
        cluster_ip: spec.cluster_ip.clone(),
        ports: spec.ports.clone(),
        ..ServiceSpec::default()
    });
    let metadata = ObjectMeta {
        namespace,
        name,
        uid,
        resource_version,
        ..ObjectMeta::default()
    };
    Service {
        metadata,
        spec,
        status: None,
    }
}

/// A Service's address and ports. `None` if it sets no variables.
fn frontend(service: &Service) -> Option<(&str, &[ServicePort])> {
    let spec = service.spec.as_ref()?;
    let ip = spec
        .cluster_ip
        .as_deref()
        .filter(|ip| !ip.is_empty() && *ip != "None")?;
    let ports = spec.ports.as_deref().filter(|ports| !ports.is_empty())?;
    Some((ip, ports))
}

fn add(vars: &mut BTreeMap<String, String>, service: &Service) {
    let Some((ip, ports)) = frontend(service) else {
        return;
    };
    let prefix = service
        .metadata
        .name
        .as_deref()
        .unwrap_or_default()
        .replace('-', "_")
        .to_uppercase();
    vars.insert(format!("{prefix}_SERVICE_HOST"), ip.to_owned());
    vars.insert(format!("{prefix}_SERVICE_PORT"), ports[0].port.to_string());
    let host = if ip.contains(':') {
        format!("[{ip}]")
    } else {
        ip.to_owned()
    };
    for (index, port) in ports.iter().enumerate() {
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            let port_name = port_name.replace('-', "_").to_uppercase();
            vars.insert(
                format!("{prefix}_SERVICE_PORT_{port_name}"),
                port.port.to_string(),
            );
        }
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let url = format!("{}://{host}:{}", protocol.to_lowercase(), port.port);
        let stem = format!("{prefix}_PORT_{}_{protocol}", port.port);
        if index == 0 {
            vars.insert(format!("{prefix}_PORT"), url.clone());
        }
        vars.insert(format!("{stem}_PROTO"), protocol.to_lowercase());
        vars.insert(format!("{stem}_PORT"), port.port.to_string());
        vars.insert(format!("{stem}_ADDR"), ip.to_owned());
        vars.insert(stem, url);
    }
}
