//! `skep net` for the whole cluster, with only a kubeconfig.

use anyhow::Result;
use serde_json::{Value, json};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::shared::PAIR_NODES;
use skep_testkit::wait_until;

use crate::cluster_policy::run;
use crate::fleet::{echo, wait_ready};

const OBJECTS: &str = "\
apiVersion: v1
kind: Service
metadata: {name: echo, labels: {tier: front}}
spec: {selector: {app: echo}, ports: [{port: 100, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: near, labels: {tier: front}}
spec: {selector: {app: echo}, internalTrafficPolicy: Local, ports: [{port: 90, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: other}
spec:
  selector: {matchLabels: {app: other}}
  template:
    metadata: {labels: {app: other}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: echo, image: 'skep-echo:v1', args: [serve]}]
";

const CLOSED: &str = "\
apiVersion: v1
kind: Service
metadata: {name: closed}
spec: {selector: {app: closed}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {matchLabels: {app: closed}}}
";

#[test]
fn connections_that_another_node_denies_are_reported_once() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let [one, two] = PAIR_NODES;
    run(
        &test,
        "server",
        "closed",
        one,
        &["serve", "--drain-ms", "0"],
    )?;
    run(&test, "client", "client", two, &["pause"])?;
    test.apply(CLOSED)?;
    let net = |line: &str| {
        let args: Vec<_> = ["net"].into_iter().chain(line.split(' ')).collect();
        test.fleet.skep(&args)
    };
    let rows = |line: &str| -> Result<Vec<Value>> {
        Ok(serde_json::from_str(&net(&format!("{line} -o json"))?)?)
    };

    net("wait policy deny")?;
    wait_until("the backend", WITHIN, || {
        let found = rows("service get closed").unwrap_or_default();
        Ok(found.len() == 1 && found[0]["active"] == 1 && found[0]["nodes"] == json!([one, two]))
    })?;
    let address = rows("service get closed")?.remove(0)["address"].take();
    let address = address.as_str().unwrap();

    // Each connection lasts long enough to retransmit its SYN.
    let connect =
        format!("exec client -- /skep-echo load --count 1 --timeout-ms 1500 --target {address}:80");
    for _ in 0..2 {
        test.fleet
            .kubectl(&connect.split(' ').collect::<Vec<_>>())?;
    }

    let flows = net("flows --since 1h --service closed --verdict refused,dropped")?;
    let expected = "service default/closed  reason ingress_policy  policy default/deny  2 times";
    assert!(
        flows.lines().count() == 1 && flows.contains(expected),
        "{flows}"
    );

    let stats = rows("service stats --service closed")?;
    let failed = stats.iter().filter_map(|row| row["failed"].as_u64());
    assert_eq!(failed.sum::<u64>(), 2, "{stats:?}");

    for command in [
        "list -l app=closed",
        "get deny",
        "get server",
        "get pod/server",
    ] {
        let found = rows(&format!("policy {command}"))?;
        let [row] = found.as_slice() else {
            panic!("policy {command}: {found:?}");
        };
        assert_eq!(
            ["direction", "peer", "verdict", "rule"].map(|field| row[field].as_str()),
            ["ingress", "anything else", "deny", "default/deny"].map(Some)
        );
        assert!(row["hits"].as_u64() >= Some(2), "{row}");
    }
    Ok(())
}

#[test]
fn nodes_answer_together() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let [one, two] = PAIR_NODES;
    test.apply(
        &[
            &echo("echo-one", one, ""),
            &echo("echo-two", two, ""),
            OBJECTS,
        ]
        .concat(),
    )?;
    wait_ready(&test, &["echo-one", "echo-two"])?;
    test.wait_for(
        &[
            "deployment",
            "other",
            "-o",
            "jsonpath={.status.readyReplicas}",
        ],
        |ready| ready == "1",
    )?;
    let net = |line: &str| {
        test.fleet.skep(
            &["net"]
                .into_iter()
                .chain(line.split(' '))
                .collect::<Vec<_>>(),
        )
    };
    let column = |line: &str, field: &str| -> Result<Value> {
        let rows: Vec<Value> = serde_json::from_str(&net(&format!("{line} -o json"))?)?;
        Ok(rows.iter().map(|row| row[field].clone()).collect())
    };
    net("wait service svc/echo")?;
    net("wait svc/near")?;

    assert_eq!(
        column("service get svc/echo", "nodes")?,
        json!([[one, two]])
    );
    assert_eq!(column("service get echo", "scope")?, json!(["internal"]));
    assert_eq!(
        column("service get near --sort-by nodes", "nodes")?,
        json!([[one], [two]])
    );
    assert_eq!(
        column("service list -l tier=front --sort-by .port", "port")?,
        json!([90, 90, 100])
    );
    assert_eq!(
        column("service get pod/echo-one", "port")?,
        json!([100, 90, 90])
    );
    assert_eq!(column("service list -n kube-public", "name")?, json!([]));
    assert!(net("service list -n kube-public -A")?.contains("default/echo"));
    assert_eq!(
        column("endpoint get svc/echo --sort-by pod", "nodes")?,
        json!([[one], [two]])
    );
    let pods = net("endpoint get deploy/other")?;
    assert!(
        pods.contains("default/other-") && !pods.contains("default/echo-"),
        "{pods}"
    );
    assert_eq!(
        column(&format!("status -l kubernetes.io/hostname={two}"), "node")?,
        json!([two])
    );
    assert!(
        net("status --context absent")
            .unwrap_err()
            .to_string()
            .contains("absent")
    );
    for (line, error) in [
        ("check -n absent", "no namespace"),
        ("map events --port 80", "neither filters"),
    ] {
        assert!(net(line).unwrap_err().to_string().contains(error), "{line}");
    }
    let drops: Vec<u64> = serde_json::from_value(column("drops", "packets")?)?;
    assert!(drops.iter().rev().is_sorted(), "{drops:?}");
    for line in [
        "backend list",
        "service stats",
        "policy list",
        "ct list",
        "node config",
        "map list",
        "drops",
    ] {
        assert!(net(line)?.contains("NODES"), "{line}");
    }

    test.apply("apiVersion: v1\nkind: Node\nmetadata: {name: silent}\n")?;
    let output = test
        .fleet
        .skep_command(&["net", "service", "get", "echo", "--cluster"])
        .output();
    test.fleet.kubectl(&["delete", "node", "silent"])?;
    let output = output?;
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(String::from_utf8(output.stdout)?.contains("Nodes: all that answered"));
    assert!(String::from_utf8(output.stderr)?.contains("no answer from node silent"));
    Ok(())
}
