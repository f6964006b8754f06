//! ClusterNetworkPolicies in a cluster of two nodes.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};

use anyhow::Result;
use serde_json::{Value, json};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::Options;
use skep_testkit::wait_until;

/// The address of the fleet's router.
pub(crate) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 254);

fn policy(name: &str, tier: &str, rules: (&str, Value)) -> String {
    let subject = json!({"namespaces": {"matchLabels": {"guarded": "yes"}}});
    let spec = json!({"tier": tier, "priority": 10, "subject": subject, rules.0: [rules.1]});
    json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2",
        "kind": "ClusterNetworkPolicy",
        "metadata": {"name": name},
        "spec": spec,
    })
    .to_string()
}

fn from_clients(action: &str) -> (&'static str, Value) {
    (
        "ingress",
        json!({
            "action": action,
            "from": [{"pods": {"podSelector": {"matchLabels": {"app": "client"}}}}],
        }),
    )
}

pub(crate) fn run(
    test: &TestFleet,
    name: &str,
    app: &str,
    node: &str,
    args: &[&str],
) -> Result<()> {
    let probe = args
        .contains(&"serve")
        .then(|| json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 30}));
    let container =
        json!({"name": "echo", "image": "skep-echo:v1", "args": args, "readinessProbe": probe});
    let spec = json!({"nodeName": node, "restartPolicy": "Never", "containers": [container]});
    let metadata = json!({"name": name, "labels": {"app": app}});
    test.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string(),
    )?;
    test.fleet
        .kubectl(&[
            "wait",
            "--for=condition=Ready",
            "--timeout=120s",
            "pod",
            name,
        ])
        .map(drop)
}

#[test]
fn cluster_policies_decide_around_network_policies() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let fleet = &test.fleet;
    let nodes = test.fleet.nodes();
    let set = |name: &str, tier: &str, rules| {
        test.apply(&policy(name, tier, rules))?;
        fleet.skep(&["net", "wait", "cluster-policy", name])
    };
    fleet.kubectl(&["label", "namespace", "default", "guarded=yes"])?;
    set("base", "Baseline", from_clients("Deny"))?;
    run(
        &test,
        "server",
        "server",
        &nodes[0],
        &["serve", "--drain-ms", "0"],
    )?;
    run(&test, "client", "client", &nodes[1], &["pause"])?;
    let server = fleet.kubectl(&[
        "get",
        "pod",
        "server",
        "-o",
        "jsonpath={.status.podIP}:8080",
    ])?;
    let connects = |expected: bool| -> Result<()> {
        let load = [
            "load",
            "--target",
            &server,
            "--count",
            "1",
            "--timeout-ms",
            if expected { "30000" } else { "500" },
        ];
        let counts =
            fleet.kubectl(&[&["exec", "client", "--", "/skep-echo"], &load[..]].concat())?;
        assert_eq!(
            serde_json::from_str::<Value>(&counts)?["failed"] == 0,
            expected,
            "{counts}"
        );
        Ok(())
    };
    let explain = |target: &str| -> Result<String> {
        let output = fleet
            .skep_command(&[
                "net",
                "--node",
                &nodes[1],
                "explain",
                "default/client",
                target,
            ])
            .output()?;
        Ok(String::from_utf8(output.stdout)?)
    };

    connects(false)?;
    assert!(explain(&server)?.contains("dropped: ingress_policy, by Baseline:base ingress[0]"));
    test.apply("{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: open}, spec: {podSelector: {}, ingress: [{}]}}")?;
    fleet.skep(&["net", "wait", "policy", "open"])?;
    connects(true)?;
    set("admin", "Admin", from_clients("Deny"))?;
    connects(false)?;
    assert!(
        fleet
            .net(&nodes[0], &["policy", "get", "admin"])?
            .contains("Admin:admin ingress[0]")
    );
    fleet.kubectl(&["annotate", "cnp", "admin", "network.skep.io/audit=true"])?;
    fleet.skep(&["net", "wait", "cnp", "admin"])?;
    connects(true)?;
    assert!(explain(&server)?.contains("audit: would be denied by Admin:admin ingress[0]"));
    fleet.kubectl(&[
        "annotate",
        "--overwrite",
        "cnp",
        "admin",
        "network.skep.io/audit=yes",
    ])?;
    test.wait_for(
        &["events", "--field-selector=reason=InvalidAnnotation"],
        |text| text.contains("must be true or false"),
    )?;
    set("admin", "Admin", from_clients("Pass"))?;
    connects(true)?;

    let node = format!("{}:10250", fleet.address(&nodes[0])?);
    set(
        "admin",
        "Admin",
        (
            "egress",
            json!({"action": "Deny", "to": [{"nodes": {"matchLabels": {"closed": "yes"}}}]}),
        ),
    )?;
    let is_denied = || Ok(explain(&node)?.contains("denied by Admin:admin egress[0]"));
    assert!(!is_denied()?);
    fleet.kubectl(&["label", "node", &nodes[0], "closed=yes"])?;
    wait_until("the node's label", WITHIN, is_denied)?;
    nodes
        .iter()
        .try_for_each(|node| fleet.net(node, &["verify"]).map(drop))?;

    for (rule, expected) in [
        (
            json!({"to": [{"networks": ["10.0.0.0"]}]}),
            "spec.egress[0].to[0].networks[0]: Invalid value",
        ),
        (
            json!({"to": [{"domainNames": ["example.com"]}]}),
            "domainNames needs the action Accept",
        ),
        (
            json!({"to": [{"nodes": {}}], "protocols": [{"destinationNamedPort": "web"}]}),
            "needs peers that are",
        ),
    ] {
        let mut rule = rule;
        rule["action"] = "Deny".into();
        let error = format!(
            "{:#}",
            test.apply(&policy("bad", "Admin", ("egress", rule)))
                .unwrap_err()
        );
        assert!(error.contains(expected), "{error}");
    }
    fleet
        .kubectl(&[
            "label",
            "namespace/default",
            &format!("node/{}", nodes[0]),
            "guarded-",
            "closed-",
        ])
        .map(drop)
}

/// Answers each query for an IPv4 address with [`OUTSIDE`], and all others with no record.
fn serve_dns(socket: &UdpSocket) -> Result<()> {
    let mut query = [0; 512];
    loop {
        let (_, from) = socket.recv_from(&mut query)?;
        let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
        let is_v4 = query[end - 4..end - 2] == [0, 1];
        let record = [
            &[0xc0, 12, 0, 1, 0, 1, 0, 0, 14, 16, 0, 4][..],
            &OUTSIDE.octets(),
        ]
        .concat();
        let header = [
            query[0],
            query[1],
            0x81,
            0x80,
            0,
            1,
            0,
            is_v4.into(),
            0,
            0,
            0,
            0,
        ];
        socket.send_to(
            &[
                &header[..],
                &query[12..end],
                if is_v4 { &record } else { &[] },
            ]
            .concat(),
            from,
        )?;
    }
}

#[test]
fn a_domain_name_allows_its_addresses_to_the_pod_that_resolved_it() -> Result<()> {
    let node_args = vec![format!("--stub-domain=test={OUTSIDE}")];
    let mut test = TestFleet::start(
        "e2e-fqdn",
        Options {
            nodes: 1,
            node_args,
            ..Options::default()
        },
    )?;
    let bind = || {
        Ok::<_, std::io::Error>((
            UdpSocket::bind((OUTSIDE, 53))?,
            TcpListener::bind((OUTSIDE, 80))?,
        ))
    };
    let (dns, listener) = test.fleet.router().enter(bind)??;
    std::thread::spawn(move || serve_dns(&dns));
    std::thread::spawn(move || listener.incoming().for_each(drop));
    test.apply(
        "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, metadata: \
         {name: names}, spec: {tier: Admin, priority: 1, subject: {namespaces: {}}, egress: \
         [{action: Accept, to: [{pods: {podSelector: {matchLabels: {k8s-app: kube-dns}}}}]}, \
         {action: Accept, to: [{domainNames: ['*.allowed.test']}]}, {action: Deny, to: \
         [{networks: [0.0.0.0/0]}]}]}}",
    )?;
    test.apply(
        &["one", "two"]
            .map(|name| crate::dns::client(name, &json!({})))
            .concat(),
    )?;
    crate::fleet::wait_ready(&test, &["one", "two"])?;
    let node = test.fleet.nodes().remove(0);
    let connects = |test: &TestFleet, pod: &str, name: &str, timeout_s: u32| -> Result<bool> {
        let script = format!(
            "timeout {timeout_s} nc $(lookup-musl {name}) 80 </dev/null && echo connected; true"
        );
        Ok(test
            .fleet
            .kubectl(&["exec", pod, "--", "sh", "-c", &script])?
            .contains("connected"))
    };
    assert!(!connects(&test, "one", "allowed.test", 1)?);
    assert!(connects(&test, "one", "www.allowed.test", 30)?);
    assert!(!connects(&test, "two", "other.test", 1)?);

    test.fleet.kill_node(&node)?;
    test.fleet.start_node(&node, &[])?;
    wait_until("the node", WITHIN, || {
        Ok(connects(&test, "one", "other.test", 5).unwrap_or(false))
    })?;
    // The second answer is from the cache.
    for pod in ["one", "two"] {
        assert!(connects(&test, pod, "api.allowed.test", 30)?, "{pod}");
    }
    let rows = test.fleet.net(&node, &["fqdn", "get", "default/two"])?;
    assert!(
        rows.contains("api.allowed.test") && rows.contains("*.allowed.test"),
        "{rows}"
    );
    Ok(())
}
