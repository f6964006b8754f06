//! `skep certificate rotate-ca` (docs/concepts/security.md).

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use skep_e2e::{TestCluster, TestFleet, WITHIN};
use skep_testkit::cluster::{read, state_dir};
use skep_testkit::fleet::{Fleet, Options};
use skep_testkit::wait_until;

use crate::security::Stream;

const NAME: &str = "e2e-rotate";
const ROTATE: &[&str] = &["certificate", "rotate-ca", "--grace", "5s"];
const KEYS: [&str; 6] = [
    "ca.key",
    "node-ca.key",
    "front-proxy-ca.key",
    "store-ca.key",
    "etcd-ca.key",
    "sa.key",
];
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_SECRET: &str = "apiVersion: v1\nkind: Secret\ntype: kubernetes.io/service-account-token\n\
    metadata: {name: token, annotations: {kubernetes.io/service-account.name: default}}\n";
const LEGACY_TOKEN: &[&str] = &[
    "get",
    "secret",
    "token",
    "-o",
    "go-template={{.data.token | base64decode}}",
];
const PODS_ARE_READY: &[&str] = &[
    "wait",
    "--for=condition=Ready",
    "pods",
    "--all",
    "--timeout=120s",
];

fn pod(name: &str, node: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  nodeName: {node}\n  \
         terminationGracePeriodSeconds: 1\n  tolerations: [{{operator: Exists}}]\n  \
         containers: [{{name: c, image: 'busybox:1', command: [sleep, '3600']}}]\n"
    )
}

fn pki_file(server: &str, name: &str) -> String {
    fs::read_to_string(state_dir(NAME).join(server).join("pki").join(name)).unwrap()
}

fn keys(server: &str) -> Vec<String> {
    KEYS.map(|name| pki_file(server, name)).to_vec()
}

fn account_file(fleet: &Fleet, pod: &str, name: &str) -> Result<String> {
    fleet.kubectl(&["exec", pod, "--", "cat", &format!("{ACCOUNT}/{name}")])
}

/// A client on the first host that knows only the CA from before the rotation.
struct OldClient<'a> {
    server: String,
    ca: &'a str,
}

impl OldClient<'_> {
    fn command(&self, fleet: &Fleet, credentials: &[&str]) -> Result<Command> {
        let mut command =
            fleet.on_node(&fleet.nodes()[0], &skep_e2e::kubectl()?.to_string_lossy())?;
        command.args([
            "--kubeconfig=/dev/null",
            "--server",
            &self.server,
            "--certificate-authority",
            self.ca,
        ]);
        command.args(credentials);
        Ok(command)
    }

    fn with_token(&self, fleet: &Fleet, token: &str) -> Result<String> {
        read(
            self.command(fleet, &["--token", token])?
                .args(["get", "--raw", "/apis"]),
        )
    }

    fn with_certificate(&self, fleet: &Fleet, pem: &str) -> Result<String> {
        read(
            self.command(fleet, &["--client-certificate", pem, "--client-key", pem])?
                .args(["get", "--raw", "/apis"]),
        )
    }
}

#[test]
fn all_keys_are_rotated_without_a_failed_request_and_despite_interruptions() -> Result<()> {
    let mut test = TestFleet::start(
        NAME,
        Options {
            servers: 3,
            nodes: 2,
            ..Options::default()
        },
    )?;
    let servers = test.fleet.servers();
    let nodes = test.fleet.nodes();
    let dir = tempfile::tempdir()?;
    let file = |name: &str| dir.path().join(name).display().to_string();
    test.apply(
        &[
            pod("running", &nodes[0]),
            pod("offline", &nodes[1]),
            TOKEN_SECRET.to_owned(),
        ]
        .join("---\n"),
    )?;
    test.fleet.kubectl(&[
        "create",
        "clusterrolebinding",
        "view",
        "--clusterrole=view",
        "--serviceaccount=default:default",
    ])?;
    test.fleet.kubectl(PODS_ARE_READY)?;
    let old_keys = keys(&servers[0]);
    let old_join = test.fleet.join_command(&[])?;
    let old_token = account_file(&test.fleet, "running", "token")?;
    let old_legacy = test.fleet.kubectl(LEGACY_TOKEN)?;
    fs::write(file("ca"), account_file(&test.fleet, "running", "ca.crt")?)?;
    fs::copy(test.fleet.kubeconfig(&servers[0]), file("admin"))?;
    for node in &nodes {
        fs::copy(
            test.fleet.node_dir(node).join("identity/client.pem"),
            file(node),
        )?;
    }
    let old = OldClient {
        server: format!("https://{}:6443", test.fleet.address(&nodes[0])?),
        ca: &file("ca"),
    };
    test.fleet.kill_node(&nodes[1])?;
    let not_ready = r#"{"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}"#;
    test.fleet.kubectl(&[
        "patch",
        "node",
        &nodes[1],
        "--subresource=status",
        "-p",
        not_ready,
    ])?;

    test.fleet
        .skep(&["kubeconfig", "create", "jane", "--file", &file("jane")])?;
    wait_until("jane in the plan", WITHIN, || {
        Ok(test
            .fleet
            .skep(&[ROTATE, &["--dry-run"]].concat())?
            .contains("jane"))
    })?;
    assert_eq!(keys(&servers[0]), old_keys);

    // A rotation waits for every server, and a restarted one continues.
    test.fleet.kill_server(&servers[2])?;
    wait_until("a leader", WITHIN, || {
        Ok(test
            .fleet
            .kubectl(&["label", "--overwrite", "pod/running", "a=b"])
            .is_ok())
    })?;
    let waiting = test
        .fleet
        .skep(&[ROTATE, &["--timeout", "3s", "--force"]].concat())
        .unwrap_err();
    assert!(
        format!("{waiting:#}").contains("timed out, waiting for servers"),
        "{waiting:#}"
    );
    test.fleet.start_server(&servers[2])?;
    test.fleet.stop_server(&servers[1])?;
    test.fleet.start_server(&servers[1])?;

    let fleet = &test.fleet;
    let is_done = AtomicBool::new(false);
    let requests = || {
        for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            // An annotation also makes the node update the pod's volumes.
            let annotate = [
                "annotate",
                "--overwrite",
                "pod/running",
                &format!("round={round}"),
            ];
            fleet.kubectl_at(&servers[round % servers.len()], &annotate)?;
            old.with_token(fleet, &account_file(fleet, "running", "token")?)?;
            std::thread::sleep(std::time::Duration::from_millis(500));
        }
        anyhow::Ok(())
    };
    let rotate = || {
        fleet.skep(&[ROTATE, &["--keep-old"]].concat())?;
        old.with_token(fleet, &old_token)
            .and(old.with_token(fleet, &old_legacy))?;
        let mut as_old_admin = Command::new(skep_e2e::kubectl()?);
        let mut watch = Stream::open(as_old_admin.args([
            "--kubeconfig",
            &file("admin"),
            "get",
            "--raw",
            "/api/v1/namespaces?watch=true",
        ]))?;
        let mut with_old_token = old.command(fleet, &["--token", &old_token])?;
        let mut by_token =
            Stream::open(with_old_token.args(["get", "--raw", "/api/v1/services?watch=true"]))?;
        let locked_out = fleet
            .skep(&[ROTATE, &["--kubeconfig", &file("admin")]].concat())
            .err()
            .context("it went on")?;
        anyhow::ensure!(
            format!("{locked_out:#}").contains("this kubeconfig would stop working"),
            "{locked_out:#}"
        );
        let output = fleet.skep(ROTATE)?;
        wait_until("the end of the old watches", WITHIN, || {
            Ok(watch.0.try_wait()?.and(by_token.0.try_wait()?).is_some())
        })
        .map(|()| output)
    };
    let output = std::thread::scope(|scope| {
        let requests = scope.spawn(requests);
        let output = rotate();
        is_done.store(true, Ordering::Relaxed);
        requests
            .join()
            .unwrap()
            .context("a request failed")
            .and(output)
    })?;
    assert!(
        output.contains(&format!("when they return: {}", nodes[1])),
        "{output}"
    );

    let new_keys = keys(&servers[0]);
    assert!(new_keys.iter().all(|key| !old_keys.contains(key)));
    assert!(servers.iter().all(|server| keys(server) == new_keys));
    let ca = pki_file(&servers[0], "ca.crt");
    let mut rounds = 0..;
    wait_until("the new CA alone in a pod", WITHIN, || {
        fleet.kubectl(&[
            "annotate",
            "--overwrite",
            "pod/running",
            &format!("after={}", rounds.next().unwrap()),
        ])?;
        Ok(account_file(fleet, "running", "ca.crt")?.trim() == ca.trim())
    })?;
    old.with_token(fleet, &fleet.kubectl(LEGACY_TOKEN)?)?;
    for token in [&old_token, &old_legacy] {
        assert_refused(old.with_token(fleet, token), &["You must be logged in"]);
    }
    let as_admin = read(Command::new(skep_e2e::kubectl()?).args([
        "--kubeconfig",
        &file("admin"),
        "get",
        "ns",
    ]));
    assert_refused(as_admin, BAD_CERTIFICATE);
    assert_refused(
        old.with_certificate(fleet, &file(&nodes[0])),
        BAD_CERTIFICATE,
    );
    let old_join: Vec<&str> = old_join.iter().map(String::as_str).collect();
    let refused = fleet.join_unknown_node(&dir.path().join("stranger"), &old_join)?;
    assert!(String::from_utf8_lossy(&refused.stderr).contains("does not match --ca-cert-hash"));
    assert!(
        output.contains(fleet.join_command(&[])?.last().unwrap()),
        "{output}"
    );

    // The offline node returns with its old settings and no token, after a restart of all servers.
    servers
        .iter()
        .try_for_each(|server| test.fleet.kill_server(server))?;
    servers[1..]
        .iter()
        .try_for_each(|server| test.fleet.spawn_server(server, &[]))?;
    test.fleet.start_server(&servers[0])?;
    old.with_certificate(&test.fleet, &file(&nodes[1]))?;
    test.fleet.start_node(&nodes[1], &old_join[2..])?;
    wait_until("a new token on the returned node", WITHIN, || {
        Ok(account_file(&test.fleet, "offline", "token")
            .and_then(|token| old.with_token(&test.fleet, &token))
            .is_ok())
    })?;
    wait_until("its old certificate to be refused", WITHIN, || {
        Ok(old.with_certificate(&test.fleet, &file(&nodes[1])).is_err())
    })
}

#[test]
fn the_keys_of_a_single_process_are_rotated_twice() -> Result<()> {
    let test = TestCluster::start("e2e-rotate-up")?;
    let kubeconfig = state_dir("e2e-rotate-up").join("admin.kubeconfig");
    for _ in 0..2 {
        let before = fs::read(&kubeconfig)?;
        let rotate = ["certificate", "rotate-ca", "--grace", "0s", "--kubeconfig"];
        read(
            Command::new(skep_e2e::skep()?)
                .args(rotate)
                .arg(&kubeconfig),
        )?;
        assert_ne!(fs::read(&kubeconfig)?, before);
    }
    test.apply(&pod("after", "e2e-rotate-up"))?;
    test.cluster.kubectl(PODS_ARE_READY)?;
    test.cluster
        .kubectl(&["exec", "after", "--", "true"])
        .map(drop)
}

/// What kubectl prints for a refused certificate. A reset can overtake the TLS alert.
const BAD_CERTIFICATE: &[&str] = &[
    "tls: ",
    "Unable to connect",
    "connection reset",
    "You must be logged in",
];

#[track_caller]
fn assert_refused(result: Result<String>, reasons: &[&str]) {
    let error = result.unwrap_err().to_string();
    assert!(
        reasons.iter().any(|reason| error.contains(reason)),
        "{error}"
    );
}
