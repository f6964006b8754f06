//! Outgoing connections through tinyproxy (docs/guides/operations/http-proxy.md).

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{Options, SERVER};
use skep_testkit::{Process, wait_until};

const NODE: &str = "e2e-http-proxy-1";
/// The proxy's host. Each client is sent to a closed port of its own there, which the proxy logs.
const OUTSIDE: &str = "198.18.0.254";
const PROXY: &str = "http://jane:example@198.18.0.254:3128";

#[test]
fn clients_follow_the_proxy_variables_except_within_the_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut test = TestFleet::start("e2e-http-proxy", options(dir.path())?)?;
    let config = dir.path().join("proxy.conf");
    let log = dir.path().join("proxy.log");
    fs::write(
        &config,
        format!("Port 3128\nListen {OUTSIDE}\nBasicAuth jane example\nLogFile {log:?}\n"),
    )?;
    let _proxy = Process::spawn(
        test.fleet
            .router()
            .command("tinyproxy")?
            .args(["-d", "-c"])
            .arg(config),
        Duration::ZERO,
    )?;
    let logged = |text: &str| {
        fs::read_to_string(&log)
            .unwrap_or_default()
            .matches(text)
            .count()
    };
    let wait_for = |text: &str| wait_until(text, WITHIN, || Ok(logged(text) > 0));
    wait_for("Accepting connections")?;

    // The node joins through the proxy. Its containerd still runs without one.
    let join = test.fleet.join_command(&[])?;
    test.fleet.kill_node(NODE)?;
    test.fleet.kubectl(&["delete", "node", NODE])?;
    fs::remove_dir_all(test.fleet.node_dir(NODE).join("identity"))?;
    test.fleet.environment = ["HTTPS_PROXY", "http_proxy"]
        .map(|name| (name, PROXY.to_owned()))
        .to_vec();
    test.fleet
        .environment
        .push(("NO_PROXY", "other.test".to_owned()));
    test.fleet.stop_server(SERVER)?;
    test.fleet.start_server(SERVER)?;
    test.fleet
        .start_node(NODE, &join.iter().map(String::as_str).collect::<Vec<_>>())?;
    test.fleet.wait_ready()?;
    let server = format!("{}:6443", test.fleet.address(NODE)?);
    wait_for(&format!("CONNECT {server}"))?;

    let cluster_ip = test.fleet.kubectl(&[
        "get",
        "service",
        "kubernetes",
        "-o",
        "jsonpath={.spec.clusterIP}",
    ])?;
    test.apply(
        &(webhook("inside", &cluster_ip) + &webhook("outside", &format!("{OUTSIDE}:1003"))),
    )?;
    wait_until("a call of the webhook", WITHIN, || {
        test.fleet
            .kubectl(&["create", "quota", "a", "--dry-run=server"])?;
        Ok(logged(&format!("CONNECT {OUTSIDE}:1003")) > 0)
    })?;
    test.fleet
        .kubectl(&["run", "inside", &format!("--image={cluster_ip}/app:1")])?;
    test.wait_for(&["pod", "inside"], |row| row.contains("ImagePull"))?;
    test.fleet
        .kubectl(&["run", "outside", &format!("--image={OUTSIDE}:1004/app:1")])?;
    for (method, port) in [("POST http://", 1002), ("CONNECT ", 1004)] {
        wait_for(&format!("{method}{OUTSIDE}:{port}"))?;
    }
    assert_eq!(logged(&cluster_ip), 0);

    let traced = start_traced_server(&test, dir.path())?;
    wait_for(&format!("CONNECT {OUTSIDE}:1001"))?;
    drop(traced);

    check_commands(&test, dir.path(), &server)?;
    wait_for(&format!("CONNECT {OUTSIDE}:1005"))?;
    wait_for(&format!("http://{OUTSIDE}:1006/bucket"))?;

    // A node that has joined does not depend on the proxy.
    test.fleet.kill_node(NODE)?;
    test.fleet.environment[0].1 = format!("{OUTSIDE}:1");
    test.fleet.start_node(NODE, &[])?;
    test.fleet
        .kubectl(&["run", "later", "--image=skep-echo:v1", "--", "serve"])?;
    test.wait_for(&["pod", "later"], |row| row.contains("Running"))
        .map(drop)
}

/// The cluster's own server would reach its collector from the test's network namespace.
fn start_traced_server(test: &TestFleet, dir: &Path) -> Result<Process> {
    let traces = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: TracingConfiguration\n\
         endpoint: {OUTSIDE}:1001\nsamplingRatePerMillion: 200000"
    );
    fs::write(dir.join("traces"), traces)?;
    let advertise = format!("--advertise={}:6444", test.fleet.address(NODE)?);
    let mut server = test
        .fleet
        .on_node(NODE, &skep_e2e::skep()?.to_string_lossy())?;
    server
        .args([
            "server",
            &advertise,
            "--peer-port=0",
            "--listen=127.0.0.1:0",
            "--state-dir",
        ])
        .arg(dir.join("traced"));
    server.arg("--tracing-config-file").arg(dir.join("traces"));
    Process::spawn(
        server
            .env("HTTPS_PROXY", PROXY)
            .env("NO_PROXY", "other.test"),
        Duration::ZERO,
    )
}

/// A server with a scheduler extender.
fn options(dir: &Path) -> Result<Options> {
    let scheduler = format!(
        "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n\
         extenders: [{{urlPrefix: 'http://{OUTSIDE}:1002', filterVerb: filter, ignorable: true}}]"
    );
    fs::write(dir.join("scheduler"), scheduler)?;
    let server_args = vec![format!(
        "--scheduler-config={}",
        dir.join("scheduler").display()
    )];
    Ok(Options {
        nodes: 1,
        server_args,
        ..Options::default()
    })
}

fn webhook(name: &str, host: &str) -> String {
    format!(
        "---\napiVersion: admissionregistration.k8s.io/v1\nkind: ValidatingWebhookConfiguration\n\
         metadata: {{name: {name}}}\nwebhooks: [{{name: a.b.test, clientConfig: {{url: 'https://{host}'}}, \
         failurePolicy: Ignore, timeoutSeconds: 2, sideEffects: None, admissionReviewVersions: [v1], \
         rules: [{{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [resourcequotas]}}]}}]\n"
    )
}

/// Compares `skep` with kubectl, and runs the commands that have other clients.
fn check_commands(test: &TestFleet, dir: &Path, server: &str) -> Result<()> {
    let skep = skep_e2e::skep()?;
    let kubectl = skep_e2e::kubectl()?;
    let list = std::env::join_paths([
        dir.join("missing"),
        dir.join("first"),
        test.fleet.kubeconfig(SERVER),
    ])?;
    let run = |binary: &Path, args: &str, variables: &[(&str, &str)]| {
        let mut command = test.fleet.router().command(&binary.to_string_lossy())?;
        read(
            command
                .args(args.split(' '))
                .env_clear()
                .env("KUBECONFIG", &list)
                .envs(variables.iter().copied()),
        )
    };
    let name = test
        .fleet
        .kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].name}"])?;
    let state_dir = skep_testkit::cluster::state_dir("e2e-http-proxy")
        .join(SERVER)
        .display()
        .to_string();
    let wrong = &*PROXY.replace("example", "wrong");
    let ca = format!("{state_dir}/pki/ca.crt");
    for (proxy_url, proxy, no_proxy, works) in [
        ("", PROXY, "", true),
        ("", wrong, "", false),
        ("", wrong, "a.test, 198.18.0.0/24", true),
        ("", wrong, server, true),
        ("", wrong, &server.replace("6443", "443"), false),
        ("", "not%a%URL", "", true),
        (PROXY, wrong, "", true),
        (wrong, "", "*", false),
    ] {
        let cluster = format!("{{server: 'https://{server}', proxy-url: '{proxy_url}'}}");
        fs::write(
            dir.join("first"),
            format!("clusters: [{{name: {name}, cluster: {cluster}}}]"),
        )?;
        for (binary, args) in [
            (&kubectl, "get --raw /api"),
            (&skep, "token list"),
            (&skep, "net lag"),
        ] {
            let outcome = run(
                binary,
                args,
                &[
                    ("https_proxy", proxy),
                    ("NO_PROXY", no_proxy),
                    ("SSL_CERT_FILE", &ca),
                ],
            );
            assert_eq!(
                outcome.is_ok(),
                works,
                "{args} with {:?}: {outcome:?}",
                (proxy_url, proxy, no_proxy)
            );
        }
    }
    run(
        &skep,
        &format!("store status --endpoints {OUTSIDE}:1005"),
        &[("HTTPS_PROXY", PROXY)],
    )
    .unwrap_err();
    let s3 = format!("http://{OUTSIDE}:1006");
    let s3 = [
        ("HTTP_PROXY", PROXY),
        ("AWS_ENDPOINT_URL", &s3),
        ("AWS_ACCESS_KEY_ID", "a"),
        ("AWS_SECRET_ACCESS_KEY", "b"),
    ];
    run(
        &skep,
        &format!("store backup s3://bucket --state-dir {state_dir}"),
        &s3,
    )
    .unwrap_err();
    Ok(())
}
