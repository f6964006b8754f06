//! The default objects of a cluster.

mod api_services;
mod flow_control;
mod policy;
mod restore;

use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::networking::v1::{ServiceCIDR, ServiceCIDRSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_rbac::Repair;
use skep_registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::object::{Served, decode};
use crate::options::{Error, Options};
use crate::response::status::ApiError;
use crate::storage::Target;
use crate::storage::pools::DEFAULT_SERVICE_CIDR;
use crate::write::{self, WriteOptions, Writer};

pub(crate) use self::api_services::{ensure_api_services, ensure_api_services_at_start};
pub(crate) use self::policy::ensure_policy;
use self::restore::ensure_all;

const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];

/// Priority classes for pods that the cluster itself needs.
const PRIORITIES: [(&str, i32, &str); 2] = [
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
];

/// How often deleted or changed objects are restored. Upstream uses the same interval.
const INTERVAL: Duration = Duration::from_secs(10);

/// Starts the task that calls [`ensure`] periodically.
pub(crate) fn start(
    writer: &Arc<Writer>,
    registry: &Arc<Registry>,
    options: &Options,
    stop: &CancellationToken,
) {
    let writer = Arc::clone(writer);
    let registry = Arc::clone(registry);
    let options = options.clone();
    crate::task::spawn("bootstrap", stop, move || {
        run(Arc::clone(&writer), Arc::clone(&registry), options.clone())
    });
}

async fn run(writer: Arc<Writer>, registry: Arc<Registry>, options: Options) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = ensure(&writer, &registry, &options).await {
            tracing::warn!(%error, "failed to restore default objects; retrying");
        }
    }
}

/// Creates the system namespaces, priority classes, flow schemas and priority levels, the service
/// address range, and an APIService for each served version. If an address is advertised, also
/// creates the Service `kubernetes` and those of the component ports, and if there is one for DNS,
/// the Service `kube-dns`.
pub(crate) async fn ensure(
    writer: &Writer,
    registry: &Arc<Registry>,
    options: &Options,
) -> Result<(), Error> {
    for name in NAMESPACES {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        ensure_object(writer, registry, ("", "namespaces"), &object).await?;
    }
    for (name, value, description) in PRIORITIES {
        let object = json!({
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": {"name": name},
            "value": value,
            "description": description,
        });
        ensure_object(
            writer,
            registry,
            ("scheduling.k8s.io", "priorityclasses"),
            &object,
        )
        .await?;
    }
    ensure_all(
        writer,
        registry,
        vec![service_cidr(options)],
        repair_service_cidr,
    )
    .await?;
    flow_control::ensure(writer, registry).await?;
    ensure_api_services(writer).await?;
    if let Some(address) = options.dns_address
        && let Err(error) =
            ensure_object(writer, registry, ("", "services"), &dns_service(address)).await
    {
        // In an older cluster, another Service may have the address.
        tracing::warn!(%address, %error, "failed to create Service kube-dns");
    }
    let Some(address) = options.advertise else {
        return Ok(());
    };
    for port in &options.component_ports {
        if let Err(error) =
            ensure_object(writer, registry, ("", "services"), &port.manifest()).await
        {
            tracing::warn!(
                service = port.service,
                %error,
                "failed to create the Service for metrics"
            );
        }
    }
    ensure_object(
        writer,
        registry,
        ("", "services"),
        &service(options, address),
    )
    .await
}

fn service_cidr(options: &Options) -> ServiceCIDR {
    let cidrs = options
        .service_cidrs
        .iter()
        .map(|range| range.trunc().to_string())
        .collect();
    ServiceCIDR {
        metadata: ObjectMeta {
            name: Some(DEFAULT_SERVICE_CIDR.to_owned()),
            ..ObjectMeta::default()
        },
        spec: Some(ServiceCIDRSpec { cidrs: Some(cidrs) }),
        status: None,
    }
}

/// An older cluster keeps its ranges, but can get one of the other family.
fn repair_service_cidr(current: &ServiceCIDR, wanted: &ServiceCIDR) -> Repair<ServiceCIDR> {
    let cidrs = |object: &ServiceCIDR| {
        object
            .spec
            .clone()
            .and_then(|spec| spec.cidrs)
            .unwrap_or_default()
    };
    match (cidrs(current).as_slice(), cidrs(wanted).as_slice()) {
        ([one], [first, _]) if one == first => Repair::Update(ServiceCIDR {
            spec: wanted.spec.clone(),
            ..current.clone()
        }),
        _ => Repair::Nothing,
    }
}

fn service(options: &Options, address: SocketAddr) -> Value {
    // By convention the API server has the first address of the range. An older cluster keeps the
    // range that it started with.
    let cluster_ip = options.service_cidrs.first().and_then(own_address);
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"component": "apiserver", "provider": "kubernetes"},
        },
        "spec": {
            "clusterIP": cluster_ip,
            "ports": [{
                "name": "https",
                "port": 443,
                "protocol": "TCP",
                "targetPort": address.port(),
            }],
            "sessionAffinity": "None",
            "type": "ClusterIP",
        },
    })
}

/// The Service for the DNS server on every node (ADR 73). Clients look it up by this name.
fn dns_service(address: IpAddr) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "kube-dns",
            "namespace": "kube-system",
            "labels": {
                "k8s-app": "kube-dns",
                "kubernetes.io/cluster-service": "true",
                "kubernetes.io/name": "Skep",
            },
        },
        "spec": {
            "clusterIP": address,
            "ports": [
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            ],
            "sessionAffinity": "None",
            "type": "ClusterIP",
        },
    })
}

/// The API server's address in a range: the first host address.
#[must_use]
pub fn own_address(range: &ipnet::IpNet) -> Option<IpAddr> {
    // In IPv6, the first address is the subnet-router anycast address.
    range
        .hosts()
        .find(|address| *address != range.network() || range.prefix_len() == range.max_prefix_len())
}

/// The address of cluster DNS in a range: by convention the tenth host address.
#[must_use]
pub fn dns_address(range: &ipnet::IpNet) -> Option<IpAddr> {
    range
        .hosts()
        .filter(|address| *address != range.network())
        .nth(9)
}

/// Creates an object unless it exists. Does nothing if the registry lacks the resource.
async fn ensure_object(
    writer: &Writer,
    registry: &Arc<Registry>,
    (group, plural): (&'static str, &'static str),
    object: &Value,
) -> Result<(), Error> {
    let Some(served) = Served::find(registry, group, "v1", plural) else {
        return Ok(());
    };
    let text = |pointer: &str| {
        object
            .pointer(pointer)
            .and_then(Value::as_str)
            .map(str::to_owned)
    };
    let target = Target {
        namespace: text("/metadata/namespace"),
        name: text("/metadata/name").unwrap_or_default(),
        served,
    };
    let done = ensure_target(writer, &target, object).await;
    done.map_err(|error| Error::Bootstrap {
        kind: plural,
        name: target.name.clone(),
        reason: error.to_string(),
    })
}

async fn ensure_target(writer: &Writer, target: &Target, object: &Value) -> Result<(), ApiError> {
    let bytes = object.to_string();
    let decoded = decode(&target.served, bytes.as_bytes())
        .ok_or_else(|| ApiError::internal(&"unexpected object type"))?;
    let options = WriteOptions::by_server();
    match writer.storage.current(target).await {
        Ok(_) => Ok(()),
        Err(error) if error.code() == http::StatusCode::NOT_FOUND => {
            let namespace = target.namespace.as_deref();
            match write::create(writer, &options, &target.served, namespace, decoded).await {
                // Another server created it first.
                Err(error) if error.code() == http::StatusCode::CONFLICT => Ok(()),
                created => created.map(|_| ()),
            }
        }
        Err(error) => Err(error),
    }
}
