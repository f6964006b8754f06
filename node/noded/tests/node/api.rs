//! An API server with one Service, its EndpointSlice, and two pods in one namespace.

use std::net::Ipv4Addr;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, combinators::BoxBody};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::bytes::Bytes;

/// The paths of all watches that were opened, in their order.
static WATCHES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The paths of the watches of all objects that were opened since the last call, sorted.
pub(crate) fn take_watches() -> Vec<String> {
    let mut watches = std::mem::take(&mut *WATCHES.lock());
    watches.sort();
    watches
}

/// The pods' namespace.
const NAMESPACE: &str = "test";

type Answer = Response<BoxBody<Bytes, std::io::Error>>;

/// A client for this API server.
pub(crate) fn client(cluster_ip: Ipv4Addr, pod_ip: Ipv4Addr) -> kube::Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        let answer = answer(&request, cluster_ip, pod_ip);
        async move { Ok::<_, std::io::Error>(answer) }
    });
    kube::Client::new(service, "default")
}

/// The transport of a server that is too old for the network stream.
pub(crate) fn without_stream() -> skep_netstream::Transport {
    let refuse = async |_| {
        Ok(Response::builder()
            .status(StatusCode::FORBIDDEN)
            .body(Default::default())
            .unwrap())
    };
    skep_netstream::Transport::new(tower::service_fn(refuse))
}

fn answer(request: &Request<Body>, cluster_ip: Ipv4Addr, pod_ip: Ipv4Addr) -> Answer {
    let list = match request.uri().path() {
        "/api/v1/services" => list("v1", "ServiceList", &[service(cluster_ip)]),
        "/api/v1/namespaces" => list(
            "v1",
            "NamespaceList",
            &[json!({ "metadata": { "name": NAMESPACE } })],
        ),
        "/api/v1/pods" => list("v1", "PodList", &["a", "b"].map(pod)),
        "/apis/discovery.k8s.io/v1/endpointslices" => {
            list("discovery.k8s.io/v1", "EndpointSliceList", &[slice(pod_ip)])
        }
        "/apis/networking.k8s.io/v1/networkpolicies" => {
            list("networking.k8s.io/v1", "NetworkPolicyList", &[])
        }
        "/api/v1/nodes" if request.method() == http::Method::GET => list("v1", "NodeList", &[]),
        _ => {
            let status = json!({
                "kind": "Status",
                "apiVersion": "v1",
                "status": "Failure",
                "code": 503,
                "reason": "ServiceUnavailable",
                "message": "not served",
            });
            return respond(StatusCode::SERVICE_UNAVAILABLE, &status);
        }
    };
    if let Some(query) = request
        .uri()
        .query()
        .filter(|query| query.contains("watch="))
    {
        if !query.contains("fieldSelector=") {
            WATCHES.lock().push(request.uri().path().to_owned());
        }
        // Nothing ever changes.
        let body = http_body_util::StreamBody::new(futures::stream::pending::<
            Result<_, std::io::Error>,
        >());
        return Response::new(body.boxed());
    }
    respond(StatusCode::OK, &list)
}

fn respond(status: StatusCode, value: &Value) -> Answer {
    let body = Full::new(Bytes::from(value.to_string()))
        .map_err(|never| match never {})
        .boxed();
    Response::builder()
        .status(status)
        .header("content-type", "application/json")
        .body(body)
        .unwrap()
}

fn list(version: &str, kind: &str, items: &[Value]) -> Value {
    json!({
        "apiVersion": version,
        "kind": kind,
        "metadata": { "resourceVersion": "7" },
        "items": items,
    })
}

fn pod(name: &str) -> Value {
    json!({
        "metadata": { "name": name, "namespace": NAMESPACE, "resourceVersion": "4" },
        "spec": { "nodeName": "a-node", "containers": [] },
    })
}

fn service(cluster_ip: Ipv4Addr) -> Value {
    json!({
        "metadata": { "name": "web", "namespace": "default", "resourceVersion": "5" },
        "spec": { "type": "ClusterIP", "clusterIP": cluster_ip, "clusterIPs": [cluster_ip],
            "ports": [{ "name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080 }] },
    })
}

fn slice(pod_ip: Ipv4Addr) -> Value {
    json!({
        "metadata": {
            "name": "web-x",
            "namespace": "default",
            "resourceVersion": "6",
            "labels": { "kubernetes.io/service-name": "web" },
        },
        "addressType": "IPv4",
        "endpoints": [{
            "addresses": [pod_ip],
            "conditions": { "ready": true, "serving": true, "terminating": false },
        }],
        "ports": [{ "name": "http", "port": 8080, "protocol": "TCP" }],
    })
}
