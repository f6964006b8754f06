//! L2 announcements: one node at a time answers for a load balancer address or a namespace's egress
//! IP.

use std::time::Instant;

use anyhow::{Context as _, Result};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{Family, Options, SERVER};
use skep_testkit::{Process, wait_until};

use crate::bgp::ask;
use crate::fleet::{echo, wait_ready};

const WEB: [&str; 2] = ["198.18.0.200", "fd00:18::200"];
const EGRESS: &str = "198.18.0.210";
const ROUTER: &str = "198.18.0.254";

const OBJECTS: &str = "
apiVersion: skep.io/v1alpha1
kind: LoadBalancerIPPool
metadata: {name: link}
spec: {addresses: [198.18.0.200-198.18.0.200, 'fd00:18::200-fd00:18::200']}
---
apiVersion: skep.io/v1alpha1
kind: L2Announcement
metadata: {name: all}
spec: {nodeSelector: {matchLabels: {edge: 'yes'}}}
---
apiVersion: skep.io/v1alpha1
kind: EgressAddress
metadata: {name: default}
spec: {addresses: [198.18.0.210], namespaces: [default]}
---
apiVersion: skep.io/v1alpha1
kind: EgressAddress
metadata: {name: of-a-node}
spec: {addresses: [198.18.0.1], namespaces: [other]}
---
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {service.skep.io/forwarding-mode: dsr}}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: echo}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  nodeName: e2e-l2-3
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: 'busybox:1', command: [sleep, '1000']}]
";

#[test]
fn a_load_balancer_answers_on_the_nodes_subnet() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let objects = "
{apiVersion: skep.io/v1alpha1, kind: LoadBalancerIPPool, metadata: {name: subnet}, spec: \
                   {addresses: [198.18.0.200/32]}}
---
{apiVersion: skep.io/v1alpha1, kind: L2Announcement, metadata: {name: all}, spec: {}}";
    test.apply(&(echo("echo", &test.fleet.nodes()[1], "") + objects))?;
    test.fleet
        .kubectl(&["create", "service", "loadbalancer", "echo", "--tcp=80:8080"])?;
    test.wait_for(
        &[
            "service",
            "echo",
            "-o",
            "jsonpath={.status.loadBalancer.ingress[*].ip}",
        ],
        |ip| ip == WEB[0],
    )?;
    let router = test.fleet.router();
    wait_until("an answer", WITHIN, || {
        Ok(ask(&router, WEB[0], "/name").is_ok_and(|answer| answer.contains("echo")))
    })
}

#[test]
fn another_node_takes_the_addresses_of_one_that_fails() -> Result<()> {
    let mut test = TestFleet::start(
        "e2e-l2",
        Options {
            nodes: 3,
            family: Family::Dual,
            ..Options::default()
        },
    )?;
    // The one that fails does not share its host with the server.
    let [first, second, inner] = [2, 1, 3].map(|number| format!("e2e-l2-{number}"));
    let router = test.fleet.router();
    let dir = tempfile::tempdir()?;
    std::fs::create_dir(dir.path().join("cgi-bin"))?;
    let script = dir.path().join("cgi-bin/peer");
    std::fs::write(&script, "#!/bin/sh\necho; echo $REMOTE_ADDR\n")?;
    std::fs::set_permissions(script, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let mut httpd = router.command("busybox")?;
    let _httpd = Process::spawn(
        httpd
            .args(["httpd", "-f", "-p", &format!("{ROUTER}:80"), "-h"])
            .arg(dir.path()),
        WITHIN,
    )?;

    let holders = [
        "leases",
        "-n",
        "kube-node-lease",
        "-l",
        "skep.io/address-election",
        "--no-headers",
    ];
    let owned_by = |test: &TestFleet, node: &str| {
        test.wait_for(&holders, |rows| {
            rows.lines()
                .filter(|row| row.starts_with("address.") && row.contains(node))
                .count()
                == 3
        })
    };
    let leaves_as = |test: &TestFleet, source: &str| {
        let url = format!("http://{ROUTER}/cgi-bin/peer");
        wait_until(&format!("the pod to be seen as {source}"), WITHIN, || {
            let seen = test
                .fleet
                .kubectl(&["exec", "client", "--", "timeout", "2", "wget", "-qO-", &url]);
            Ok(seen.is_ok_and(|seen| seen.trim() == source))
        })
    };
    // The backend sees the client, although it is on another node.
    let answers = |address: &str, client: &str| {
        wait_until(&format!("an answer at {address}"), WITHIN, || {
            Ok(ask(&router, address, "/").is_ok_and(|answer| answer.contains(client)))
        })
    };
    test.fleet.kubectl(&["label", "node", &first, "edge=yes"])?;
    test.apply(&[&echo("echo", &inner, ""), OBJECTS].concat())?;
    wait_ready(&test, &["echo", "client"])?;
    owned_by(&test, &first)?;
    answers(WEB[0], ROUTER)?;
    answers(WEB[1], "fd00:18::fe")?;
    leaves_as(&test, EGRESS)?;
    test.fleet.kubectl(&[
        "exec",
        "client",
        "--",
        "timeout",
        "20",
        "wget",
        "-qO-",
        "http://web.default.svc.cluster.local",
    ])?;
    let explain = |node: &str, from: &str, to: &str| {
        test.fleet
            .skep(&["net", "--node", node, "explain", from, &format!("{to}:80")])
    };
    let explained = explain(&inner, "default/client", ROUTER)?;
    assert!(
        explained.contains(&format!("unchanged to node {first}")) && explained.contains(EGRESS),
        "{explained}"
    );
    let explained = explain(&first, ROUTER, WEB[0])?;
    assert!(
        explained.contains(&format!("unchanged to node {inner}")),
        "{explained}"
    );

    test.fleet
        .kubectl(&["label", "node", &second, "edge=yes"])?;
    test.wait_for(&["node", &second, "--show-labels"], |row| {
        row.contains("edge=yes")
    })?;
    test.fleet.kill_node(&first)?;
    assert!(
        test.fleet
            .on_node(&first, "ip")?
            .args(["link", "set", "eth0", "down"])
            .status()?
            .success()
    );
    let neighbour = || {
        anyhow::Ok(
            router
                .command("ip")?
                .args(["-brief", "neigh", "show", WEB[0]])
                .output()?
                .stdout,
        )
    };
    let failed = Instant::now();
    let former = neighbour()?;
    wait_until("the client to be told of another node", WITHIN, || {
        Ok(neighbour()? != former)
    })
    .with_context(|| test.fleet.node_log(&second))?;
    answers(WEB[0], ROUTER)?;
    println!("a client has lost at most {:?}", failed.elapsed());
    owned_by(&test, &second)?;
    answers(WEB[1], "fd00:18::fe")?;
    leaves_as(&test, EGRESS)?;

    test.fleet.kubectl(&[
        "delete",
        "egressaddress/default",
        "egressaddress/of-a-node",
        "l2announcement/all",
    ])?;
    test.wait_for(&holders, |rows| !rows.contains("address."))?;
    leaves_as(&test, &test.fleet.address(&inner)?.to_string())?;
    let refused = test.apply(
        "apiVersion: skep.io/v1alpha1\nkind: L2Announcement\nmetadata: {name: a}\nspec: \
         {addresses: [192.0.2.1]}",
    );
    assert!(refused.is_err_and(|error| error.to_string().contains("must be a prefix")));
    Ok(())
}

#[test]
fn a_store_without_space_keeps_addresses_and_takes_revocations_and_wakes() -> Result<()> {
    const EXAMPLE: &str = include_str!("../../../../deploy/examples/scale-to-zero.yaml");
    let binary_mib = u32::try_from(std::fs::metadata(skep_e2e::skep()?)?.len() >> 20)?;
    let options = Options {
        disk_mib: Some(400 + binary_mib),
        ..Options::default()
    };
    let test = TestFleet::start("e2e-no-space", options)?;
    let objects = OBJECTS.split("---").take(2).collect::<Vec<_>>().join("---");
    test.apply(&objects.replace("edge: 'yes'", ""))?;
    test.apply(
        &EXAMPLE
            .replace("\"60\"", "\"1\"")
            .replace("[serve]", "[serve, --drain-ms=0]"),
    )?;
    let patch = r#"{"spec": {"type": "LoadBalancer"}}"#;
    test.fleet
        .kubectl(&["patch", "service", "wiki", "-p", patch])?;
    test.fleet.skep(&["kubeconfig", "create", "jane"])?;
    let router = test.fleet.router();
    let answers = || {
        wait_until("an answer", WITHIN, || {
            router
                .command("ip")?
                .args(["neighbor", "flush", "to", WEB[0]])
                .status()?;
            Ok(ask(&router, WEB[0], "/name").is_ok())
        })
    };
    answers()?;
    let name = format!("address.skep.io.{}", WEB[0]);
    let lease = [
        "get",
        "lease",
        "-n",
        "kube-node-lease",
        &name,
        "-o",
        "jsonpath={.metadata.uid}",
    ];
    let before = test.fleet.kubectl(&lease)?;
    test.wait_for(&["pods", "-l", "app=wiki", "-o", "name"], str::is_empty)?;

    // The server then releases its ballast, which is less than ordinary writes need.
    let disk = test.fleet.disk(SERVER)?;
    disk.fill_leaving(8 << 20)?;
    wait_until("the release of the ballast", WITHIN, || {
        Ok(test
            .fleet
            .node_log(SERVER)
            .contains("releasing the reserved space"))
    })?;
    let refused = test
        .fleet
        .kubectl(&["create", "configmap", "ordinary"])
        .unwrap_err();
    assert!(format!("{refused:#}").contains("space"), "{refused:#}");
    test.fleet
        .skep(&["certificate", "revoke", "--user", "jane"])?;
    answers()?;

    // Now deletions are refused too, for longer than a takeover and an announcement last.
    disk.fill_leaving(16 << 20)?;
    std::thread::sleep(std::time::Duration::from_secs(6));
    let after = test.fleet.kubectl(&lease)?;
    router
        .command("ip")?
        .args(["neighbor", "flush", "to", WEB[0]])
        .status()?;
    let _may_be_asleep = ask(&router, WEB[0], "/name");
    let neighbor = read(router.command("ip")?.args(["neighbor", "show", WEB[0]]))?;
    disk.free()?;
    assert_eq!(after, before, "the Lease was deleted");
    assert!(neighbor.contains("lladdr"), "{neighbor}");
    answers()
}
