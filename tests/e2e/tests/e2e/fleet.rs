//! Clusters with several nodes: traffic between nodes, restarts of daemons, deleted Node objects,
//! joining, certificates.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Output;

use anyhow::{Context as _, Result};
use skep_e2e::{Lines, TestFleet, WITHIN};
use skep_testkit::fleet::{Family, Options, SERVER, binary};
use skep_testkit::shared::{PAIR, PAIR_NODES};
use skep_testkit::wait_until;
use tempfile::NamedTempFile;

/// A pod of the test server on a node, as an endpoint of the Service `echo`.
pub(crate) fn echo(name: &str, node: &str, more: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: echo}}}}\nspec:\n  \
         terminationGracePeriodSeconds: 1\n  nodeSelector: {{kubernetes.io/hostname: {node}}}\n  {more}\n  containers:\n  \
         - {{name: echo, image: 'skep-echo:v1', args: [serve], env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}], readinessProbe: {{httpGet: {{path: /name, port: 8080}}, periodSeconds: 1, timeoutSeconds: 30}}}}\n---\n"
    )
}

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: echo}\nspec:\n  selector: {app: echo}\n  \
                       ports: [{port: 80, targetPort: 8080}]\n---\n";

fn wget(test: &TestFleet, node: &str, url: &str) -> Result<String> {
    crate::wget(test.fleet.on_node(node, "busybox")?, url)
}

/// Asserts that wget could not connect, or that its timeout ended it before it printed anything.
#[track_caller]
fn assert_unreachable(result: Result<String>) {
    let error = result.unwrap_err().to_string();
    assert!(
        error.contains("can't connect") || error.ends_with(": "),
        "{error}"
    );
}

/// Waits until a pod answers a process on a node.
fn wait_for_answer(test: &TestFleet, node: &str, url: &str, pod: &str) -> Result<()> {
    wait_until(&format!("{pod} to answer {node} at {url}"), WITHIN, || {
        Ok(wget(test, node, url).is_ok_and(|name| name == pod))
    })
}

/// Waits until the kernel's tables on every node are as they should be.
fn wait_for_agreement(test: &TestFleet) -> Result<()> {
    for node in test.fleet.nodes() {
        wait_until(
            &format!("the kernel tables of {node} to converge"),
            WITHIN,
            || Ok(test.fleet.net(&node, &["verify"]).is_ok()),
        )?;
    }
    Ok(())
}

/// A copy of the test server's image archive under a new name of the same length, which no node has
/// yet.
fn renamed_archive(name: &str) -> Result<NamedTempFile> {
    let directory =
        std::env::var_os("SKEP_IMAGES").context("SKEP_IMAGES is not set: run ./x test")?;
    let mut bytes = fs::read(Path::new(&directory).join("skep-echo-v2.tar"))?;
    let at = bytes
        .windows(name.len())
        .position(|it| it == b"skep-echo:v2")
        .context("the archive has another name")?;
    bytes[at..at + name.len()].copy_from_slice(name.as_bytes());
    let file = NamedTempFile::new()?;
    fs::write(file.path(), bytes)?;
    Ok(file)
}

fn pod_ip(test: &TestFleet, pod: &str) -> Result<String> {
    test.fleet
        .kubectl(&["get", "pod", pod, "-o", "jsonpath={.status.podIP}"])
}

pub(crate) fn wait_ready(test: &TestFleet, pods: &[&str]) -> Result<()> {
    for pod in pods {
        let ready = [
            "pod",
            pod,
            "-o",
            "jsonpath={.status.conditions[?(@.type=='Ready')].status}",
        ];
        test.wait_for(&ready, |ready| ready == "True")?;
    }
    Ok(())
}

fn node_field(test: &TestFleet, node: &str, path: &str) -> Result<String> {
    test.fleet
        .kubectl(&["get", "node", node, "-o", &format!("jsonpath={path}")])
}

/// `[sig-architecture] Conformance Tests should have at least two untainted nodes`
#[test]
fn pods_of_two_nodes_reach_each_other() -> Result<()> {
    let test = TestFleet::in_turn()?;
    // `./x cluster exec` and `down` need it.
    assert_eq!(binary(PAIR), Some(skep_e2e::skep()?));
    let [one, two] = PAIR_NODES.map(str::to_owned);
    for node in [&one, &two] {
        test.wait_for(
            &["node", node, "-o", "jsonpath={.spec.taints}"],
            str::is_empty,
        )?;
    }
    test.apply(
        &[
            echo("echo-one", &one, ""),
            echo("echo-two", &two, ""),
            SERVICE.to_owned(),
        ]
        .concat(),
    )?;
    wait_ready(&test, &["echo-one", "echo-two"])?;
    let ranges: BTreeSet<String> = [&one, &two]
        .into_iter()
        .map(|node| node_field(&test, node, "{.spec.podCIDR}"))
        .collect::<Result<_>>()?;
    assert_eq!(
        ranges,
        BTreeSet::from(["10.42.0.0/24".to_owned(), "10.42.1.0/24".to_owned()])
    );

    // From each node to the pod on the other one, and through the Service to both.
    let address = pod_ip(&test, "echo-two")?;
    let url = format!("http://{address}:8080/name");
    wait_for_answer(&test, &one, &url, "echo-two")?;
    let service =
        test.fleet
            .kubectl(&["get", "service", "echo", "-o", "jsonpath={.spec.clusterIP}"])?;
    let mut answered = BTreeSet::new();
    wait_until("an answer of each pod", WITHIN, || {
        answered.extend(wget(&test, &one, &format!("http://{service}/name")));
        Ok(answered.len() == 2)
    })?;

    // Runs in a pod. The API server reads its log from the node, which authenticates with its own
    // certificate.
    let asks =
        format!("while :; do timeout 3 wget -q -O - http://{service}/name; echo; sleep 0.1; done");
    let client = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: client}}\nspec:\n  terminationGracePeriodSeconds: 1\n  \
         nodeSelector: {{kubernetes.io/hostname: {two}}}\n  containers:\n  \
         - {{name: client, image: 'busybox:1', command: [sh, -c, '{asks}']}}\n"
    );
    test.apply(&client)?;
    wait_until("answers of both pods in the client's log", WITHIN, || {
        let log = test.fleet.kubectl(&["logs", "client"]).unwrap_or_default();
        Ok(log.contains("echo-one") && log.contains("echo-two"))
    })?;

    // The client's node reports each connection's Service, backend pod and latency.
    let flows = [
        "net",
        "flows",
        "--cluster",
        "--service",
        "default/echo",
        "-o",
        "json",
    ];
    let flows = Lines::of(&mut test.fleet.skep_command(&flows))?;
    for server in ["default/echo-one", "default/echo-two"] {
        wait_until("a flow of the client to each pod", WITHIN, || {
            Ok(flows.any(|line| {
                let flow: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
                flow["source"]["pod"] == "default/client"
                    && flow["destination"]["pod"] == server
                    && (&flow["service"], &flow["verdict"], &flow["node"])
                        == (
                            &"default/echo".into(),
                            &"forwarded".into(),
                            &two.as_str().into(),
                        )
                    && flow["latency_us"].as_u64() > Some(0)
            }))
        })?;
    }
    let stats = test
        .fleet
        .skep(&["net", "--node", &two, "service", "stats", "-o", "json"])?;
    let stats: serde_json::Value = serde_json::from_str(&stats)?;
    let found = stats
        .as_array()
        .into_iter()
        .flatten()
        .find(|row| row["service"] == "default/echo");
    assert!(
        found.is_some_and(|row| row["connect_latency_us"]["p50"].as_f64() > Some(0.0)),
        "{stats}"
    );

    // A pod with host network has the node's address.
    test.apply(&echo("echo-host", &two, "hostNetwork: true"))?;
    wait_ready(&test, &["echo-host"])?;
    assert_eq!(
        pod_ip(&test, "echo-host")?,
        test.fleet.address(&two)?.to_string()
    );

    // Another node's tables, through the API server.
    let list = ["endpoint", "list", "-o", "json"];
    let there = test
        .fleet
        .skep(&[&["net", "--node", &two], &list[..]].concat())?;
    assert_eq!(there, test.fleet.net(&two, &list)?);
    assert!(there.contains("default/echo-two"), "{there}");
    assert!(
        test.fleet
            .skep(&["net", "--name", &two, "route", "list"])
            .is_ok(),
        "its daemon is found by its name"
    );

    // A connection is followed from node to node.
    let to = format!("{address}:8080");
    let question = [
        "net",
        "--node",
        &one,
        "explain",
        "default/echo-one",
        &to,
        "-o",
        "json",
    ];
    let answers: serde_json::Value = serde_json::from_str(&test.fleet.skep(&question)?)?;
    assert_eq!(
        [&answers[0]["node"], &answers[1]["node"]],
        [one.as_str(), two.as_str()],
        "{answers}"
    );
    assert_eq!(
        answers[1]["outcome"]["receiver"], "default/echo-two",
        "{answers}"
    );

    // So is the next connection of the client, while it is made.
    let live = [
        "net",
        "--node",
        &two,
        "explain",
        "--live",
        "default/client",
        "default/echo",
        "-o",
        "json",
    ];
    wait_until("a followed connection to the other node", WITHIN, || {
        let lines = test.fleet.skep(&live)?;
        let events: Vec<serde_json::Value> = lines
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?;
        let has = |node: &str, reason: &str| {
            events
                .iter()
                .any(|one| one["node"] == node && one["reason"] == reason)
        };
        assert!(has(&two, "connect"), "{lines}");
        assert!(
            events
                .last()
                .is_some_and(|last| last["verdict"] == "forwarded"),
            "{lines}"
        );
        Ok(has(&two, "pod_to_link") && has(&one, "remote_delivery"))
    })?;

    // Imports an image on every node while the cluster runs.
    let archive = renamed_archive("skep-echo:v9")?;
    test.fleet.load_image(archive.path())?;
    let later = [echo("later-one", &one, ""), echo("later-two", &two, "")].concat();
    test.apply(&later.replace("skep-echo:v1", "skep-echo:v9"))?;
    wait_ready(&test, &["later-one", "later-two"])?;

    test.fleet.cut(&one, &two)?;
    assert_unreachable(wget(&test, &one, &url));
    test.fleet.heal()?;
    wait_for_answer(&test, &one, &url, "echo-two")
}

#[test]
fn nodes_outlive_their_daemon_and_their_object() -> Result<()> {
    let mut test = TestFleet::start(
        "e2e-again",
        Options {
            family: Family::Dual,
            ..Options::default()
        },
    )?;
    let [one, two] = [1, 2].map(|number| format!("e2e-again-{number}"));
    test.apply(&[echo("echo-two", &two, ""), SERVICE.to_owned()].concat())?;
    wait_ready(&test, &["echo-two"])?;
    let container = [
        "get",
        "pod",
        "echo-two",
        "-o",
        "jsonpath={.status.containerStatuses[0].containerID}",
    ];
    let before = test.fleet.kubectl(&container)?;
    let url = format!("http://{}:8080/name", pod_ip(&test, "echo-two")?);
    let range = node_field(&test, &two, "{.spec.podCIDRs}")?;
    assert!(
        range.contains("\"10.42.") && range.contains("\"fd00:42:"),
        "{range}"
    );

    wait_for_answer(&test, &one, &url, "echo-two")?;
    test.fleet.kill_node(&two)?;
    assert_eq!(wget(&test, &one, &url)?, "echo-two", "without its daemon");
    // The node has joined before, so it needs neither token nor hash.
    test.fleet.start_node(&two, &[])?;
    wait_until("the daemon to serve logs", WITHIN, || {
        Ok(test.fleet.kubectl(&["logs", "echo-two"]).is_ok())
    })?;
    assert_eq!(
        test.fleet.kubectl(&container)?,
        before,
        "no container was restarted"
    );

    let uid = node_field(&test, &two, "{.metadata.uid}")?;
    test.fleet.kubectl(&["delete", "node", &two])?;
    // The certificate is revoked with the Node, so the node joins again.
    let join = test.fleet.join_command(&[])?;
    let join: Vec<&str> = join.iter().map(String::as_str).collect();
    test.wait_for(
        &["issuedcertificates", "--field-selector=spec.revoked=true"],
        |now| now.contains(&two),
    )?;
    test.fleet.kill_node(&two)?;
    test.fleet.start_node(&two, &join)?;
    test.fleet.wait_ready()?;
    assert_ne!(node_field(&test, &two, "{.metadata.uid}")?, uid);
    assert_eq!(
        node_field(&test, &two, "{.spec.podCIDRs}")?,
        range,
        "it keeps the ranges that its pods use"
    );
    let owner = [
        "-n",
        "kube-node-lease",
        "lease",
        &two,
        "-o",
        "jsonpath={.metadata.ownerReferences[0].uid}",
    ];
    let uid = node_field(&test, &two, "{.metadata.uid}")?;
    test.wait_for(&owner, |owner| owner == uid)?;
    wait_for_answer(&test, &one, &url, "echo-two")?;

    // If the Node object is deleted while the daemon is down, the node asks for the same pod CIDR
    // again.
    test.fleet.stop_node(&one)?;
    let first = node_field(&test, &one, "{.spec.podCIDRs}")?;
    test.fleet.kubectl(&["delete", "node", &one])?;
    test.wait_for(
        &["issuedcertificates", "--field-selector=spec.revoked=true"],
        |now| now.contains(&one),
    )?;
    test.fleet.start_node(&one, &join)?;
    test.fleet.wait_ready()?;
    assert_eq!(node_field(&test, &one, "{.spec.podCIDRs}")?, first);

    // Without the control plane, pods still answer. Nodes reconnect when it is back.
    wait_for_answer(&test, &one, &url, "echo-two")?;
    test.fleet.kill_server(SERVER)?;
    assert_eq!(
        wget(&test, &one, &url)?,
        "echo-two",
        "without the control plane"
    );

    // A node that starts meanwhile runs its static pods, which the API shows later.
    test.fleet.kill_node(&two)?;
    let manifest = test.fleet.node_dir(&two).join("manifests/static.yaml");
    fs::create_dir_all(manifest.parent().context("the directory")?)?;
    fs::write(
        &manifest,
        echo("static", &two, "hostNetwork: true").trim_end_matches("---\n"),
    )?;
    test.fleet.start_node(&two, &[])?;
    let shown = format!("static-{two}");
    wait_for_answer(
        &test,
        &one,
        &format!("http://{}:8080/name", test.fleet.address(&two)?),
        &shown,
    )?;
    test.fleet.start_server(SERVER)?;
    test.fleet.wait_ready()?;
    let mirror = [
        "pod",
        &shown,
        "-o",
        "jsonpath={.status.phase} {.metadata.uid}",
    ];
    let first = test.wait_for(&mirror, |now| now.starts_with("Running"))?;
    let id = [
        "get",
        "pod",
        &shown,
        "-o",
        "jsonpath={.status.containerStatuses[0].containerID}",
    ];
    let before = test.fleet.kubectl(&id)?;
    test.fleet
        .kubectl(&["delete", "pod", &shown, "--wait=false"])?;
    test.wait_for(&mirror, |now| now.starts_with("Running") && now != first)?;
    assert_eq!(
        test.fleet.kubectl(&id)?,
        before,
        "only its mirror was deleted"
    );
    assert!(test.fleet.kubectl(&["logs", &shown]).is_ok());
    fs::remove_file(&manifest)?;
    test.fleet
        .kubectl(&["wait", "--for=delete", "pod", &shown, "--timeout=60s"])?;

    test.apply(&echo("echo-late", &two, ""))?;
    wait_ready(&test, &["echo-late"])
}

fn complaint(output: &Output) -> String {
    assert!(!output.status.success(), "it joined");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn joining_says_what_is_wrong_and_certificates_are_renewed() -> Result<()> {
    let server_args = ["--cluster-signing-duration", "15s"]
        .map(str::to_owned)
        .to_vec();
    let test = TestFleet::start(
        "e2e-join",
        Options {
            nodes: 1,
            server_args,
            ..Options::default()
        },
    )?;
    let node = "e2e-join-1";
    let dir = tempfile::tempdir()?;
    let line = test
        .fleet
        .skep(&["token", "create", "--print-join-command"])?;
    let words: Vec<&str> = line.split_whitespace().collect();
    let after = |flag: &str| {
        words
            .iter()
            .position(|word| *word == flag)
            .and_then(|at| words.get(at + 1))
            .copied()
    };
    let token = after("--token").context("no token")?;
    let hash = after("--ca-cert-hash").context("no hash")?;
    let refused = |args: &[&str]| -> Result<String> {
        Ok(complaint(&test.fleet.join_unknown_node(dir.path(), args)?))
    };

    let wrong = format!("sha256:{}", "0".repeat(64));
    let text = refused(&["--token", token, "--ca-cert-hash", &wrong])?;
    assert!(
        text.contains("which does not match --ca-cert-hash") && text.contains(hash),
        "{text}"
    );
    let text = refused(&["--token", token])?;
    assert!(text.contains("unknown cluster CA"), "{text}");
    let text = refused(&["--ca-cert-hash", hash])?;
    assert!(
        text.contains("give a bootstrap token with --token"),
        "{text}"
    );

    test.fleet
        .skep(&["token", "create", "abcdef.0123456789abcdef", "--ttl", "1s"])?;
    wait_until("the token to expire", WITHIN, || {
        Ok(!test.fleet.skep(&["token", "list"])?.contains("abcdef."))
    })?;
    let text = refused(&["--token", "abcdef.0123456789abcdef", "--ca-cert-hash", hash])?;
    assert!(
        text.contains("does not accept the bootstrap token abcdef") && text.contains("expired"),
        "{text}"
    );
    let id = token.split('.').next().unwrap_or_default();
    test.fleet.skep(&["token", "delete", id])?;
    let text = refused(&["--token", token, "--ca-cert-hash", hash])?;
    assert!(
        text.contains(&format!("does not accept the bootstrap token {id}")),
        "{text}"
    );

    let read = |file: &str| {
        fs::read_to_string(test.fleet.node_dir(node).join("identity").join(file))
            .unwrap_or_default()
    };
    let mut known = ["client.pem", "serving.pem"].map(|file| BTreeSet::from([read(file)]));
    wait_until("three certificates of each sort", WITHIN, || {
        for (seen, file) in known.iter_mut().zip(["client.pem", "serving.pem"]) {
            seen.insert(read(file));
        }
        Ok(known
            .iter()
            .all(|seen| seen.iter().filter(|text| !text.is_empty()).count() >= 3))
    })?;
    // The first certificates have expired by now. The node still writes its status, and its logs
    // can be read.
    test.fleet.kubectl(&[
        "run",
        "late",
        "--image=busybox:1",
        "--restart=Never",
        "--command",
        "--",
        "echo",
        "hello",
    ])?;
    test.wait_for(
        &["pod", "late", "-o", "jsonpath={.status.phase}"],
        |phase| phase == "Succeeded",
    )?;
    assert_eq!(test.fleet.kubectl(&["logs", "late"])?.trim(), "hello");
    Ok(())
}

/// Two dual-stack pods on two nodes communicate through a tunnel, until a policy forbids it.
#[test]
fn pods_reach_each_other_through_a_tunnel_unless_policy_forbids() -> Result<()> {
    let node_args = vec!["--routing".to_owned(), "vxlan".to_owned()];
    let test = TestFleet::start(
        "e2e-tun",
        Options {
            family: Family::Dual,
            node_args,
            ..Options::default()
        },
    )?;
    let [one, two] = [1, 2].map(|number| format!("e2e-tun-{number}"));
    test.apply(&echo("echo-two", &two, ""))?;
    wait_ready(&test, &["echo-two"])?;
    let ips = test.fleet.kubectl(&[
        "get",
        "pod",
        "echo-two",
        "-o",
        "jsonpath={.status.podIPs[*].ip}",
    ])?;
    let (v4, v6) = ips
        .split_once(' ')
        .with_context(|| format!("addresses of both families, not {ips:?}"))?;
    let ask = |name: &str, url: &str| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{asks: 'yes'}}}}\nspec:\n  \
             terminationGracePeriodSeconds: 1\n  nodeSelector: {{kubernetes.io/hostname: {one}}}\n  containers:\n  \
             - {{name: ask, image: 'busybox:1', command: [sh, -c, \
             'while :; do timeout 2 wget -q -O - {url} || echo none; echo; sleep 0.2; done']}}\n---\n"
        )
    };
    let pods = [
        ask("ask-v4", &format!("http://{v4}:8080/name")),
        ask("ask-v6", &format!("http://[{v6}]:8080/name")),
    ];
    test.apply(&pods.concat())?;
    let says = |pod: &str, what: &str| -> Result<()> {
        wait_until(&format!("{pod} to say {what}"), WITHIN, || {
            let log = test
                .fleet
                .kubectl(&["logs", pod, "--tail=4"])
                .unwrap_or_default();
            Ok(log.lines().any(|line| line == what))
        })
    };
    says("ask-v4", "echo-two")?;
    says("ask-v6", "echo-two")?;
    wait_for_agreement(&test)?;

    // Requests to a dual-stack Service from the node. Policies do not apply to them.
    test.apply(&SERVICE.replace("spec:\n", "spec:\n  ipFamilyPolicy: RequireDualStack\n"))?;
    let ips = test.fleet.kubectl(&[
        "get",
        "service",
        "echo",
        "-o",
        "jsonpath={.spec.clusterIPs[*]}",
    ])?;
    let (v4, v6) = ips
        .split_once(' ')
        .with_context(|| format!("addresses of both families, not {ips:?}"))?;
    for url in [format!("http://{v4}/name"), format!("http://[{v6}]/name")] {
        wait_for_answer(&test, &one, &url, "echo-two")?;
    }

    let deny = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: closed}\nspec:\n  \
                podSelector: {matchLabels: {app: echo}}\n  policyTypes: [Ingress]\n";
    test.apply(deny)?;
    says("ask-v4", "none")?;
    says("ask-v6", "none")?;
    // Watchers of a Service see drops on the way to its backends.
    let flows = Lines::of(&mut test.fleet.skep_command(&[
        "net",
        "flows",
        "--cluster",
        "--service",
        "default/echo",
    ]))?;
    wait_until("a drop at the backend", WITHIN, || {
        Ok(flows.any(|line| line.contains("default/closed")))
    })?;
    // The connection is followed to each backend, on whichever node it is.
    let explained = test
        .fleet
        .skep_command(&["net", "--node", &one, "explain", "ask-v4", "echo:80"])
        .output()?;
    assert!(
        String::from_utf8(explained.stdout)?.contains("dropped: ingress_policy, by default/closed")
    );
    test.apply(&format!(
        "{deny}  ingress: [{{from: [{{podSelector: {{matchLabels: {{asks: 'yes'}}}}}}]}}]\n"
    ))?;
    says("ask-v4", "echo-two")?;
    says("ask-v6", "echo-two")
}

/// HostPort validates that there is no conflict between pods with same hostPort but different
/// hostIP and protocol [LinuxOnly]. SchedulerPredicates [Serial] validates that there exists
/// conflict between pods with same hostPort and protocol but one using 0.0.0.0 hostIP.
#[test]
fn a_services_port_answers_at_every_node() -> Result<()> {
    let mut test = TestFleet::start("e2e-ports", Options::default())?;
    let [one, two] = [1, 2].map(|number| format!("e2e-ports-{number}"));
    let service = |name: &str, policy: &str| {
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec:\n  type: LoadBalancer\n  \
             externalTrafficPolicy: {policy}\n  selector: {{app: echo}}\n  ports: [{{port: 80, targetPort: 8080}}]\n---\n"
        )
    };
    test.apply(
        &[
            echo("echo-two", &two, ""),
            service("anywhere", "Cluster"),
            service("local", "Local"),
        ]
        .concat(),
    )?;
    wait_ready(&test, &["echo-two"])?;
    let field = |name: &str, path: &str| {
        test.fleet
            .kubectl(&["get", "service", name, "-o", &format!("jsonpath={path}")])
    };
    let at = |node: &str, port: &str| {
        Ok::<_, anyhow::Error>(format!("http://{}:{port}", test.fleet.address(node)?))
    };

    // The only backend is on the second node, and the client on the first.
    let port = field("anywhere", "{.spec.ports[0].nodePort}")?;
    for (caller, node) in [(&two, &one), (&one, &two)] {
        wait_for_answer(
            &test,
            caller,
            &format!("{}/name", at(node, &port)?),
            "echo-two",
        )?;
    }

    // With `externalTrafficPolicy: Local`, only the second node has an endpoint, and its health
    // check says so.
    let port = field("local", "{.spec.ports[0].nodePort}")?;
    wait_for_answer(
        &test,
        &one,
        &format!("{}/name", at(&two, &port)?),
        "echo-two",
    )?;
    assert_unreachable(wget(&test, &two, &format!("{}/name", at(&one, &port)?)));
    let port = field("local", "{.spec.healthCheckNodePort}")?;
    let healthy = at(&two, &port)?;
    let unhealthy = at(&one, &port)?;
    wait_until("a healthy node", WITHIN, || {
        Ok(
            wget(&test, &one, &healthy)
                .is_ok_and(|answer| answer.contains("\"localEndpoints\": 1")),
        )
    })?;
    wait_until("an unhealthy node", WITHIN, || {
        Ok(wget(&test, &two, &unhealthy).is_err_and(|error| error.to_string().contains("503")))
    })?;
    a_nodes_ports_lead_to_pods(&mut test, &one, &two)
}

/// Host ports are separated by address and protocol. They survive a restart of the daemon and close
/// with their pod.
fn a_nodes_ports_lead_to_pods(test: &mut TestFleet, one: &str, two: &str) -> Result<()> {
    const PORT: u16 = 54_323;
    let address = test.fleet.address(two)?;
    let pod = |name: &str, host_ip: &str, protocol: &str| {
        let port = format!(
            "{{containerPort: 8080, hostPort: {PORT}, hostIP: '{host_ip}', protocol: {protocol}}}"
        );
        echo(name, two, "").replace("args: [serve]", &format!("args: [serve], ports: [{port}]"))
    };
    let own = address.to_string();
    let pods = [
        pod("near", "127.0.0.1", "TCP"),
        pod("far", &own, "TCP"),
        pod("datagrams", &own, "UDP"),
    ];
    test.apply(&pods.concat())?;
    wait_ready(test, &["near", "far", "datagrams"])?;
    let answers = |test: &TestFleet| -> Result<()> {
        for (caller, host, name) in [
            (two, "127.0.0.1", "near"),
            (two, &own, "far"),
            (one, &own, "far"),
        ] {
            let url = format!("http://{host}:{PORT}/name");
            wait_for_answer(test, caller, &url, name)?;
        }
        let ask = format!(
            "exec 3<>/dev/udp/{own}/{PORT}; echo -n who >&3; timeout 10 dd bs=1500 count=1 <&3"
        );
        for caller in [one, two] {
            wait_until("an answer over UDP", WITHIN, || {
                let output = test
                    .fleet
                    .on_node(caller, "bash")?
                    .args(["-c", &ask])
                    .output()?;
                Ok(String::from_utf8_lossy(&output.stdout).contains("datagrams"))
            })?;
        }
        Ok(())
    };
    answers(test)?;

    test.apply(&pod("anywhere", "", "TCP"))?;
    let why = [
        "pod",
        "anywhere",
        "-o",
        "jsonpath={.status.conditions[?(@.type=='PodScheduled')].message}",
    ];
    test.wait_for(&why, |why| {
        why.contains("node(s) didn't have free ports for the requested pod ports")
    })?;

    let rows = test.fleet.net(two, &["service", "list"])?;
    assert!(
        rows.contains("default/pod/far") && rows.contains("HostPort"),
        "{rows}"
    );
    test.fleet.kill_node(two)?;
    assert_eq!(
        wget(test, one, &format!("http://{own}:{PORT}/name"))?,
        "far",
        "without its daemon"
    );
    test.fleet.start_node(two, &[])?;
    wait_for_agreement(test)?;
    answers(test)?;
    test.fleet
        .kubectl(&["delete", "pod", "near", "far", "datagrams"])?;
    wait_until("the port of a pod that is gone", WITHIN, || {
        Ok(!test
            .fleet
            .net(two, &["service", "list"])?
            .contains("default/pod/far"))
    })
}

/// A cluster whose nodes, pods and Services have only IPv6 addresses.
#[test]
fn a_cluster_of_ipv6_alone_serves() -> Result<()> {
    let test = TestFleet::start(
        "e2e-six",
        Options {
            family: Family::Ipv6,
            ..Options::default()
        },
    )?;
    let [one, two] = [1, 2].map(|number| format!("e2e-six-{number}"));
    test.apply(
        &[
            echo("echo-one", &one, ""),
            echo("echo-two", &two, ""),
            SERVICE.to_owned(),
        ]
        .concat(),
    )?;
    wait_ready(&test, &["echo-one", "echo-two"])?;
    let vip =
        test.fleet
            .kubectl(&["get", "service", "echo", "-o", "jsonpath={.spec.clusterIP}"])?;
    assert!(vip.starts_with("fd00:96::"), "{vip}");
    let url = format!("http://[{vip}]/name");
    let mut answered = BTreeSet::new();
    wait_until("answers of both pods", WITHIN, || {
        answered.extend(wget(&test, &one, &url));
        Ok(answered.len() == 2)
    })?;
    wait_for_agreement(&test)?;
    Ok(())
}
