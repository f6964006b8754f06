//! HAProxy finds its backends by DNS, and only over UDP.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use serde_json::json;
use skep_e2e::WITHIN;
use skep_testkit::wait_until;

use crate::fleet::wait_ready;

/// The policy shows that the fragments of an answer count as replies.
const HAPROXY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny-ingress}
spec: {podSelector: {}, policyTypes: [Ingress]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: haproxy}
data:
  haproxy.cfg: |
    global
      maxconn 100
    defaults
      mode http
      timeout connect 1s
      timeout client 5s
      timeout server 5s
      default-server resolvers cluster init-addr none
    resolvers cluster
      parse-resolv-conf
      accepted_payload_size 8192
    frontend stats
      bind 127.0.0.1:8404
      stats enable
      stats uri /
    backend srv
      server-template pod 50 _http._tcp.web-50.default.svc.cluster.local
    backend addresses
      server-template pod 400 web-400.default.svc.cluster.local:80
---
apiVersion: v1
kind: Pod
metadata: {name: haproxy}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: haproxy
      image: localhost/debian-haproxy:2
      command: [haproxy, -f, /config/haproxy.cfg]
      volumeMounts: [{name: config, mountPath: /config}]
  volumes: [{name: config, configMap: {name: haproxy}}]
";

fn headless_service(endpoints: u32) -> String {
    let name = format!("web-{endpoints}");
    let ports = json!([{"name": "http", "port": 80}]);
    let first = u32::from(Ipv4Addr::new(198, 19, 0, 1));
    let endpoint = |number| json!({"addresses": [Ipv4Addr::from(first + number)]});

    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"clusterIP": "None", "ports": ports},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": ports,
        "endpoints": (0..endpoints).map(endpoint).collect::<Vec<_>>(),
    });
    format!("---\n{service}\n---\n{slice}\n")
}

#[test]
fn haproxy_uses_all_backends_of_large_headless_services() -> Result<()> {
    let test = super::start("e2e-haproxy", Vec::new())?;
    test.apply(&[headless_service(50), headless_service(400)].concat())?;
    test.apply(HAPROXY)?;
    wait_ready(&test, &["haproxy"])?;

    let url = "http://127.0.0.1:8404/;csv";
    let mut used = [0, 0];
    let found = wait_until("all backends to have an address", WITHIN, || {
        let stats = test
            .fleet
            .kubectl(&["exec", "haproxy", "--", "wget", "-qO-", url]);
        let stats = stats.unwrap_or_default();
        // A server without an address has the status `MAINT (resolution)`.
        used = ["srv,pod", "addresses,pod"].map(|backend| {
            let servers = stats.lines().filter(|line| line.starts_with(backend));
            servers.filter(|line| line.contains(",no check,")).count()
        });
        Ok(used == [50, 400])
    });
    found.with_context(|| format!("HAProxy uses {used:?}"))
}
