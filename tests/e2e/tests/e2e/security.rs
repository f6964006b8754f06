//! Credentials and their revocation, and what a local user of a machine can read
//! (docs/concepts/security.md).

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};
use skep_e2e::{TestCluster, TestFleet, WITHIN};
use skep_testkit::cluster::{read, state_dir};
use skep_testkit::fleet::{Options, SERVER};
use skep_testkit::shared::SINGLE;
use skep_testkit::wait_until;

const READER: &str = "apiVersion: v1\nkind: Secret\nmetadata: {name: key}\nstringData: {value: s3cret}\n---\n\
    apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: data}\n\
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}\n---\n\
    apiVersion: v1\nkind: Pod\nmetadata: {name: reader}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
    - {name: c, image: 'busybox:1', command: [sh, -c, 'cat /key/value | tee /data/copy /copy; echo; sleep 3600'],\n     \
    volumeMounts: [{name: key, mountPath: /key}, {name: data, mountPath: /data}]}\n  \
    volumes: [{name: key, secret: {secretName: key}}, {name: data, persistentVolumeClaim: {claimName: data}}]\n";
const READER_IS_READY: &[&str] = &[
    "wait",
    "--for=condition=Ready",
    "pod/reader",
    "--timeout=120s",
];

/// A long request, from its first output on.
pub(crate) struct Stream(pub(crate) Child);

impl Stream {
    pub(crate) fn open(command: &mut Command) -> Result<Self> {
        let mut stream = Self(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()?,
        );
        std::io::Read::read_exact(stream.0.stdout.as_mut().context("the output")?, &mut [0])?;
        Ok(stream)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn is_unauthorized(command: &mut Command) -> bool {
    read(command).is_err_and(|error| format!("{error:#}").contains("You must be logged in"))
}

#[test]
fn a_revoked_certificate_is_refused_by_servers_and_nodes_also_on_open_connections() -> Result<()> {
    let mut test = TestFleet::start(
        "e2e-revoke",
        Options {
            nodes: 1,
            ..Options::default()
        },
    )?;
    let node = "e2e-revoke-1";
    let dir = tempfile::tempdir()?;
    let file = |name: &str| dir.path().join(name).display().to_string();
    test.apply(READER)?;
    test.fleet.kubectl(READER_IS_READY)?;
    test.fleet.skep(&[
        "kubeconfig",
        "create",
        "jane",
        "--group",
        "a,operators,z",
        "--file",
        &file("jane"),
    ])?;
    fs::write(
        file("john"),
        test.fleet
            .skep(&["kubeconfig", "create", "john", "--group", "operators"])?,
    )?;
    test.fleet.kubectl(&[
        "create",
        "clusterrolebinding",
        "operators",
        "--clusterrole=cluster-admin",
        "--group=operators",
    ])?;
    let node_ca = [
        "-n",
        "kube-public",
        "get",
        "configmap",
        "kubelet-serving-ca",
        "-o",
        "jsonpath={.data.ca\\.crt}",
    ];
    fs::write(file("node-ca"), test.fleet.kubectl(&node_ca)?)?;
    let kubectl = skep_e2e::kubectl()?.display().to_string();
    let kubelet = format!("https://{}:10250", test.fleet.address(node)?);
    let to_kubelet = [
        "--server",
        &kubelet,
        "--certificate-authority",
        &file("node-ca"),
        "get",
        "--raw",
    ];
    let run = |test: &TestFleet, user: &str, args: &[&[&str]]| {
        let mut command = test.fleet.on_node(node, &kubectl).unwrap();
        command
            .args(["--kubeconfig", &file(user)])
            .args(args.concat());
        command
    };
    let groups = read(&mut run(
        &test,
        "jane",
        &[&[
            "auth",
            "whoami",
            "-o",
            "jsonpath={.status.userInfo.groups[*]}",
        ]],
    ))?;
    assert_eq!(groups, "a operators z system:authenticated");
    let by_cluster_ca = read(&mut run(
        &test,
        "jane",
        &[&to_kubelet[..2], &["get", "--raw", "/pods"]],
    ));
    assert!(
        format!("{:#}", by_cluster_ca.unwrap_err()).contains("unknown authority"),
        "a node cannot pose as the API"
    );

    let mut streams = [
        Stream::open(&mut run(
            &test,
            "jane",
            &[&["get", "--raw", "/api/v1/pods?watch=true"]],
        ))?,
        Stream::open(&mut run(
            &test,
            "jane",
            &[&["exec", "-i", "reader", "--", "sh", "-c", "echo open; cat"]],
        ))?,
        Stream::open(&mut run(
            &test,
            "jane",
            &[
                &to_kubelet,
                &["/containerLogs/default/reader/c?follow=true"],
            ],
        ))?,
    ];
    wait_until("jane to be listed", WITHIN, || {
        Ok(test.fleet.skep(&["certificate", "list"])?.contains("jane"))
    })?;
    test.fleet
        .skep(&["certificate", "revoke", "--user", "jane"])?;
    for stream in &mut streams {
        wait_until("the end of a stream", WITHIN, || {
            Ok(stream.0.try_wait()?.is_some())
        })?;
    }
    assert!(is_unauthorized(&mut run(
        &test,
        "jane",
        &[&to_kubelet, &["/pods"]]
    )));
    read(&mut run(&test, "john", &[&to_kubelet, &["/pods"]]))?;

    // The admin's own certificate, by its file. A restart issues a new one, and forgets nothing.
    let server = test.fleet.servers().remove(0);
    fs::copy(test.fleet.kubeconfig(&server), file("admin"))?;
    test.fleet
        .skep(&["certificate", "revoke", "--file", &file("admin")])?;
    test.fleet.stop_server(&server)?;
    test.fleet.start_server(&server)?;
    assert!(is_unauthorized(&mut run(
        &test,
        "jane",
        &[&["get", "--raw", "/version"]]
    )));
    assert!(is_unauthorized(&mut run(
        &test,
        "admin",
        &[&[
            "--server",
            &server_of(&file("john"))?,
            "get",
            "--raw",
            "/version"
        ]]
    )));

    // A token cannot claim the name of an existing node, and a node's certificate is revoked with
    // its Node.
    let join = test.fleet.join_command(&[])?;
    test.apply("apiVersion: v1\nkind: Node\nmetadata: {name: e2e-revoke-stranger}\n")?;
    let refused = test.fleet.join_unknown_node(
        &dir.path().join("stranger"),
        &join.iter().map(String::as_str).collect::<Vec<_>>(),
    )?;
    let text = String::from_utf8_lossy(&refused.stderr);
    assert!(text.contains("a Node with this name exists"), "{text}");
    let pem = test
        .fleet
        .node_dir(node)
        .join("identity/client.pem")
        .display()
        .to_string();
    let as_node = [
        "--client-certificate",
        &pem,
        "--client-key",
        &pem,
        "get",
        "--raw",
        "/version",
    ];
    read(&mut run(&test, "john", &[&as_node]))?;
    test.fleet
        .kubectl(&["delete", "node", node, "e2e-revoke-stranger"])?;
    wait_until("the node's refusal", WITHIN, || {
        Ok(is_unauthorized(&mut run(&test, "john", &[&as_node])))
    })?;
    assert_eq!(
        test.fleet.kubectl(&["get", "nodes", "-o", "name"])?,
        "",
        "it did not register again"
    );
    Ok(())
}

#[test]
fn a_restore_keeps_later_revocations_and_later_nodes_can_be_revoked() -> Result<()> {
    const REVOKED: &[&str] = &["issuedcertificates", "--field-selector=spec.revoked=true"];
    let mut test = TestFleet::start(
        "e2e-restore",
        Options {
            nodes: 1,
            ..Options::default()
        },
    )?;
    let node = "e2e-restore-1";
    let dir = tempfile::tempdir()?;
    let state = state_dir("e2e-restore").join(SERVER);
    let file = |name: &str| dir.path().join(name).display().to_string();
    let ledger = state.join("pki/certificates.json");
    let snapshot = |test: &TestFleet, verb| {
        read(
            test.fleet
                .skep_command(&["store", "snapshot", verb, &file("snapshot"), "--state-dir"])
                .arg(&state),
        )
    };
    let create = |test: &TestFleet, user| {
        test.fleet
            .skep(&["kubeconfig", "create", user, "--file", &file(user)])
    };
    let is_refused = |test: &TestFleet, user: &str, more: &[&str]| {
        let mut kubectl = test
            .fleet
            .on_node(node, &skep_e2e::kubectl()?.to_string_lossy())?;
        anyhow::Ok(is_unauthorized(
            kubectl
                .args(["--kubeconfig", &file(user), "get", "--raw", "/api"])
                .args(more),
        ))
    };
    create(&test, "early")?;
    test.fleet.kill_node(node)?;
    test.fleet.kubectl(&["delete", "node", node])?;
    test.wait_for(REVOKED, |rows| rows.contains(node))?;
    snapshot(&test, "save")?;

    create(&test, "late")?;
    test.wait_for(&["issuedcertificates"], |rows| rows.contains("late"))?;
    for user in ["early", "late"] {
        test.fleet
            .skep(&["certificate", "revoke", "--user", user])?;
    }
    create(&test, "idle")?;
    wait_until("the records to be saved", WITHIN, || {
        Ok(fs::read_to_string(&ledger)?.contains("idle"))
    })?;
    let join = test.fleet.join_command(&[])?;
    test.fleet
        .start_node(node, &join.iter().map(String::as_str).collect::<Vec<_>>())?;
    test.fleet.wait_ready()?;

    for has_ledger in [true, false] {
        test.fleet.kill_server(SERVER)?;
        fs::remove_dir_all(state.join("store"))?;
        if !has_ledger {
            fs::remove_file(&ledger)?;
        }
        let advice = snapshot(&test, "restore")?;
        assert!(
            advice.contains(if has_ledger {
                "stay in force (3,"
            } else {
                "are valid again"
            }),
            "{advice}"
        );
        test.fleet.start_server(SERVER)?;
        if has_ledger {
            test.wait_for(&["issuedcertificates"], |rows| rows.contains("idle"))?;
            test.wait_for(REVOKED, |rows| {
                rows.contains("early") && rows.contains("late")
            })?;
        }
        for (user, is_revoked) in [("early", has_ledger), ("late", has_ledger), ("idle", false)] {
            assert_eq!(is_refused(&test, user, &[])?, is_revoked, "{user}");
        }
        test.fleet.wait_ready()?;
        let uid = test
            .fleet
            .kubectl(&["get", "node", node, "-o", "jsonpath={.metadata.uid}"])?;
        test.wait_for(
            &["issuedcertificates", "-o", "jsonpath={..nodeUID}"],
            |bound| bound.contains(&uid),
        )?;
    }
    let pem = test
        .fleet
        .node_dir(node)
        .join("identity/client.pem")
        .display()
        .to_string();
    test.fleet.kubectl(&["delete", "node", node])?;
    wait_until("the node's refusal", WITHIN, || {
        is_refused(
            &test,
            "idle",
            &["--client-certificate", &pem, "--client-key", &pem],
        )
    })
}

fn server_of(kubeconfig: &str) -> Result<String> {
    let clusters = kube::config::Kubeconfig::read_from(kubeconfig)?.clusters;
    clusters
        .into_iter()
        .find_map(|named| named.cluster?.server)
        .context("the kubeconfig has no server")
}

/// Files that other users than root can read or write, relative to `top`.
fn exposed(top: &Path, path: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    // Some files are temporary.
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return Ok(());
    };
    let shared = metadata.mode() & 0o007
        | if metadata.gid() == 0 {
            0
        } else {
            metadata.mode() >> 3 & 0o007
        };
    if metadata.is_dir() && shared & 0o001 != 0 {
        found.extend((shared & 0o002 != 0).then(|| path.to_owned()));
        fs::read_dir(path)?.try_for_each(|entry| exposed(top, &entry?.path(), found))?;
    } else if (metadata.is_file() && shared & 0o006 != 0)
        || (!metadata.is_dir() && !metadata.is_symlink() && shared & 0o002 != 0)
    {
        found.push(path.strip_prefix(top)?.to_owned());
    }
    Ok(())
}

#[test]
fn a_local_user_can_read_no_state_of_the_cluster() -> Result<()> {
    /// Binaries and their settings, data that `ip route` and `ps` also show, and the log that tests
    /// keep.
    const PUBLIC: &[&str] = &[
        "cni/bin",
        "cni/net.d",
        "cni/ranges",
        "cni/leases.json",
        "containerd/config.toml",
        "containerd/process.json",
        "up.json",
        "up.log",
    ];
    let test = TestCluster::in_turn()?;
    let state = state_dir(SINGLE);
    test.apply(READER)?;
    test.cluster.kubectl(READER_IS_READY)?;
    let mut snapshot = Command::new(skep_e2e::skep()?);
    snapshot
        .args(["store", "snapshot", "save"])
        .arg(state.join("saved.db"))
        .arg("--state-dir")
        .arg(&state);
    read(&mut snapshot)?;
    let mut found = Vec::new();
    exposed(&state, &state, &mut found)?;
    found.retain(|path| !PUBLIC.iter().any(|public| path.starts_with(public)));
    assert_eq!(found, [""; 0].map(PathBuf::from));
    Ok(())
}
