//! The two namespaces of a run, with their pods, Services and Ingresses.

use anyhow::{Context, Result};
use http::Method;
use serde_json::{Value, json};
use skep_testkit::Netns;
use skep_testkit::cluster::{Cluster, kubeconfig};

use super::case::Case;
use super::client::{answering_pod, exchange};
use super::cpu;
use crate::api::{Api, MERGE_PATCH, eventually};
use crate::namespace::{Namespace, RUNNING_PODS_MAX, TENANT};
use crate::neighbor::{NAME as NEIGHBOR, NAMESPACE as NEIGHBOR_PATH};
use crate::schema::{Kind, Schemas};

/// The tenant's namespace.
pub(super) const NAMESPACE: &str = "costly";
pub(super) const INGRESS_PORT: u16 = 80;
const NETWORKING: &str = "/apis/networking.k8s.io/v1/namespaces";

pub(super) struct Stage {
    pub(super) schemas: Schemas,
    pub(super) admin: Api,
    pub(super) tenant: Api,
    pub(super) neighbor: Api,
    /// A host outside the cluster.
    pub(super) outside: Netns,
    /// One of the neighbor's pods.
    pub(super) pod: Netns,
    /// The node port of the neighbor's Service `moving`, which selects the pod `a` or `b`.
    pub(super) moving_port: u16,
    /// The node port of the tenant's Gateway.
    gateway_port: u16,
}

impl Stage {
    pub(super) fn create(cluster: &Cluster, name: &str) -> Result<Self> {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(async {
                let admin = Api::open(&kubeconfig(name)).await?;
                let outside = Netns::existing(cluster.outside.name());
                let tenant = admin.new_user(TENANT).await?;
                let neighbor = admin.new_user(NEIGHBOR).await?;
                // The Ingresses must claim port 80 before the tenant's Gateway.
                let (moving_port, pod) = create_neighbor(&admin, &outside).await?;
                let gateway_port = create_tenant(&admin).await?;
                let schemas = Schemas::discover(&admin).await?;
                Ok(Self {
                    schemas,
                    admin,
                    tenant,
                    neighbor,
                    outside,
                    pod,
                    moving_port,
                    gateway_port,
                })
            })
    }

    pub(super) fn kind(&self, case: &Case) -> Result<&Kind> {
        let mut kinds = self
            .schemas
            .kinds
            .iter()
            .filter(|kind| case.object["apiVersion"] == kind.api_version);
        let kind = kinds.find(|kind| kind.examples.contains_key(&case.example));
        kind.with_context(|| format!("examples.yaml has no {}", case.example))
    }

    /// Sends an HTTP request to the port that serves a case. Returns the status, or 0 without one.
    pub(super) fn request(&self, case: &Case, request: &str) -> Result<u16> {
        let port = if case.object["kind"] == "Ingress" {
            INGRESS_PORT
        } else {
            self.gateway_port
        };
        self.outside
            .enter(|| exchange(port, request).map_or(0, |(status, _)| status))
    }
}

/// A pod with an identity of its own, which answers with its name.
pub(super) fn pod(name: &str, release: &str) -> Value {
    let args = ["serve", "--drain-ms=0", "--pod", name, "--release", release];
    let spec = json!({"containers": [{"name": "echo", "image": "skep-echo:v1", "args": args}]});
    json!({"metadata": {"name": name, "labels": {"app": "web", "pod": name}}, "spec": spec})
}

pub(super) fn is_ready(pod: &Value) -> bool {
    pod["status"]["containerStatuses"][0]["ready"] == true
}

async fn create_neighbor(admin: &Api, outside: &Netns) -> Result<(u16, Netns)> {
    admin.grant(NEIGHBOR, "edit", NEIGHBOR).await?;
    let account = format!("{NEIGHBOR_PATH}/serviceaccounts/default");
    eventually("the default ServiceAccount", async || {
        Ok(admin.get(&account).await.is_ok())
    })
    .await?;
    // With a policy, a new pod has to wait for the node's policy tables.
    let rules = json!([{"ports": [{"port": 8080}]}, {"from": [{"podSelector": {}}]}]);
    let policy =
        json!({"metadata": {"name": "web"}, "spec": {"podSelector": {}, "ingress": rules}});
    admin
        .create(&format!("{NETWORKING}/{NEIGHBOR}/networkpolicies"), &policy)
        .await?;
    let marker = format!("{:032x}", rand::random::<u128>());
    start_pods(admin, NEIGHBOR, &[pod("a", &marker), pod("b", "v1")]).await?;
    for name in ["steady", "moving"] {
        let spec = json!({
            "type": "NodePort",
            "selector": {"pod": "a"},
            "ports": [{"port": 80, "targetPort": 8080}],
        });
        admin
            .create(
                &format!("{NEIGHBOR_PATH}/services"),
                &json!({"metadata": {"name": name}, "spec": spec}),
            )
            .await?;
        let host = format!("{name}.{NEIGHBOR}.example");
        create_ingress(admin, NEIGHBOR, name, &host).await?;
        eventually(&host, async || {
            outside.enter(|| answering_pod(INGRESS_PORT, &host).is_ok())
        })
        .await?;
    }
    let has_marker = |pid: &u32| {
        std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains(&marker))
    };
    let pid = cpu::ids("/proc")
        .into_iter()
        .find(has_marker)
        .context("the neighbor's pod has no process")?;
    let port = node_port(
        &admin
            .get(&format!("{NEIGHBOR_PATH}/services/moving"))
            .await?,
    );
    Ok((
        port.context("the Service has no node port")?,
        Netns::existing(&format!("/proc/{pid}/ns/net")),
    ))
}

async fn create_tenant(admin: &Api) -> Result<u16> {
    // The role `edit` does not cover the Gateway API unless an administrator adds it.
    let plurals = "gateways listenersets httproutes grpcroutes tlsroutes tcproutes udproutes backendtlspolicies";
    let role = json!({
        "metadata": {
            "name": "routes",
            "labels": {"rbac.authorization.k8s.io/aggregate-to-edit": "true"},
        },
        "rules": [{
            "apiGroups": ["gateway.networking.k8s.io"],
            "resources": Vec::from_iter(plurals.split(' ')),
            "verbs": ["*"],
        }],
    });
    admin
        .create("/apis/rbac.authorization.k8s.io/v1/clusterroles", &role)
        .await?;
    Namespace::create(admin, NAMESPACE.to_owned(), true, false).await?;
    let services = format!("/api/v1/namespaces/{NAMESPACE}/services");
    let web = json!({
        "spec": {
            "selector": {"app": "web"},
            "ports": [{"name": "n0", "port": 80, "targetPort": 8080}],
        },
    });
    admin
        .expect_success(
            Method::PATCH,
            &format!("{services}/web"),
            MERGE_PATCH,
            web.to_string().into(),
        )
        .await?;
    // The main Ingress of canaries.
    create_ingress(admin, NAMESPACE, "web", &format!("{NAMESPACE}.test")).await?;
    // One pod of the quota is left for the search.
    let pods: Vec<_> = (1..RUNNING_PODS_MAX)
        .map(|number| pod(&format!("n{number}"), "v1"))
        .collect();
    start_pods(admin, NAMESPACE, &pods).await?;
    let mut port = None;
    let has_port = async || {
        port = admin.get(&services).await?["items"]
            .as_array()
            .into_iter()
            .flatten()
            .find_map(node_port);
        Ok(port.is_some())
    };
    eventually("the Gateway's Service", has_port).await?;
    port.context("the Gateway has no node port")
}

async fn start_pods(admin: &Api, namespace: &str, pods: &[Value]) -> Result<()> {
    let path = format!("/api/v1/namespaces/{namespace}/pods");
    for pod in pods {
        // A new quota refuses pods until it has a status.
        eventually("the creation of a pod", async || {
            Ok(admin.create(&path, pod).await.is_ok())
        })
        .await?;
    }
    let are_ready = async || {
        Ok(admin.get(&path).await?["items"]
            .as_array()
            .into_iter()
            .flatten()
            .all(is_ready))
    };
    eventually(&format!("the pods of {namespace}"), are_ready).await
}

async fn create_ingress(admin: &Api, namespace: &str, service: &str, host: &str) -> Result<Value> {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let rule = json!({
        "host": host,
        "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]},
    });
    let ingress = json!({
        "metadata": {"name": service},
        "spec": {"ingressClassName": "skep", "rules": [rule]},
    });
    admin
        .create(&format!("{NETWORKING}/{namespace}/ingresses"), &ingress)
        .await
}

/// The node port for a Service's port 80.
fn node_port(service: &Value) -> Option<u16> {
    service["spec"]["ports"]
        .as_array()?
        .iter()
        .find(|port| port["port"] == 80)?["nodePort"]
        .as_u64()?
        .try_into()
        .ok()
}
