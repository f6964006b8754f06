//! Cloud providers: a plugin, and an external cloud-controller-manager.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::Result;
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::wait_until;

/// A fake cloud, backed by a directory.
const PLUGIN: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
read -r request
field() { echo "$request" | grep -o "\"$1\":\"[^\"]*" | head -n 1 | cut -d '"' -f 4; }
case $1 in
GetCapabilities) echo '{"instances": true, "routes": true, "loadBalancers": true}' ;;
GetInstance) cat "machine-$(field name)" ;;
ListRoutes) echo "{\"routes\": [$(cat route-* | paste -s -d ,)]}" ;;
CreateRoute) echo "$request" > "route-$(field name)" ;;
DeleteRoute) rm -f "route-$(field name)" ;;
EnsureLoadBalancer)
    if [ -e full ]; then echo "the quota is used up" >&2; exit 1; fi
    echo "$request" > "balancer-$(field name)"
    echo '{"ingress": [{"hostname": "lb.cloud.test"}]}' ;;
DeleteLoadBalancer) rm -f "balancer-$(field name)" ;;
esac
"#;

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: web}\n\
                       spec: {type: LoadBalancer, ports: [{port: 80, nodePort: 30080}]}";
const HINTED: &str = "
apiVersion: v1
kind: Service
metadata: {name: near}
spec: {ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: near, labels: {kubernetes.io/service-name: near}}
addressType: IPv4
ports: [{port: 80}]
endpoints:
- {addresses: [192.0.2.21], hints: {forZones: [{name: north}]}}
- {addresses: [192.0.2.22], hints: {forZones: [{name: south}]}}
";

const NODE: &str = r"jsonpath={.spec.providerID} {.metadata.labels.topology\.kubernetes\.io/zone} {.status.addresses[*].type} [{.spec.taints[*].key}]";

#[test]
fn a_plugin_gives_machines_routes_and_load_balancers() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = |name: &str| dir.path().join(name);
    let holds = |name: &str, text: &str| {
        wait_until(&format!("{name} to have {text}"), WITHIN, || {
            Ok(fs::read_to_string(file(name))
                .unwrap_or_else(|_| "nothing".to_owned())
                .contains(text))
        })
    };
    fs::write(file("plugin"), PLUGIN)?;
    fs::set_permissions(file("plugin"), fs::Permissions::from_mode(0o755))?;
    let machine = r#"{"providerId": "test://1", "zone": "north", "addresses": [{"type": "ExternalIP", "address": "192.0.2.1"}]}"#;
    fs::write(file("machine-e2e-cloud"), machine)?;
    fs::write(
        file("route-stale"),
        "{\"destination\": \"10.42.99.0/24\", \"node\": {\"name\": \"stale\"}}\n",
    )?;
    let plugin = format!("--cloud-plugin={}", file("plugin").display());
    let test = TestCluster::start_with("e2e-cloud", &["--cloud-provider=external", &plugin])?;
    test.wait_for(&["node", "e2e-cloud", "-o", NODE], |it| {
        it == "test://1 north InternalIP ExternalIP Hostname []"
    })?;
    holds("route-e2e-cloud", "10.42.0.0/24")?;
    holds("route-stale", "nothing")?;
    let routed = "jsonpath={.status.conditions[?(@.type=='NetworkUnavailable')].status}";
    test.wait_for(&["node", "e2e-cloud", "-o", routed], |status| {
        status == "False"
    })?;

    fs::write(file("full"), "")?;
    test.apply(SERVICE)?;
    test.wait_for(&["events", "-o", "jsonpath={.items[*].message}"], |text| {
        text.contains("the quota is used up")
    })?;
    fs::remove_file(file("full"))?;
    let address = [
        "service",
        "web",
        "-o",
        "jsonpath={.status.loadBalancer.ingress[*].hostname}",
    ];
    test.wait_for(&address, |name| name == "lb.cloud.test")?;
    holds("balancer-web", r#""nodePort":30080"#)?;

    // A machine is added, shut down and deleted.
    fs::write(
        file("machine-other"),
        r#"{"providerId": "test://2", "shutDown": true}"#,
    )?;
    test.apply(
        "apiVersion: v1\nkind: Node\nmetadata: {name: other}\nspec: {providerID: 'test://2'}",
    )?;
    test.wait_for(&["node", "other", "-o", NODE], |text| {
        text.contains("node.cloudprovider.kubernetes.io/shutdown")
    })?;
    holds("route-other", "10.42.1.0/24")?;
    holds("balancer-web", "test://2")?;
    fs::write(file("machine-other"), r#"{"gone": true}"#)?;
    test.wait_for(&["nodes", "-o", "name"], |names| !names.contains("other"))?;
    holds("route-other", "nothing")?;

    test.cluster
        .kubectl(&["delete", "service", "web", "--timeout=60s"])?;
    assert!(
        !file("balancer-web").exists(),
        "the load balancer goes before its Service"
    );
    Ok(())
}

/// `kubectl` makes the writes of upstream's cloud-controller-manager.
#[test]
fn a_cloud_controller_manager_outside_initializes_the_node() -> Result<()> {
    let options = [
        "--cloud-provider=external",
        "--provider-id=test://1",
        "--ingress=false",
    ];
    let mut test = TestCluster::start_with("e2e-ccm", &options)?;
    let patch = |test: &TestCluster, what: &[&str], patch: &str| {
        test.cluster
            .kubectl(&[&["patch"], what, &["--type=merge", "-p", patch]].concat())
    };
    let node = ["node", "e2e-ccm", "-o", NODE];
    test.wait_for(&node, |it| {
        it == "test://1  InternalIP Hostname [node.cloudprovider.kubernetes.io/uninitialized]"
    })?;
    let classes = test
        .cluster
        .kubectl(&["get", "ingressclasses,crds", "-o", "name"])?;
    assert!(
        !classes.contains("ingressclass") && !classes.contains("gateway.networking.k8s.io"),
        "{classes}"
    );

    let provided = r"jsonpath={.metadata.annotations.alpha\.kubernetes\.io/provided-node-ip}";
    let ip = test
        .cluster
        .kubectl(&["get", "node", "e2e-ccm", "-o", provided])?;
    let initialized = r#"{"metadata": {"labels": {"topology.kubernetes.io/zone": "north"}}, "spec": {"taints": null}}"#;
    test.apply(HINTED)?;
    let backends = |test: &TestCluster| {
        let shown = test
            .cluster
            .skep_net(&["service", "get", "default/near"])
            .unwrap_or_default();
        ["192.0.2.21", "192.0.2.22"].map(|address| shown.contains(address))
    };
    test.wait_until("the backends of all zones", || {
        backends(&test) == [true, true]
    })?;
    patch(&test, &node[..2], initialized)?;
    test.wait_until("only the backend of the node's zone", || {
        backends(&test) == [true, false]
    })?;
    let addresses = serde_json::json!({
        "status": {
            "addresses": [
                {"type": "InternalIP", "address": ip},
                {"type": "ExternalIP", "address": "192.0.2.1"},
                {"type": "InternalDNS", "address": "vm.cloud.test"},
            ],
        },
    });
    patch(
        &test,
        &["node", "e2e-ccm", "--subresource=status"],
        &addresses.to_string(),
    )?;
    test.apply(SERVICE)?;
    let balancer = r#"{"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}}"#;
    patch(&test, &["service", "web", "--subresource=status"], balancer)?;

    // A new daemon writes its status, and leaves the rest to the cloud.
    patch(
        &test,
        &["node", "e2e-ccm", "--subresource=status"],
        r#"{"status": {"nodeInfo": {"osImage": "old"}}}"#,
    )?;
    test.cluster.kill()?;
    test.cluster.restart()?;
    test.wait_for(
        &[
            "node",
            "e2e-ccm",
            "-o",
            "jsonpath={.status.nodeInfo.osImage}",
        ],
        |image| image != "old",
    )?;
    test.wait_for(&node, |text| {
        text == "test://1 north InternalIP ExternalIP InternalDNS []"
    })?;
    test.wait_until("the address to be served", || {
        test.cluster
            .skep_net(&["service", "list"])
            .is_ok_and(|rows| rows.contains("192.0.2.9"))
    })
}
