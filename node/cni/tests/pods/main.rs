//! Addresses, traffic, restarts and garbage collection with a real containerd and real pods. Needs
//! root, containerd and busybox-static.
#![allow(clippy::unwrap_used)]

mod image;
mod node;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, ExitCode};
use std::time::Duration;

use libtest_mimic::{Arguments, Failed, Trial};
use skep_cni::CniRequest;
use skep_cri::{Cgroups, Containerd};
use skep_testkit::{Netns, wait_until};

use crate::node::{Daemon, NODE_IP, Place};

fn main() -> ExitCode {
    let argv0 = std::env::args_os().next().unwrap_or_default();
    if skep_cni::is_plugin(&argv0) {
        return skep_cni::plugin_main();
    }
    let pods = Trial::test("pods", || {
        missing().map_or_else(in_netns, |missing| Err(missing.into()))
    });
    // Machines without the requirements skip the test, except in CI.
    let skipped = missing().is_some() && std::env::var_os("CI").is_none();
    libtest_mimic::run(
        &Arguments::from_args(),
        vec![pods.with_ignored_flag(skipped)],
    )
    .exit_code()
}

fn in_netns() -> Result<(), Failed> {
    let netns = Netns::create(&format!("skep-test-net-{}", std::process::id()))?;
    netns.ip(&["addr", "add", &format!("{NODE_IP}/32"), "dev", "lo"])?;
    netns.ip(&[
        "link",
        "add",
        "uplink",
        "gso_max_size",
        "100000",
        "type",
        "veth",
        "peer",
        "name",
        "switch",
    ])?;
    netns.enter(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            addresses_can_be_used_at_once().await;
            errors_are_cni_errors().await;
            pods().await;
        });
        Ok(())
    })?
}

/// While the kernel checks an IPv6 address for duplicates, no socket can be bound to it.
async fn addresses_can_be_used_at_once() {
    skep_cni::add_loopback_address("fd00::1".parse().unwrap())
        .await
        .unwrap();
    let shown = Command::new("ip")
        .args(["-6", "address", "show", "dev", "lo"])
        .output()
        .unwrap();
    let shown = String::from_utf8(shown.stdout).unwrap();
    assert!(shown.contains("fd00::1/128 scope global nodad"), "{shown}");
}

fn missing() -> Option<&'static str> {
    let there = |paths: &[&str]| paths.iter().any(|path| std::path::Path::new(path).exists());
    if !nix::unistd::geteuid().is_root() {
        return Some("it needs root");
    }
    if !there(&["/usr/bin/containerd", "/usr/local/bin/containerd"]) {
        return Some("apt-get install containerd runc");
    }
    (!there(&["/bin/busybox"])).then_some("apt-get install busybox-static")
}

async fn pods() {
    let place = Place::new();
    let archive = place.state_dir.join("busybox.tar");
    image::write(&archive);
    let daemon = Daemon::start(&place).await;
    let containerd = node::containerd(&place, &archive).await;
    assert!(!containerd.adopted());
    let client = containerd.client();
    node::wait_network_ready(&client).await;

    let (a, a_ip) = node::sandbox(&place, &client, "a").await;
    let (b, b_ip) = node::sandbox(&place, &client, "b").await;
    assert_eq!((a_ip.as_str(), b_ip.as_str()), ("10.99.0.1", "10.99.0.2"));
    assert_eq!(
        *daemon.recorder.log.lock(),
        ["attached 10.99.0.1", "attached 10.99.0.2"]
    );
    let server = "echo from-a > /index.html; exec httpd -f -p 8080 -h /";
    node::container(&place, &client, (&a, "a"), &["sh", "-c", server]).await;
    let in_b = node::container(&place, &client, (&b, "b"), &["sleep", "1000000"]).await;
    let fetch = format!("http://{a_ip}:8080/index.html");
    traffic(&client, &in_b, &fetch, &a_ip).await;
    let (code, output) = node::exec(&client, &in_b, &["ip", "-o", "addr"]).await;
    for address in ["127.0.0.1/8", "10.99.0.2/32", "fd00:99::2/128"] {
        assert!(code == 0 && output.contains(address), "{output}");
    }
    assert!(
        !output.contains("fe80:"),
        "an address that the pod made up: {output}"
    );

    let containerd = restarts(&place, &archive, containerd, &a).await;
    drop(daemon);
    let daemon = Daemon::start(&place).await;
    let mut attachments = daemon.network.attachments().await;
    attachments.sort_by(|a, b| a.pod_name.cmp(&b.pod_name));
    let translations: Vec<_> = attachments.iter().map(|one| one.translation).collect();
    assert_eq!(
        translations,
        [None, Some(skep_netmodel::ServiceTranslation::Packet)]
    );
    assert_eq!(daemon.recorder.log.lock().len(), 2);
    traffic(&client, &in_b, &fetch, &a_ip).await;

    node::remove_sandbox(&client, &a).await;
    assert_eq!(daemon.network.attachments().await.len(), 1);
    assert_eq!(host_interfaces(), 1);
    let in_pod = format!(
        "--net={}",
        daemon.network.attachments().await[0].netns.display()
    );
    let shown = Command::new("nsenter")
        .args([&in_pod, "ip", "-details", "link", "show", "eth0"])
        .output()
        .unwrap();
    let shown = String::from_utf8(shown.stdout).unwrap();
    assert!(
        shown.contains("gso_max_size 100000"),
        "pods inherit BIG TCP from the uplink: {shown}"
    );
    let (_, c_ip) = node::sandbox(&place, &client, "c").await;
    assert_eq!(c_ip, "10.99.0.3", "an address just released comes last");

    leftovers(&place, daemon).await;
    let cgroups = Cgroups::detect().unwrap();
    assert!(!cgroups.processes(&place.cgroup).is_empty());
    containerd.stop().await.unwrap();
    assert_eq!(cgroups.processes(&place.cgroup), Vec::<i32>::new());
    wait_until(
        "the pods' interfaces to be removed with their namespaces",
        Duration::from_secs(60),
        || Ok(host_interfaces() == 0),
    )
    .unwrap();
    skep_cri::clean(&place.state_dir, &place.cgroup).unwrap();
    assert!(!cgroups.unified().dir(&place.cgroup).exists());
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(
        !mounts.contains(place.state_dir.to_str().unwrap()),
        "{mounts}"
    );
}

/// Traffic between pods, and from the node to a pod.
async fn traffic(client: &skep_cri::Client, from: &str, url: &str, address: &str) {
    let mut answer = (1, String::new());
    for _ in 0..100 {
        answer = node::exec(client, from, &["wget", "-q", "-O", "-", url]).await;
        if answer.0 == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(answer, (0, "from-a\n".to_owned()));
    let mut stream = TcpStream::connect((address, 8080)).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    stream
        .write_all(b"GET /index.html HTTP/1.0\r\n\r\n")
        .unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert!(text.ends_with("from-a\n"), "{text}");
}

/// A killed containerd is restarted, and a running one is adopted. Sandboxes survive both.
async fn restarts(
    place: &Place,
    archive: &std::path::Path,
    containerd: Containerd,
    sandbox: &str,
) -> Containerd {
    let killed = containerd.pid();
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(killed),
        nix::sys::signal::Signal::SIGKILL,
    )
    .unwrap();
    let client = containerd.client();
    let ready = skep_cri::v1::PodSandboxState::SandboxReady;
    for _ in 0..500 {
        let status = node::sandbox_status(&client, sandbox).await;
        if containerd.pid() != killed && status.is_ok_and(|status| status.state() == ready) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let living = containerd.pid();
    assert_ne!(living, killed);
    containerd.release();
    let adopted = node::containerd(place, archive).await;
    assert!(adopted.adopted());
    assert_eq!(adopted.pid(), living);
    assert_eq!(
        node::sandbox_status(&client, sandbox)
            .await
            .unwrap()
            .state(),
        ready
    );
    adopted
}

/// The next start removes an interface without a lease, and GC removes what it does not list.
async fn leftovers(place: &Place, daemon: Daemon) {
    ip(&[
        "link",
        "add",
        "skp0stale",
        "type",
        "veth",
        "peer",
        "name",
        "stale1",
    ]);
    assert_eq!(host_interfaces(), 3);
    drop(daemon);
    let daemon = Daemon::start(place).await;
    assert_eq!(host_interfaces(), 2);
    let keep = daemon.network.attachments().await.remove(0);
    let valid = serde_json::json!([{ "containerID": keep.container_id, "ifname": keep.ifname }]);
    let config = serde_json::json!({ "cniVersion": "1.1.0", "cni.dev/valid-attachments": valid })
        .to_string();
    let gc = CniRequest {
        command: "GC".to_owned(),
        config: config.into_bytes(),
        ..CniRequest::default()
    };
    assert_eq!(
        skep_cni::handle_cni(&daemon.network, &gc).await.unwrap(),
        ""
    );
    assert_eq!(
        daemon.network.attachments().await,
        std::slice::from_ref(&keep)
    );
    assert_eq!(host_interfaces(), 1);

    let config = serde_json::json!({
        "cniVersion": "1.1.0",
        "prevResult": { "ips": [{ "address": "10.99.0.9/32" }] },
    });
    let mut check = CniRequest {
        command: "CHECK".to_owned(),
        container_id: keep.container_id.clone(),
        netns: keep.netns.clone(),
        ifname: keep.ifname.clone(),
        config: config.to_string().into_bytes(),
        ..CniRequest::default()
    };
    assert_eq!(
        skep_cni::handle_cni(&daemon.network, &check)
            .await
            .unwrap_err()
            .code,
        101
    );
    check.config = br#"{"cniVersion":"1.1.0"}"#.to_vec();
    skep_cni::handle_cni(&daemon.network, &check).await.unwrap();
    let netns = format!("--net={}", keep.netns.display());
    let address = keep.addresses[0].to_string();
    let delete = [
        "ip",
        "addr",
        "del",
        &format!("{address}/32"),
        "dev",
        &keep.ifname,
    ];
    assert!(
        std::process::Command::new("nsenter")
            .arg(netns)
            .args(delete)
            .status()
            .unwrap()
            .success()
    );
    let error = skep_cni::handle_cni(&daemon.network, &check)
        .await
        .unwrap_err();
    assert!(
        error.code == 101 && error.details.contains(&address),
        "{error}"
    );
    ip(&["link", "del", &keep.host_ifname]);
    assert_eq!(
        skep_cni::handle_cni(&daemon.network, &check)
            .await
            .unwrap_err()
            .code,
        101
    );
    daemon.network.remove_all().await.unwrap();
    assert!(daemon.network.attachments().await.is_empty());
}

/// A call that fails returns a code of the specification and leaves nothing behind.
async fn errors_are_cni_errors() {
    let place = Place::new();
    let daemon = Daemon::start(&place).await;
    let call = |command: &str, netns: &str, config: &str| CniRequest {
        command: command.to_owned(),
        container_id: "x".to_owned(),
        netns: netns.into(),
        ifname: "eth0".to_owned(),
        config: config.as_bytes().to_vec(),
        ..CniRequest::default()
    };
    let current = r#"{"cniVersion":"1.0.0"}"#;
    for (request, code) in [
        (call("ADD", "/run/netns/none-such", current), 5),
        (call("ADD", "", current), 4),
        (call("FLY", "/run/netns/x", current), 4),
        (call("ADD", "/run/netns/x", r#"{"cniVersion":"9.0.0"}"#), 1),
        (call("GC", "", current), 7),
        (call("CHECK", "/run/netns/x", current), 101),
    ] {
        let error = skep_cni::handle_cni(&daemon.network, &request)
            .await
            .unwrap_err();
        assert_eq!(error.code, code, "{error}");
    }
    assert_eq!(
        skep_cni::handle_cni(&daemon.network, &call("DEL", "", current))
            .await
            .unwrap(),
        ""
    );
    assert_eq!(
        skep_cni::handle_cni(&daemon.network, &call("STATUS", "", current))
            .await
            .unwrap(),
        ""
    );
    assert!(daemon.network.attachments().await.is_empty());
}

fn ip(args: &[&str]) {
    assert!(
        std::process::Command::new("ip")
            .args(args)
            .status()
            .unwrap()
            .success()
    );
}

/// The number of pod interfaces on the node.
fn host_interfaces() -> usize {
    let output = std::process::Command::new("ip")
        .args(["-o", "link"])
        .output()
        .unwrap();
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .filter(|line| line.contains(": skp"))
        .count()
}
