//! The limits on connections, requests and buffered bodies.

use std::path::PathBuf;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use crate::peers::{Backend, Client};
use crate::process::until;
use crate::{FILES_MAX, Proxy, assert_has, policy};

/// Of connections, and of requests.
const LIMIT: u64 = FILES_MAX / 4;
const CHUNKED: &str = "transfer-encoding: chunked\r\n";

/// A small file system for a proxy's bodies.
struct Disk(PathBuf);

impl Disk {
    fn used(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.0).unwrap();
        (disk.f_blocks - disk.f_bfree) * disk.f_frsize
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _gone = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

impl Proxy {
    /// Adds an Ingress that outranks those with lower numbers.
    async fn add(&mut self, number: i64, object: &str) {
        let mut part = self.route();
        (part["rank"], part["policy"]) = (json!([-number, object]), policy(&[]));
        self.set(&format!("ingress-{number}"), part).await;
    }

    async fn refusals(&mut self, limit: &str, reason: &str) -> u64 {
        let index = skep_proxy::REFUSALS
            .iter()
            .position(|it| *it == (limit, reason))
            .unwrap();
        self.process.stats().await.unwrap().refusals[index]
    }

    /// Uploads about `kib` KiB, and returns the status. With 200, the backend got them, and their
    /// length.
    async fn put(&self, lines: &str, kib: usize) -> String {
        let text: String = (0..kib * 16 + 1).map(|it| format!("{it:064}")).collect();
        let body = if lines.is_empty() {
            text.clone()
        } else {
            format!("{:x}\r\n{text}\r\n0\r\n\r\n", text.len())
        };
        let response = Client::connect(self.address)
            .await
            .request("PUT /", lines, &body)
            .await;
        let is_whole = response.contains(&format!("> content-length: {}\n", text.len()))
            && response.contains(&text);
        assert_eq!(is_whole, &response[9..12] == "200", "{response:.500}");
        response[9..12].to_owned()
    }
}

pub(crate) async fn a_connection_beyond_the_limit_evicts_an_idle_one() {
    let mut proxy = Proxy::start(json!({})).await;
    let mut clients = Vec::new();
    for number in 0..=LIMIT {
        let mut client = Client::connect_from(if number == 0 { 2 } else { 1 }, proxy.address).await;
        assert_has(&client.request("GET /", "", "").await, &["404"]);
        clients.push(client);
    }
    assert_eq!(proxy.refusals("ingress_connections", "evicted").await, 1);
    assert_eq!(
        clients[1].line().await,
        "",
        "the oldest one of the source that has the most"
    );
    assert_has(&clients[0].request("GET /", "", "").await, &["404"]);
}

pub(crate) async fn no_source_route_or_namespace_takes_all_requests() {
    let mut proxy = Proxy::start(json!({})).await;
    let mut backend = Backend::start(None).await;
    proxy.set_endpoints("a/web", &[backend.address]).await;
    let address = proxy.address;
    let mut open = Vec::new();
    let status = async |host| {
        Client::connect_from(host, address)
            .await
            .request("GET /", "", "")
            .await[9..12]
            .to_owned()
    };
    for (host, object, count) in [(1, "a/1", LIMIT / 2), (2, "a/2", LIMIT / 4)] {
        proxy.add(host.into(), object).await;
        for _ in 0..count {
            let mut client = Client::connect_from(host, address).await;
            client
                .write("GET /never HTTP/1.1\r\nhost: a.test\r\n\r\n")
                .await;
            backend.seen.recv().await.unwrap();
            open.push(client);
        }
        assert_eq!(
            [status(host).await, status(3).await],
            ["429", "503"],
            "{object}"
        );
    }
    proxy.add(3, "b/1").await;
    assert_eq!(status(3).await, "200");
    assert_eq!(proxy.refusals("ingress_requests", "route").await, 2);
    drop(open);
    proxy.add(4, "a/3").await;
    until(async || status(1).await == "200").await;
}

pub(crate) async fn a_buffered_body_has_a_length_and_can_be_sent_again() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    let failing = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy
        .serve(
            &[backend.address],
            json!({"policy": policy(&[("proxy-request-buffering", "off")])}),
        )
        .await;
    let mut client = Client::connect(proxy.address).await;
    assert_has(
        &client
            .request("PUT /", CHUNKED, "1\r\na\r\n0\r\n\r\n")
            .await,
        &["> transfer-encoding: chunked"],
    );
    proxy.add(1, "a/web").await;
    assert_has(
        &client.request("PUT /", CHUNKED, "0\r\n\r\n").await,
        &["> content-length: 0\n"],
    );
    assert_eq!(proxy.put(CHUNKED, 0).await, "200");

    proxy
        .serve(
            &[backend.address, failing.local_addr().unwrap()],
            json!({"policy": policy(&[])}),
        )
        .await;
    tokio::spawn(async move {
        while failing
            .accept()
            .await
            .unwrap()
            .0
            .read_exact(&mut vec![0; 200 << 10])
            .await
            .is_ok()
        {}
    });
    for lines in [CHUNKED, CHUNKED, "", ""] {
        assert_eq!(proxy.put(lines, 300).await, "200");
    }
}

pub(crate) async fn a_namespace_has_a_budget_for_bodies() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    // That leaves 2,000 KiB for bodies, 1,000 KiB for one namespace, and 666 KiB for one client.
    let disk = Disk(proxy.dir.path().join("root/bodies"));
    mount(
        Some("tmpfs"),
        &disk.0,
        Some("tmpfs"),
        MsFlags::empty(),
        Some("size=2400k"),
    )
    .unwrap();
    proxy.serve(&[], json!({"policy": policy(&[])})).await;
    let mut slow = Vec::new();
    for (host, len) in [(2, 600 << 10), (3, 300 << 10)] {
        let mut client = Client::connect_from(host, proxy.address).await;
        let used = disk.used();
        client
            .write(format!(
                "PUT / HTTP/1.1\r\nhost: a.test\r\n{CHUNKED}\r\n{len:x}\r\n{}\r\n",
                "x".repeat(len)
            ))
            .await;
        until(async || disk.used() + (64 << 10) >= used + len as u64).await;
        slow.push(client);
    }

    proxy
        .serve(&[backend.address], json!({"policy": policy(&[])}))
        .await;
    assert_eq!(
        [
            proxy.put(CHUNKED, 360).await,
            proxy.put(CHUNKED, 60).await,
            proxy.put("", 300).await
        ],
        ["503", "200", "200"]
    );
    proxy.add(2, "b/web").await;
    until(async || proxy.put(CHUNKED, 360).await == "200").await;
    for mut client in slow {
        // Its endpoint is chosen only now.
        client.write("0\r\n\r\n").await;
        assert_has(&client.line().await, &["200 OK"]);
    }
    until(async || disk.used() == 0).await;

    until(async || proxy.put(CHUNKED, 750).await == "413").await;
    assert_eq!(proxy.put("", 3_000).await, "200");
    assert_eq!(proxy.refusals("ingress_bodies", "size").await, 1);
}
