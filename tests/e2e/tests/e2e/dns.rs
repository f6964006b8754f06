//! Cluster DNS, as used by glibc and musl clients in pods.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use skep_e2e::{Lines, TestCluster, TestFleet, WITHIN};
use skep_testkit::fleet::{Family, Options, SERVER};
use skep_testkit::wait_until;

use crate::fleet::wait_ready;
use crate::services::{over_udp, wait_for_answer};

const LIBRARIES: [&str; 2] = ["lookup-glibc", "lookup-musl"];

/// A pod that can resolve names, with further fields of its spec.
pub(crate) fn client(name: &str, more: &serde_json::Value) -> String {
    let container = json!({
        "name": "main", "image": "skep-resolvers:1", "command": ["sleep", "100000"],
        "readinessProbe": {"exec": {"command": ["true"]}, "periodSeconds": 1, "timeoutSeconds": 30},
    });
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "client"}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    format!("{pod}\n---\n")
}

fn service(name: &str, spec: &serde_json::Value) -> String {
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    format!("{service}\n---\n")
}

/// The addresses that a process in a pod resolves a name to, or the library's error.
fn lookup(
    kubectl: impl Fn(&[&str]) -> Result<String>,
    pod: &str,
    library: &str,
    name: &str,
) -> Result<BTreeSet<String>> {
    let script = format!("{library} {name} || true");
    let text = kubectl(&["exec", pod, "--", "sh", "-c", &script])?;
    Ok(text.lines().map(str::to_owned).collect())
}

/// `DNS should provide DNS for the cluster`, `DNS should provide DNS for services`, `DNS should
/// resolve DNS of partial qualified names for services [LinuxOnly]`, `DNS should provide DNS for
/// pods for Hostname`, `DNS should provide DNS for pods for Subdomain`, `DNS should provide DNS for
/// ExternalName services`, `DNS should support configurable pod DNS nameservers`.
#[test]
fn pods_resolve_names_with_either_library() -> Result<()> {
    let test = TestCluster::shared("e2e-dns")?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let shown = [
        "-n",
        "kube-system",
        "get",
        "service",
        "-l",
        "k8s-app=kube-dns",
        "-o",
        "jsonpath={..clusterIP}",
    ];
    assert_eq!(kubectl(&shown)?, "10.96.0.10");

    let port = json!([{"name": "http", "port": 80}]);
    let named = |hostname: &str| json!({"hostname": hostname, "subdomain": "db"});
    let custom = json!({
        "dnsPolicy": "None",
        "dnsConfig": {"nameservers": ["10.96.0.10"], "searches": ["db.e2e-dns.svc.cluster.local"]},
    });
    let objects = [
        service(
            "db",
            &json!({"clusterIP": "None", "selector": {"app": "client"}, "ports": port}),
        ),
        service(
            "web",
            &json!({"selector": {"app": "client"}, "ports": port}),
        ),
        service(
            "alias",
            &json!({"type": "ExternalName", "externalName": "web.e2e-dns.svc.cluster.local"}),
        ),
        client("one", &named("first")),
        client("two", &named("second")),
        client("custom", &custom),
        client(
            "host",
            &json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}),
        ),
    ];
    test.apply(&objects.concat())?;
    for pod in ["one", "two", "custom", "host"] {
        let ready = [
            "pod",
            pod,
            "-o",
            "jsonpath={.status.conditions[?(@.type=='Ready')].status}",
        ];
        test.wait_for(&ready, |ready| ready == "True")?;
    }
    let address = |kind: &str, name: &str, path: &str| {
        kubectl(&["get", kind, name, "-o", &format!("jsonpath={path}")])
    };
    let [one, two] = ["one", "two"].map(|name| address("pod", name, "{.status.podIP}"));
    let one = one?;
    let two = two?;
    let web = address("service", "web", "{.spec.clusterIP}")?;

    let settings = kubectl(&["exec", "one", "--", "cat", "/etc/resolv.conf"])?;
    ensure!(
        settings.contains("search e2e-dns.svc.cluster.local svc.cluster.local cluster.local"),
        "{settings}"
    );
    ensure!(
        settings.contains("nameserver 10.96.0.10\n") && settings.contains("options ndots:5\n"),
        "{settings}"
    );

    for library in LIBRARIES {
        for (pod, name, expected) in [
            ("one", "kubernetes.default", "10.96.0.1"),
            ("one", "web", &web),
            ("one", "web.e2e-dns.svc", &web),
            ("one", "WEB.e2e-dns.svc.cluster.local", &web),
            ("one", "alias", &web),
            ("one", "second.db", &two),
            ("two", "first.db.e2e-dns.svc.cluster.local", &one),
            ("custom", "second", &two),
            ("host", "web", &web),
        ] {
            let mut found = BTreeSet::new();
            let waited = wait_until(&format!("{name} with {library} in {pod}"), WITHIN, || {
                found = lookup(kubectl, pod, library, name)?;
                Ok(found == BTreeSet::from([expected.to_owned()]))
            });
            waited.with_context(|| format!("{expected} expected, found {found:?}"))?;
        }
    }
    queries_are_shown(&test, &web)
}

fn queries_are_shown(test: &TestCluster, web: &str) -> Result<()> {
    let dns = |args: &[&str]| {
        test.cluster
            .skep_net(&[&["dns", "-n", "e2e-dns"], args].concat())
    };
    let ask = |name| lookup(|args| test.cluster.kubectl(args), "two", LIBRARIES[0], name);
    ask("none.e2e-dns.svc.cluster.local.")?;
    for (args, present, absent) in [
        (&[][..], "e2e-dns/custom", "(node)"),
        (
            &["stats", "--by", "name", "--pod", "one"],
            "alias.e2e-dns.svc.cluster.local.",
            "none.",
        ),
        (
            &["stats", "--by", "code", "--pod", "two"],
            "NXDOMAIN",
            "REFUSED",
        ),
        (
            &["queries", "--recent", "--code", "nxdomain"],
            "none.e2e-dns",
            "NOERROR",
        ),
    ] {
        let text = dns(args)?;
        assert!(
            text.contains(present) && !text.contains(absent),
            "{args:?}: {text}"
        );
    }
    assert!(dns(&["flush"])?.contains("FLUSHED"));
    let lines =
        Lines::of(
            &mut test
                .cluster
                .skep_net_command(&["dns", "queries", "--pod", "e2e-dns/two"]),
        )?;
    test.wait_until("a live query", || {
        ask("web").is_ok() && lines.any(|line| line.contains(web))
    })
}

/// Policies allow DNS by the label of upstream's DNS servers.
#[test]
fn names_outlive_the_api_server_and_obey_policies() -> Result<()> {
    let mut test = TestFleet::start(
        "e2e-dns-away",
        Options {
            nodes: 1,
            ..Options::default()
        },
    )?;
    let rule = json!({
        "to": [{
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
            "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}},
        }],
        "ports": [{"port": 53, "protocol": "UDP"}],
    });
    let policy = |name: &str, pod: &str, egress: &serde_json::Value| {
        let spec = json!({
            "podSelector": {"matchLabels": {"who": pod}},
            "policyTypes": ["Egress"],
            "egress": egress,
        });
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": name},
            "spec": spec,
        });
        format!("{policy}\n---\n")
    };
    let labelled = |name: &str| {
        client(name, &json!({})).replace("\"app\":\"client\"", &format!("\"who\":\"{name}\""))
    };
    test.apply(
        &[
            policy("none", "mute", &json!([])),
            policy("dns", "asks", &json!([rule])),
        ]
        .concat(),
    )?;
    test.apply(&[labelled("free"), labelled("asks"), labelled("mute")].concat())?;
    wait_ready(&test, &["free", "asks", "mute"])?;
    let kubectl = |args: &[&str]| test.fleet.kubectl(args);
    let known = BTreeSet::from(["10.96.0.1".to_owned()]);
    for pod in ["free", "asks"] {
        wait_until(&format!("names in {pod}"), WITHIN, || {
            Ok(lookup(kubectl, pod, "lookup-musl", "kubernetes.default")? == known)
        })?;
    }
    assert_ne!(
        lookup(kubectl, "mute", "lookup-musl", "kubernetes.default")?,
        known,
        "its policy allows nothing"
    );

    let node = test.fleet.nodes().swap_remove(0);
    test.fleet.kill_server(SERVER)?;
    // Exec needs the API server, so a process on the node sends the query.
    let asked = test
        .fleet
        .on_node(&node, "busybox")?
        .args([
            "nslookup",
            "kubernetes.default.svc.cluster.local",
            "10.96.0.10",
        ])
        .output()?;
    let text = String::from_utf8_lossy(&asked.stdout).into_owned();
    ensure!(
        text.contains("Address: 10.96.0.1\n"),
        "{text}{}",
        String::from_utf8_lossy(&asked.stderr)
    );
    Ok(())
}

/// A pod's queries while its node's daemon is dead and while the next one starts, and a reboot
/// without the API server.
#[test]
fn names_outlive_the_daemon() -> Result<()> {
    let mut test = TestFleet::start(
        "e2e-dns-kill",
        Options {
            nodes: 1,
            ..Options::default()
        },
    )?;
    let node = test.fleet.nodes().swap_remove(0);
    // One query at a time, without retries. The pod exits at the first that fails.
    let script = "export RES_OPTIONS='attempts:1 timeout:30'; \
                  until lookup-glibc kubernetes.default; do sleep 0.1; done; : >/dev/shm/began; \
                  until [ -e /dev/shm/end ]; do \
                  lookup-glibc kubernetes.default.svc.cluster.local. >/dev/null || exit 1; sleep 0.01; done";
    let container = json!({
        "name": "main",
        "image": "skep-resolvers:1",
        "command": ["sh", "-c", script],
        "readinessProbe": {
            "exec": {"command": ["sh", "-c", "[ -e /dev/shm/began ]"]},
            "periodSeconds": 1,
            "timeoutSeconds": 30,
        },
    });
    test.apply(&client(
        "asks",
        &json!({"restartPolicy": "Never", "containers": [container]}),
    ))?;
    wait_ready(&test, &["asks"])?;
    let resolves = |test: &TestFleet, name: &str, address: &str| -> Result<bool> {
        let name = format!("{name}.default.svc.cluster.local");
        let asked = test
            .fleet
            .on_node(&node, "busybox")?
            .args(["nslookup", &name, "10.96.0.10"])
            .output()?;
        Ok(String::from_utf8_lossy(&asked.stdout).contains(&format!("Address: {address}\n")))
    };

    test.fleet.kill_node(&node)?;
    ensure!(
        resolves(&test, "kubernetes", "10.96.0.1")?,
        "no answer without the daemon"
    );
    test.apply(&service("late", &json!({"ports": [{"port": 80}]})))?;
    let late =
        test.fleet
            .kubectl(&["get", "service", "late", "-o", "jsonpath={.spec.clusterIP}"])?;
    test.fleet.start_node(&node, &[])?;
    wait_until("the next daemon's server", WITHIN, || {
        resolves(&test, "late", &late)
    })?;
    // The exec itself may fail, because it ends the container.
    wait_until("the pod to exit", WITHIN, || {
        let _ended = test
            .fleet
            .kubectl(&["exec", "asks", "--", "sh", "-c", ": >/dev/shm/end"]);
        let phase =
            test.fleet
                .kubectl(&["get", "pod", "asks", "-o", "jsonpath={.status.phase}"])?;
        Ok(phase == "Succeeded" || phase == "Failed")
    })?;
    let phase = test
        .fleet
        .kubectl(&["get", "pod", "asks", "-o", "jsonpath={.status.phase}"])?;
    ensure!(phase == "Succeeded", "a query failed");
    test.fleet.kubectl(&["delete", "pod", "asks"])?;

    let saved = test.fleet.node_dir(&node).join("dns/zone.json");
    wait_until("the saved zone", WITHIN, || {
        Ok(std::fs::read_to_string(&saved).is_ok_and(|zone| zone.contains("late")))
    })?;
    test.fleet.kill_server(SERVER)?;
    test.fleet.power_off(&node)?;
    test.fleet.start_node(&node, &[])?;
    wait_until("names without the API server", WITHIN, || {
        resolves(&test, "late", &late)
    })
}

const SERVERS: [&str; 2] = ["10.96.0.10", "fd00:96::a"];

/// DNS servers of both families, answers over TCP, a pod that floods queries, and a replacement for
/// the node's DNS server.
#[test]
fn every_pod_gets_its_answers_whatever_way_it_asks() -> Result<()> {
    let node_args = vec!["--cluster-dns".to_owned(), SERVERS.join(",")];
    let options = Options {
        nodes: 1,
        family: Family::Dual,
        node_args,
        ..Options::default()
    };
    let test = TestFleet::start("e2e-dns-ways", options)?;
    // More addresses than an answer over UDP can have.
    let many: BTreeSet<String> = (1..=60).map(|last| format!("192.0.2.{last}")).collect();
    let endpoints: Vec<_> = many
        .iter()
        .map(|address| json!({"addresses": [address]}))
        .collect();
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "addressType": "IPv4",
        "endpoints": endpoints,
        "metadata": {"name": "many-1", "labels": {"kubernetes.io/service-name": "many"}},
    });
    let config = |server: &str| {
        json!({
            "dnsPolicy": "None",
            "dnsConfig": {"nameservers": [server], "searches": ["default.svc.cluster.local"]},
        })
    };
    let objects = [
        service(
            "web",
            &json!({"ipFamilyPolicy": "RequireDualStack", "ports": [{"port": 80}]}),
        ),
        service("many", &json!({"clusterIP": "None"})),
        format!("{slice}\n---\n"),
        client("four", &config(SERVERS[0])),
        client("six", &config(SERVERS[1])),
    ];
    test.apply(&objects.concat())?;
    wait_ready(&test, &["four", "six"])?;
    let kubectl = |args: &[&str]| test.fleet.kubectl(args);
    let web = kubectl(&[
        "get",
        "service",
        "web",
        "-o",
        "jsonpath={.spec.clusterIPs[*]}",
    ])?;
    let web: BTreeSet<String> = web.split(' ').map(str::to_owned).collect();
    assert_eq!(web.len(), 2);
    for pod in ["four", "six"] {
        // This musl does not ask again over TCP.
        for (library, name, expected) in [
            ("lookup-glibc", "web", &web),
            ("lookup-musl", "web", &web),
            ("lookup-glibc", "many", &many),
        ] {
            let mut found = BTreeSet::new();
            let waited = wait_until(&format!("{name} with {library} in {pod}"), WITHIN, || {
                found = lookup(kubectl, pod, library, name)?;
                Ok(found == *expected)
            });
            waited.with_context(|| format!("found {found:?}"))?;
        }
    }
    a_flood_takes_nothing_from_others(&test)?;
    another_dns_server_takes_over(&test)
}

fn a_flood_takes_nothing_from_others(test: &TestFleet) -> Result<()> {
    let asks = |name: &str, outstanding: u16, rounds: u32| {
        let server = format!("--server={}:53", SERVERS[0]);
        let args = json!([
            "dns",
            server,
            "--pattern=kubernetes.default.svc.cluster.local",
            "--round-ms=1000",
            format!("--outstanding={outstanding}"),
            format!("--rounds={rounds}"),
        ]);
        let container = json!({"name": "c", "image": "skep-echo:v1", "args": args});
        let spec = json!({
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 0,
            "containers": [container],
        });
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
            .to_string()
    };
    // More than a socket's queue holds.
    test.apply(&asks("floods", 4_000, 100_000))?;
    test.wait_for(
        &["pod", "floods", "-o", "jsonpath={.status.phase}"],
        |phase| phase == "Running",
    )?;
    test.apply(&asks("modest", 1, 3))?;
    test.wait_for(
        &["pod", "modest", "-o", "jsonpath={.status.phase}"],
        |phase| phase == "Succeeded",
    )?;
    let rounds: Vec<serde_json::Value> =
        serde_json::from_str(&test.fleet.kubectl(&["logs", "modest"])?)?;
    ensure!(
        rounds.len() == 3 && rounds.iter().all(|round| round["lost"] == 0),
        "{rounds:?}"
    );
    test.fleet
        .kubectl(&["delete", "pod", "floods", "modest"])
        .map(drop)
}

/// The Service `kube-dns` leads to the pods of its selector, as soon as it has one.
fn another_dns_server_takes_over(test: &TestFleet) -> Result<()> {
    let kubectl = |args: &[&str]| test.fleet.kubectl(args);
    let container = json!({
        "name": "c",
        "image": "skep-echo:v1",
        "args": ["serve"],
        "env": [{"name": "POD_NAME", "value": "other"}],
    });
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "spec": {"containers": [container]},
        "metadata": {
            "name": "other",
            "namespace": "kube-system",
            "labels": {"k8s-app": "other-dns"},
        },
    });
    test.apply(&pod.to_string())?;
    let select = |selector: &serde_json::Value| {
        let ports = json!([{"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 8080}]);
        let patch = json!({"spec": {"selector": selector, "ports": ports}}).to_string();
        kubectl(&[
            "-n",
            "kube-system",
            "patch",
            "service",
            "kube-dns",
            "--type=merge",
            "-p",
            &patch,
        ])
    };
    select(&json!({"k8s-app": "other-dns"}))?;
    let node = test.fleet.nodes().swap_remove(0);
    wait_for_answer(
        test,
        (&node, Some("four")),
        &over_udp(SERVERS[0], 53),
        "other",
    )?;
    select(&serde_json::Value::Null)?;
    let known = BTreeSet::from(["10.96.0.1".to_owned()]);
    wait_until("the node's own DNS server", WITHIN, || {
        Ok(lookup(kubectl, "four", "lookup-glibc", "kubernetes")? == known)
    })
}
