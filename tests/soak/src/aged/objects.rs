//! The objects that fill a node's tables. All that come and go have the label `app=churn`.

use std::ops::Range;

use serde_json::{Value, json};

use crate::workload::PORT;

/// More ports than the small maps have entries.
pub(super) const PORTS: Range<u16> = 1..13;
/// The maximum length of the lists in a ClusterNetworkPolicy.
pub(super) const LIST_LEN: usize = 25;

pub(super) fn lasting() -> [Value; 2] {
    let account = json!({"name": "default", "namespace": "churn"});
    [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "churn"}}),
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": account}),
    ]
}

/// A Service with `scale` ports, a policy with as many peers, and the nodes of [`remote_pods`].
pub(super) fn large(scale: u8) -> Vec<Value> {
    let ports = 1..u16::from(scale) + 1;
    let mut large = balanced(
        service("large", "LoadBalancer", "TCP", ports.clone()),
        "maglev",
    );
    large["spec"]["loadBalancerSourceRanges"] = json!(["192.0.2.0/24"]);
    large["spec"]["allocateLoadBalancerNodePorts"] = json!(false);
    let blocks =
        (0..scale).map(|n| json!({"ipBlock": {"cidr": format!("203.0.113.{}/32", 2 * n)}}));
    let pods = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "churn"}}});
    let mut policy = policy(&[json!({"from": blocks.chain([pods]).collect::<Vec<_>>()})]);
    policy["metadata"]["namespace"] = json!("default");
    nodes(0..scale / 4)
        .chain([pool(), slice("large", ports, 1..3), large, policy])
        .collect()
}

/// Nodes that have no daemon.
pub(super) fn nodes(numbers: Range<u8>) -> impl Iterator<Item = Value> {
    numbers.map(|n| {
        let mut node = object(
            "v1",
            "Node",
            &format!("remote-{n}"),
            json!({"podCIDR": format!("10.42.1{n:02}.0/29")}),
        );
        node["status"] =
            json!({"addresses": [{"type": "InternalIP", "address": format!("198.18.0.1{n:02}")}]});
        node
    })
}

/// Pods on nodes that have no daemon.
pub(super) fn remote_pods(count: u8) -> Vec<Value> {
    let remote = |n| {
        let name = format!("remote-{n}");
        let ip = format!("10.42.1{n:02}.1");
        let mut pod = pod(&name, &name);
        pod["status"] = json!({"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]});
        pod
    };
    (0..count).map(remote).collect()
}

/// Services for the local pods, and policies that select them.
pub(super) fn for_traffic() -> Vec<Value> {
    let mut sticky = service("sticky", "NodePort", "UDP", 1..3);
    sticky["spec"]["sessionAffinity"] = json!("ClientIP");
    sticky["spec"]["ports"][0]["targetPort"] = json!(1);
    let by = |algorithm| balanced(service(algorithm, "ClusterIP", "TCP", PORTS), algorithm);
    let mut all = vec![sticky, by("round-robin"), by("least-connections")];
    for service in &mut all {
        service["spec"]["selector"] = json!({"app": "churn"});
    }
    let rule = |port| json!({"ports": [{"port": port, "protocol": "UDP"}, {"port": port}]});
    all.push(policy(&PORTS.chain([PORT]).map(rule).collect::<Vec<_>>()));
    let names = json!({
        "tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
        "egress": [{"action": "Accept", "to": [{"domainNames": ["*.allowed.test"]}]}],
    });
    all.push(object(
        "policy.networking.k8s.io/v1alpha2",
        "ClusterNetworkPolicy",
        "names",
        names,
    ));
    all
}

/// A policy whose rules each have as many domain names as fit.
pub(super) fn domains(name: &str, rules: usize) -> Value {
    let names: Vec<_> = (0..rules * LIST_LEN.pow(2))
        .map(|n| format!("{name}-{n}.test"))
        .collect();
    let peers: Vec<_> = names
        .chunks(LIST_LEN)
        .map(|names| json!({"domainNames": names}))
        .collect();
    let egress: Vec<_> = peers
        .chunks(LIST_LEN)
        .map(|to| json!({"action": "Accept", "to": to}))
        .collect();
    let pods = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "echo-3"}}});
    let spec = json!({"tier": "Admin", "priority": 1, "subject": {"pods": pods}, "egress": egress});
    object(
        "policy.networking.k8s.io/v1alpha2",
        "ClusterNetworkPolicy",
        name,
        spec,
    )
}

/// Load balancers whose addresses the node announces, one more than their pool has.
pub(super) fn announced() -> Vec<Value> {
    let services = (0..5).map(|n| {
        let mut service = service(&format!("announced-{n}"), "LoadBalancer", "TCP", 1..2);
        service["spec"]["selector"] = json!({"app": "churn"});
        service
    });
    services
        .chain([
            pool(),
            object("skep.io/v1alpha1", "L2Announcement", "all", json!({})),
        ])
        .collect()
}

/// A Deployment without pods, and the Service that wakes it. Policies deny its UDP port.
pub(super) fn sleeper(node: &str) -> [Value; 3] {
    let labels = json!({"app": "churn"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod("", node)["spec"]});
    let mut spec =
        json!({"replicas": 0, "selector": {"matchLabels": labels}, "template": template});
    spec["template"]["spec"]["containers"][0]["readinessProbe"] =
        json!({"tcpSocket": {"port": PORT}, "periodSeconds": 1});
    let mut service = service("sleeper", "ClusterIP", "TCP", 1..3);
    service["spec"]["selector"] = labels;
    service["spec"]["ports"][1]["protocol"] = json!("UDP");
    service["metadata"]["annotations"] = json!({
        "service.skep.io/idle-seconds": "1",
        "service.skep.io/scale-target": "deployment/sleeper",
    });
    [
        policy(&[json!({"ports": [{"port": PORT}]})]),
        object("apps/v1", "Deployment", "sleeper", spec),
        service,
    ]
}

pub(super) fn egress_address() -> Value {
    object(
        "skep.io/v1alpha1",
        "EgressAddress",
        "churn",
        json!({"addresses": ["198.18.0.40"], "namespaces": ["churn"]}),
    )
}

pub(super) fn pod(name: &str, node: &str) -> Value {
    let container =
        json!({"name": "echo", "image": "skep-echo:v1", "args": ["serve", "--drain-ms=0"]});
    object(
        "v1",
        "Pod",
        name,
        json!({"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [container]}),
    )
}

pub(super) fn service(name: &str, kind: &str, protocol: &str, ports: Range<u16>) -> Value {
    let port = |port| {
        json!({
            "name": format!("p{port}"),
            "port": port,
            "protocol": protocol,
            "targetPort": PORT,
        })
    };
    object(
        "v1",
        "Service",
        name,
        json!({"type": kind, "ports": ports.map(port).collect::<Vec<_>>()}),
    )
}

pub(super) fn balanced(mut service: Value, algorithm: &str) -> Value {
    service["metadata"]["annotations"] = json!({"service.skep.io/lb-algorithm": algorithm});
    service
}

/// Backends outside the cluster.
pub(super) fn slice(service: &str, ports: Range<u16>, hosts: Range<u8>) -> Value {
    let labels = json!({"app": "churn", "kubernetes.io/service-name": service});
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "addressType": "IPv4",
        "metadata": {"name": service, "namespace": "churn", "labels": labels},
        "ports": ports.map(
            |port| json!({"name": format!("p{port}"), "port": port})
        ).collect::<Vec<_>>(),
        "endpoints": hosts.map(
            |host| json!({"addresses": [format!("198.19.0.{host}")]})
        ).collect::<Vec<_>>(),
    })
}

fn pool() -> Value {
    object(
        "skep.io/v1alpha1",
        "LoadBalancerIPPool",
        "pool",
        json!({"addresses": ["198.18.0.16-198.18.0.19"]}),
    )
}

fn policy(rules: &[Value]) -> Value {
    object(
        "networking.k8s.io/v1",
        "NetworkPolicy",
        "churn",
        json!({"podSelector": {}, "ingress": rules}),
    )
}

/// kubectl removes the namespace of a cluster-scoped object.
fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    let metadata = json!({"name": name, "namespace": "churn", "labels": {"app": "churn"}});
    let mut object = json!({"apiVersion": version, "kind": kind, "metadata": metadata});
    object["spec"] = spec;
    object
}
