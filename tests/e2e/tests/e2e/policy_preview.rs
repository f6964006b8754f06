//! Previews and suggestions of policies, the host firewall, and kept flows, in a cluster of two
//! nodes.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Output;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::Options;
use skep_testkit::wait_until;

use crate::cluster_policy::run;

const DENY_ALL: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, \
    spec: {podSelector: {}, policyTypes: [Ingress, Egress]}}";

const DNS: &str = "kube-system/kube-dns";

struct Stage {
    test: TestFleet,
    dir: tempfile::TempDir,
}

impl Stage {
    /// `default/server` on the first node, and `default/client` on the second.
    fn start(name: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let file = format!("--flow-export-file={}", dir.path().join("flows").display());
        let node_args = vec![
            file,
            "--flow-export-filter=verdict=dropped&port=7001".to_owned(),
        ];
        Self::on(
            TestFleet::start(
                name,
                Options {
                    nodes: 2,
                    node_args,
                    ..Options::default()
                },
            )?,
            dir,
        )
    }

    fn on(test: TestFleet, dir: tempfile::TempDir) -> Result<Self> {
        let nodes = test.fleet.nodes();
        run(
            &test,
            "server",
            "server",
            &nodes[0],
            &["serve", "--drain-ms", "0"],
        )?;
        run(&test, "client", "client", &nodes[1], &["pause"])?;
        Ok(Self { test, dir })
    }

    fn file(&self, text: &str) -> Result<String> {
        let path = self.dir.path().join("policy.yaml");
        // kubectl takes a file that begins with a brace for JSON.
        std::fs::write(&path, format!("---\n{text}"))?;
        Ok(path.display().to_string())
    }

    /// The warnings of a server-side dry run.
    fn dry_run(&self, policy: &str, more: &[&str]) -> Result<String> {
        let args = ["apply", "--dry-run=server", "-f", &self.file(policy)?];
        let Output { status, stderr, .. } = self
            .test
            .fleet
            .kubectl_command(&[&args, more].concat())
            .output()?;
        let warnings = String::from_utf8(stderr)?;
        assert!(status.success(), "{warnings}");
        Ok(warnings)
    }

    /// The connections that policies would deny, sorted.
    fn preview(&self, policies: &str) -> Result<Vec<String>> {
        let args = [
            "net",
            "policy",
            "preview",
            "-o",
            "json",
            "-f",
            &self.file(policies)?,
        ];
        let Output {
            status,
            stdout,
            stderr,
        } = self.test.fleet.skep_command(&args).output()?;
        let notes = String::from_utf8(stderr)?;
        assert!(
            notes
                .lines()
                .all(|note| note.contains("only open TCP connections are known")),
            "{notes}"
        );
        let rows: Vec<Value> = serde_json::from_slice(&stdout)?;
        assert_eq!(status.success(), rows.is_empty());
        let line = |row: &Value| {
            ["source", "destination", "port", "direction"]
                .map(|key| row[key].to_string())
                .join(" ")
        };
        let mut lines: Vec<String> = rows.iter().map(|row| line(row).replace('"', "")).collect();
        lines.sort();
        Ok(lines)
    }

    /// `ADDRESS:PORT` of `NAMESPACE/NAME`.
    fn service(&self, service: &str, port: u16) -> Result<String> {
        let (namespace, name) = service.split_once('/').unwrap();
        let path = format!("jsonpath={{.spec.clusterIP}}:{port}");
        self.test
            .fleet
            .kubectl(&["get", "service", "-n", namespace, name, "-o", &path])
    }

    fn echo(&self, pod: &str, args: &str) -> Result<Value> {
        let args: Vec<_> = ["exec", pod, "--", "/skep-echo"]
            .into_iter()
            .chain(args.split(' '))
            .collect();
        Ok(serde_json::from_str(&self.test.fleet.kubectl(&args)?)?)
    }

    fn connects(&self, pod: &str, target: &str, timeout_ms: u32) -> Result<bool> {
        Ok(self.echo(
            pod,
            &format!("load --count 1 --timeout-ms {timeout_ms} --target {target}"),
        )?["failed"]
            == 0)
    }

    fn resolve(&self, pod: &str) -> Result<()> {
        let server = self.service(DNS, 53)?;
        let args = format!(
            "dns --server {server} --pattern kubernetes.default.svc.cluster.local --rounds 1 --round-ms 10"
        );
        wait_until("an answer", WITHIN, || {
            Ok(self.echo(pod, &args)?[0]["per_second"].as_f64() > Some(0.0))
        })
    }
}

#[test]
fn the_preview_names_what_a_policy_then_denies() -> Result<()> {
    let stage = Stage::on(TestFleet::in_turn()?, tempfile::tempdir()?)?;
    let server = stage.test.fleet.kubectl(&[
        "get",
        "pod",
        "server",
        "-o",
        "jsonpath={.status.podIP}:8080",
    ])?;
    assert!(stage.connects("client", &server, 30_000)?);
    // The nodes also remember the connections of earlier tests.
    let denied = stage.preview(DENY_ALL)?;
    assert!(
        denied
            .iter()
            .any(|line| line == "default/client default/server 8080 egress"),
        "{denied:?}"
    );
    stage.test.apply(DENY_ALL)?;
    stage.test.fleet.skep(&["net", "wait", "policy", "deny"])?;
    assert!(!stage.connects("client", &server, 500)?);
    Ok(())
}

#[test]
fn a_policy_is_previewed_and_suggested_from_past_connections() -> Result<()> {
    let stage = Stage::start("e2e-preview")?;
    let test = &stage.test;
    let fleet = &stage.test.fleet;
    fleet.kubectl(&["expose", "pod", "server", "--port=80", "--target-port=8080"])?;
    fleet.skep(&["net", "wait", "service", "server"])?;
    let server = stage.service("default/server", 80)?;
    assert_eq!(stage.dry_run(DENY_ALL, &[])?, "");
    stage.resolve("client")?;
    assert!(stage.connects("client", &server, 30_000)?);
    // A pod that has ended, in a namespace of somebody else.
    fleet.kubectl(&["create", "namespace", "other"])?;
    let container = json!({
        "name": "c",
        "image": "skep-echo:v1",
        "args": ["load", "--count", "1", "--target", server],
    });
    let spec = json!({
        "restartPolicy": "Never",
        "automountServiceAccountToken": false,
        "containers": [container],
    });
    let metadata = json!({"name": "job", "namespace": "other", "labels": {"app": "job"}});
    let job =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string();
    wait_until("the service account", WITHIN, || {
        Ok(test.apply(&job).is_ok())
    })?;
    test.wait_for(&["pod", "job", "-n", "other"], |text| {
        text.contains("Completed")
    })?;
    fleet.kubectl(&["delete", "pod", "job", "-n", "other"])?;

    let expected = [
        "default/client default/server 8080 egress",
        "default/client kube-system/kube-dns 53 egress",
        "other/job default/server 8080 ingress",
    ];
    assert_eq!(stage.preview(DENY_ALL)?, expected);
    let warnings = stage.dry_run(DENY_ALL, &[])?;
    assert!(
        warnings.contains(
            "Warning: would deny other/job -> default/server on 8080/TCP (ingress, seen "
        ),
        "{warnings}"
    );
    fleet.kubectl(&[
        "create",
        "rolebinding",
        "tenant",
        "--clusterrole=edit",
        "--user=tenant",
    ])?;
    wait_until("the tenant's rights", WITHIN, || {
        Ok(fleet
            .kubectl(&["auth", "can-i", "list", "pods", "--as=tenant"])
            .is_ok())
    })?;
    let warnings = stage.dry_run(DENY_ALL, &["--as=tenant"])?;
    assert!(
        warnings.contains("a pod of another namespace -> default/server")
            && !warnings.contains("other/job"),
        "{warnings}"
    );
    fleet.kubectl(&[
        "create",
        "role",
        "writer",
        "--verb=get,create",
        "--resource=networkpolicies",
    ])?;
    fleet.kubectl(&[
        "create",
        "rolebinding",
        "writer",
        "--role=writer",
        "--user=writer",
    ])?;
    wait_until("the writer's rights", WITHIN, || {
        Ok(fleet
            .kubectl(&["auth", "can-i", "get", "netpol", "--as=writer"])
            .is_ok())
    })?;
    assert_eq!(stage.dry_run(DENY_ALL, &["--as=writer"])?, "");
    let cluster_wide = "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, metadata: {name: jobs}, spec: \
        {tier: Admin, priority: 1, subject: {pods: {podSelector: {matchLabels: {app: job}}}}, egress: [{action: Deny, to: [{namespaces: {}}], \
        protocols: [{tcp: {destinationPort: {number: 8080}}}]}]}}";
    assert_eq!(
        stage.preview(cluster_wide)?,
        ["other/job default/server 8080 egress"]
    );
    assert!(
        stage
            .dry_run(cluster_wide, &[])?
            .contains("would deny other/job -> default/server")
    );

    let suggested = fleet.skep(&["net", "policy", "suggest"])?;
    assert_eq!(stage.preview(&suggested)?, [""; 0], "{suggested}");
    test.apply(&suggested)?;
    fleet.skep(&["net", "wait", "policy", "default-deny"])?;
    stage.resolve("client")?;
    assert!(stage.connects("client", &server, 30_000)?);
    let closed = fleet.kubectl(&[
        "get",
        "pod",
        "server",
        "-o",
        "jsonpath={.status.podIP}:7000",
    ])?;
    assert!(!stage.connects("client", &closed, 500)?);
    let flows = fleet.skep(&[
        "net",
        "flows",
        "--cluster",
        "--since",
        "1h",
        "--pod",
        "client",
    ])?;
    let has = |parts: [&str; 2]| {
        flows
            .lines()
            .any(|line| parts.iter().all(|part| line.contains(part)))
    };
    assert!(
        has(["forwarded", ":8080)  2 times"])
            && has(["reason egress_policy", "default/allow-client"]),
        "{flows}"
    );
    Ok(())
}

#[test]
fn a_node_policy_closes_the_selected_nodes_but_not_the_cluster() -> Result<()> {
    let stage = Stage::start("e2e-nnp")?;
    let test = &stage.test;
    let fleet = &stage.test.fleet;
    let node = stage.test.fleet.nodes().remove(0);
    let service = SocketAddr::new(fleet.address(&node)?, 7_001);
    let netns = format!("/proc/{}/ns/net", fleet.node_pid(&node)?);
    let listen = move || -> Result<TcpListener> {
        nix::sched::setns(
            std::fs::File::open(netns)?,
            nix::sched::CloneFlags::CLONE_NEWNET,
        )?;
        Ok(TcpListener::bind(service)?)
    };
    let _listener = std::thread::spawn(listen).join().unwrap()?;
    let connect = |timeout| {
        fleet
            .router()
            .enter(|| TcpStream::connect_timeout(&service, timeout))
    };
    let _open = connect(WITHIN)??;

    let deny = |field: &str| json!([{"action": "Deny", field: [{"networks": ["0.0.0.0/0"]}]}]);
    let spec = json!({
        "tier": "Admin",
        "priority": 0,
        "subject": {"nodes": {"matchLabels": {"wall": "yes"}}},
        "ingress": deny("from"),
        "egress": deny("to"),
    });
    let policy = json!({
        "apiVersion": "skep.io/v1alpha1",
        "kind": "NodeNetworkPolicy",
        "metadata": {"name": "wall"},
        "spec": spec,
    });
    assert_eq!(stage.preview(&policy.to_string())?, [""; 0]);
    fleet.kubectl(&["label", "node", &node, "wall=yes"])?;
    let expected = format!(
        "{} node {node} ({}) 7001 ingress",
        crate::cluster_policy::OUTSIDE,
        service.ip()
    );
    assert_eq!(stage.preview(&policy.to_string())?, [expected]);
    test.apply(&policy.to_string())?;
    fleet.skep(&["net", "wait", "node-policy", "wall"])?;
    wait_until("an exported drop", WITHIN, || {
        connect(Duration::from_millis(200))?.unwrap_err();
        let lines = std::fs::read_to_string(stage.dir.path().join("flows")).unwrap_or_default();
        Ok(lines
            .contains(r#""reason":"node_ingress_policy","policy":"Admin:node/wall ingress[0]""#))
    })?;

    // The API, the kubelet, probes, DNS and the pods' own traffic.
    run(test, "late", "late", &node, &["serve", "--drain-ms", "0"])?;
    fleet.kubectl(&["expose", "pod", "late", "--port=8080"])?;
    fleet.skep(&["net", "wait", "service", "late"])?;
    let late = stage.service("default/late", 8080)?;
    assert!(stage.connects("client", &late, 30_000)? && stage.connects("server", &late, 30_000)?);
    stage.resolve("server")?;
    // The DNS server's address is the host's, but only its own port is open.
    assert!(!stage.connects("server", &stage.service(DNS, 7_001)?, 500)?);
    let drops = fleet.net(
        &node,
        &[
            "flows", "--since", "1h", "--pod", "server", "--port", "7001",
        ],
    )?;
    assert!(drops.contains("node_ingress_policy"), "{drops}");
    fleet.net(&node, &["verify"])?;

    fleet.kubectl(&["label", "node", &node, "wall-"])?;
    wait_until("the node to open", WITHIN, || {
        Ok(connect(Duration::from_millis(200))?.is_ok())
    })
}
