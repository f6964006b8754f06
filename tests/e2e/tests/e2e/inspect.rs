//! `skep net`, with and without a running daemon.

use anyhow::Result;
use nix::sys::signal::Signal;
use pcap_file::pcapng::blocks::enhanced_packet::EnhancedPacketOption;
use pcap_file::pcapng::blocks::opt_common::CommonOption;
use pcap_file::pcapng::{Block, PcapNgReader};
use skep_e2e::{Lines, TestCluster};

use crate::{ask, run_script, serve_echo, wait_for_agreement};

#[test]
fn tables_are_read_from_the_kernel_also_without_the_daemon() -> Result<()> {
    let mut test = TestCluster::start("e2e-inspect")?;
    serve_echo(&test)?;
    let get = ["service", "get", "default/echo", "-o", "json"];
    let alive: serde_json::Value = serde_json::from_str(&test.cluster.skep_net(&get)?)?;
    assert!(alive.to_string().contains("echo"), "{alive}");
    // A Service for external clients with three backends has a Maglev table, if it asks for one.
    let algorithm = "service.skep.io/lb-algorithm";
    test.cluster.kubectl(&[
        "annotate",
        "service",
        "echo-nodeport",
        &format!("{algorithm}=maglev"),
    ])?;
    let details = || {
        test.cluster
            .skep_net(&["service", "get", "default/echo-nodeport"])
    };
    test.wait_until("a Maglev table", || {
        details().is_ok_and(|text| text.contains("maglev with 509 slots"))
    })?;
    wait_for_agreement(&test)?;
    test.cluster.kubectl(&[
        "annotate",
        "service",
        "echo-nodeport",
        &format!("{algorithm}-"),
    ])?;
    test.wait_until("no Maglev table", || {
        details().is_ok_and(|text| !text.contains("maglev"))
    })?;
    // Only the daemon counts open connections.
    let counted = test.cluster.skep_net(&get)?;
    assert!(counted.contains(r#""open": 0"#), "{counted}");
    let alive: serde_json::Value =
        serde_json::from_str(&counted.replace(r#""open": 0"#, r#""open": null"#))?;
    test.cluster.process().signal(Signal::SIGSTOP)?;
    let stopped: serde_json::Value = serde_json::from_str(&test.cluster.skep_net(&get)?)?;
    assert_eq!(
        alive, stopped,
        "a daemon that accepts connections and never answers is like a dead one"
    );
    test.cluster.kill()?;
    let dead: serde_json::Value = serde_json::from_str(&test.cluster.skep_net(&get)?)?;
    assert_eq!(alive, dead, "the pins show what the daemon showed");
    let programs = test.cluster.skep_net(&["prog", "list"])?;
    assert!(programs.contains("connect4"), "{programs}");
    let wrong = test
        .cluster
        .skep_net(&["service", "get", "default/none"])
        .unwrap_err()
        .to_string();
    assert!(wrong.contains("default/none"), "{wrong}");
    Ok(())
}

#[test]
fn commands_show_tables_and_packets() -> Result<()> {
    let test = TestCluster::in_turn()?;
    serve_echo(&test)?;
    wait_for_agreement(&test)?;
    every_noun_answers(&test)?;
    a_service_is_captured(&test)?;
    pods_that_come_and_go_are_no_difference(&test)
}

fn a_service_is_captured(test: &TestCluster) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("echo.pcapng").display().to_string();
    for (args, error) in [
        (&[][..], "pass one of --pod"),
        (&["--pod", "none"], "no pod default/none"),
    ] {
        let found = test
            .cluster
            .skep_net(&[&["capture", "--file", &file], args].concat())
            .unwrap_err()
            .to_string();
        assert!(found.contains(error), "{found}");
    }
    std::thread::scope(|scope| {
        let capture = scope.spawn(|| {
            test.cluster.skep_net(&[
                "capture",
                "--service",
                "echo",
                "--count",
                "6",
                "--file",
                &file,
            ])
        });
        test.wait_until("the capture to end", || {
            ask(test).is_ok() && capture.is_finished()
        })?;
        capture.join().unwrap()
    })?;
    let mut reader = PcapNgReader::new(std::fs::File::open(file)?)?;
    let mut comments = Vec::new();
    while let Some(block) = reader.next_block() {
        if let Block::EnhancedPacket(packet) = block?.0
            && let [EnhancedPacketOption::Common(CommonOption::Comment(comment))] =
                &packet.options[..]
        {
            comments.push(comment.to_string());
        }
    }
    assert_eq!(comments.len(), 6);
    comments.sort();
    comments.dedup();
    assert_eq!(
        comments,
        ["pod_egress: passed (pod_to_stack)", "pod_ingress: passed"]
    );
    Ok(())
}

fn pods_that_come_and_go_are_no_difference(test: &TestCluster) -> Result<()> {
    (0..3).try_for_each(|number| run_script(test, &format!("short-{number}"), "Never", "true"))?;
    let is_done = || -> Result<bool> {
        let ended = test.cluster.kubectl(&[
            "get",
            "pods",
            "--field-selector=status.phase=Succeeded",
            "-o",
            "name",
        ])?;
        Ok(ended.lines().count() == 3
            && !test
                .cluster
                .skep_net(&["endpoint", "list"])?
                .contains("short-"))
    };
    std::thread::scope(|scope| {
        let pods =
            scope.spawn(|| test.wait_until("the pods to end", || is_done().unwrap_or(false)));
        while !pods.is_finished() {
            test.cluster.skep_net(&["verify"])?;
        }
        pods.join().unwrap()
    })
}

fn every_noun_answers(test: &TestCluster) -> Result<()> {
    let net = |args: &[&str]| test.cluster.skep_net(args);
    for (args, part) in [
        (
            &["explain", "node", "default/echo:80/TCP"][..],
            "forwarded to default/echo-",
        ),
        (&["backend", "get", "default/echo"], "10.42.0."),
        (
            &["backend", "list", "--service", "default/echo"],
            "10.42.0.",
        ),
        (&["nat", "stats"], "entries in use"),
        (&["neigh", "list"], "ADDRESS"),
        (&["config"], "30000-32767"),
        (&["map", "get", "CONFIG"], "node_port_min=30000"),
        (&["map", "get", "NODE_ADDRS"], "kind=own"),
        (&["prog", "stats", "--interval", "0.1"], "connect4"),
        (&["service", "list", "-o", "wide"], "AFFINITY"),
        (
            &[
                "service",
                "list",
                "-o",
                "jsonpath={[?(@.kind=='NodePort')].name}",
            ],
            "default/echo-nodeport",
        ),
        (&["verify", "--repair", "--yes"], "no differences"),
    ] {
        let text = net(args)?;
        assert!(text.contains(part), "{args:?}: {text}");
    }
    let wrong = net(&["explain", "node", "default/echo:80/SCTP"])
        .unwrap_err()
        .to_string();
    assert!(wrong.contains("TCP, UDP and ICMP"), "{wrong}");
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("report.tar");
    net(&["bugreport", "--file", &file.display().to_string()])?;
    let listed = std::process::Command::new("tar")
        .arg("-tf")
        .arg(&file)
        .output()?;
    let listed = String::from_utf8(listed.stdout)?;
    assert!(
        listed.contains("/service.json") && listed.contains("/about.txt"),
        "{listed}"
    );
    an_archive_answers_as_the_node_did(test, &file.display().to_string())
}

fn an_archive_answers_as_the_node_did(test: &TestCluster, file: &str) -> Result<()> {
    let net = |args: &str| test.cluster.skep_net(&args.split(' ').collect::<Vec<_>>());
    for command in [
        "service list -n default",
        "endpoint list",
        "map get config",
        "node route list",
    ] {
        assert_eq!(
            net(&format!("{command} --from {file}"))?,
            net(command)?,
            "{command}"
        );
    }
    for command in [
        "backend get echo",
        "ct list --nat",
        "flows --since 1h",
        "dns",
        "dns queries",
        "traffic",
        "verify",
    ] {
        net(&format!("{command} --from {file}"))?;
    }
    assert_eq!(
        net(&format!("diff {file} {file}"))?.trim(),
        "no differences"
    );
    test.cluster
        .kubectl(&["create", "service", "clusterip", "later", "--tcp=80"])?;
    test.wait_until("the new Service", || {
        net("service get default/later").is_ok()
    })?;
    let error = net(&format!("service get default/later --from {file}"))
        .unwrap_err()
        .to_string();
    assert!(error.contains("no service default/later"), "{error}");
    let diff = test.cluster.skep_net_command(&["diff", file]).output()?;
    let text = String::from_utf8(diff.stdout)?;
    assert!(
        diff.status.code() == Some(1)
            && text.contains("default/later")
            && !text.contains("kube-dns"),
        "{text}"
    );
    test.cluster
        .kubectl(&["delete", "service", "later"])
        .map(drop)
}

#[test]
fn debug_lines_of_the_programs_are_followed() -> Result<()> {
    let test = TestCluster::in_turn()?;
    serve_echo(&test)?;
    let lines = Lines::of(&mut test.cluster.skep_net_command(&["debug"]))?;
    // Repeated, because the first packet may arrive before debug output is on.
    test.wait_until("an eBPF debug line", || {
        let _answer = ask(&test);
        lines.any(|line| line.contains("goes to"))
    })?;
    Ok(())
}
