//! etcdctl prints the same output for etcd and for Skep's store.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use skep_testkit::{Etcd, Process};

use crate::harness::{BOUND, Served, etcd_bin_dir, etcdctl, output_of, run};

/// Commands in order, with their input.
const COMMANDS: &[(&str, &str)] = &[
    ("get x", ""),
    ("put a 1", ""),
    ("put b 2", ""),
    ("put a 3 --prev-kv", ""),
    ("put c/1 z", ""),
    ("put c/2 y", ""),
    ("put c/3 x", ""),
    ("put c/2 w", ""),
    ("get a", ""),
    ("get a c", ""),
    ("get c/ --prefix", ""),
    ("get b --from-key", ""),
    ("get c/ --prefix --limit 2", ""),
    ("get c/ --prefix --limit 2 --order DESCEND", ""),
    ("get c/ --prefix --sort-by VERSION --order DESCEND", ""),
    (
        "get c/ --prefix --sort-by CREATE --order DESCEND --limit 1",
        "",
    ),
    ("get c/ --prefix --sort-by MODIFY", ""),
    ("get c/ --prefix --sort-by VALUE --keys-only", ""),
    ("get a --rev 2", ""),
    ("get a --consistency s", ""),
    ("get a --rev 99", ""),
    ("put a --ignore-value", ""),
    ("put a 4 --ignore-lease", ""),
    ("put missing --ignore-value", ""),
    ("put a 5 --lease 1234", ""),
    ("del a --prev-kv", ""),
    ("del a", ""),
    ("del c/1 c/3", ""),
    (
        "txn",
        "value(\"b\") = \"2\"\nver(\"x\") = \"0\"\n\nput b 3\nget c/ --prefix\ndel c/3\n\nget b\n\n",
    ),
    (
        "txn",
        "mod(\"b\") > \"99\"\n\nput b 4\n\nget b\nput d 1\n\n",
    ),
    ("txn", "\nput b 4\nput b 5\n\n\n"),
    ("txn", "\nput b 4\ndel a c\n\n\n"),
    ("get --prefix --rev 10 c", ""),
    ("endpoint hashkv", ""),
    ("compaction 11", ""),
    ("compaction 11", ""),
    ("compaction 99", ""),
    ("get a --rev 3", ""),
    ("get c/ --prefix --rev 11", ""),
    ("put e 1", ""),
    ("endpoint hashkv", ""),
    ("compaction 15 --physical", ""),
    ("endpoint hashkv", ""),
    ("endpoint health", ""),
    ("lease revoke 1234", ""),
    ("lease timetolive 1234", ""),
    ("alarm list", ""),
    ("alarm disarm", ""),
    ("defrag", ""),
];

/// Removes what differs between any two clusters.
fn comparable(text: &[u8], endpoint: &str) -> String {
    let text = String::from_utf8_lossy(text).replace(endpoint, "ENDPOINT");
    let lines = text.lines().filter(|line| {
        !["\"ClusterID\"", "\"MemberID\"", "\"RaftTerm\""]
            .iter()
            .any(|id| line.starts_with(id))
    });
    // The duration of a health check.
    let lines = lines.map(|line| line.split(": took = ").next().unwrap_or_default());
    // The client's log has timestamps and the address.
    let lines = lines.map(|line| {
        line.split_once("\"error\":")
            .map_or(line, |(_, error)| error)
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_prints_the_same_as_with_an_etcd() {
    let etcd = Etcd::start(&etcd_bin_dir()).unwrap();
    let served = Served::start().await;
    let mut differences = Vec::new();
    for (command, input) in COMMANDS {
        let mut args: Vec<&str> = command.split(' ').collect();
        if ["get", "put", "del", "txn"].contains(&args[0]) {
            args.extend(["--write-out", "fields"]);
        }
        let mut texts = Vec::new();
        for endpoint in [etcd.endpoint(), served.secure.clone()] {
            let output = run(&endpoint, &args, input).await;
            let text = comparable(&[output.stdout, output.stderr].concat(), &endpoint);
            texts.push(format!("{} {text}", output.status));
        }
        if texts[0] != texts[1] {
            differences.push(format!(
                "{command}\n--- etcd\n{}\n--- skep\n{}",
                texts[0], texts[1]
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

/// Reads this many lines of a command's output, then stops it.
async fn lines(endpoint: &str, args: &[&str], number: usize) -> Vec<String> {
    let mut command = etcdctl(endpoint, args);
    let work = move || {
        let mut process = Process::spawn(command.stdout(Stdio::piped()), BOUND).unwrap();
        let out = BufReader::new(process.child().stdout.take().unwrap());
        out.lines().take(number).map(Result::unwrap).collect()
    };
    tokio::time::timeout(BOUND, tokio::task::spawn_blocking(work))
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_watches_leases_locks_and_elects() {
    let served = Served::start().await;
    let endpoint = &served.secure;
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3")] {
        output_of(endpoint, &["put", key, value]).await;
    }
    output_of(endpoint, &["del", "a"]).await;
    let seen = lines(endpoint, &["watch", "a", "--rev", "1", "--prev-kv"], 11).await;
    assert_eq!(seen.join(" "), "PUT a 1 PUT a 1 a 3 DELETE a 3");

    assert!(
        output_of(endpoint, &["lease", "grant", "1"])
            .await
            .contains("granted with TTL(2s)")
    );
    let granted = output_of(endpoint, &["lease", "grant", "500"]).await;
    let lease = granted.split(' ').nth(1).unwrap();
    for key in ["l2", "l1"] {
        output_of(endpoint, &["put", key, "v", "--lease", lease]).await;
    }
    assert!(
        output_of(endpoint, &["lease", "timetolive", lease, "--keys"])
            .await
            .contains("attached keys([l1 l2])")
    );
    assert!(
        output_of(endpoint, &["lease", "list"])
            .await
            .contains(lease)
    );
    assert!(
        output_of(endpoint, &["lease", "keep-alive", "--once", lease])
            .await
            .contains("keepalived with TTL(500)")
    );
    assert!(
        output_of(endpoint, &["lease", "revoke", lease])
            .await
            .contains("revoked")
    );
    assert!(
        output_of(endpoint, &["lease", "timetolive", lease])
            .await
            .contains("already expired")
    );
    assert_eq!(output_of(endpoint, &["get", "l", "--prefix"]).await, "");

    assert_eq!(
        output_of(endpoint, &["lock", "mutex", "echo", "held"]).await,
        "held\n"
    );
    let elected = lines(endpoint, &["elect", "office", "me"], 2).await;
    assert!(
        elected[0].starts_with("office/") && elected[1] == "me",
        "{elected:?}"
    );

    assert!(
        output_of(endpoint, &["member", "list"])
            .await
            .contains("started")
    );
    let status = output_of(endpoint, &["endpoint", "status", "--write-out", "fields"]).await;
    assert!(status.contains("\"Version\" : \"3."), "{status}");
    let users = run(endpoint, &["user", "list"], "").await;
    assert!(
        String::from_utf8_lossy(&users.stderr).contains("not supported"),
        "{users:?}"
    );
}

/// Compares the numbers of etcdctl with ours.
async fn check_summary(path: &Path) {
    let file = path.to_str().unwrap();
    let theirs = output_of("localhost:1", &["snapshot", "status", file]).await;
    let ours = skep_etcd::snapshot::status(path).unwrap();
    let numbers = format!("{:x}, {}, {}, ", ours.hash, ours.revision, ours.total_keys);
    assert!(theirs.starts_with(&numbers), "{theirs} {numbers}");
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_move_between_etcd_and_the_store() {
    let etcd = Etcd::start(&etcd_bin_dir()).unwrap();
    let served = Served::start().await;
    let dir = tempfile::tempdir().unwrap();
    for (endpoint, name) in [(etcd.endpoint(), "etcd"), (served.secure.clone(), "skep")] {
        for round in 0..3 {
            for key in 0..20 {
                output_of(&endpoint, &["put", &format!("k{key}"), &format!("{round}")]).await;
            }
        }
        output_of(&endpoint, &["put", "large", &"v".repeat(20_000)]).await;
        output_of(&endpoint, &["del", "k3"]).await;
        output_of(&endpoint, &["compaction", "30"]).await;
        let path = dir.path().join(name);
        output_of(&endpoint, &["snapshot", "save", path.to_str().unwrap()]).await;
        check_summary(&path).await;
    }
    let pairs = output_of(
        &etcd.endpoint(),
        &["get", "", "--from-key", "--write-out", "json"],
    )
    .await;
    let pairs = pairs.split_once("kvs").unwrap().1;

    // Restore etcd's snapshot into Skep.
    let options = skep_raft::Options::new(dir.path().join("store"), 1);
    skep_raft::import(&options, |put| {
        skep_etcd::snapshot::records(&dir.path().join("etcd"), put)
    })
    .unwrap();
    let restored = Served::open(tempfile::tempdir().unwrap(), options).await;
    assert!(
        output_of(
            &restored.secure,
            &["get", "", "--from-key", "--write-out", "json"]
        )
        .await
        .ends_with(pairs)
    );
    let hashes = [etcd.endpoint(), restored.secure.clone()].map(|endpoint| async move {
        output_of(&endpoint, &["endpoint", "hashkv"])
            .await
            .replace(&endpoint, "")
    });
    let [theirs, ours] = hashes;
    assert_eq!(theirs.await, ours.await);

    // Restore Skep's snapshot into etcd.
    let data = dir.path().join("data");
    let file = dir.path().join("skep");
    output_of(
        "localhost:1",
        &[
            "snapshot",
            "restore",
            file.to_str().unwrap(),
            "--data-dir",
            data.to_str().unwrap(),
        ],
    )
    .await;
    let theirs = Etcd::with_data(&etcd_bin_dir(), &data).unwrap();
    assert!(
        output_of(
            &theirs.endpoint(),
            &["get", "", "--from-key", "--write-out", "json"]
        )
        .await
        .ends_with(pairs)
    );
}
