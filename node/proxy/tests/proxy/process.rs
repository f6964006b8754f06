//! The process: its confinement, its successors and its reports.

use std::fs::read_to_string;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, from_value, json};
use skep_proxy::{Input, Process, USER};

use crate::peers::{Backend, Client};
use crate::{Proxy, assert_has};

pub(crate) async fn until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) async fn every_thread_is_confined() {
    let proxy = Proxy::start(json!({})).await;
    let dir = format!("/proc/{}", proxy.process.id().unwrap());
    let user = format!("Uid:\t{USER}\t{USER}\t{USER}");
    let none = "CapPrm:\t0000000000000000";
    for thread in std::fs::read_dir(format!("{dir}/task")).unwrap() {
        let status = read_to_string(thread.unwrap().path().join("status")).unwrap();
        assert_has(&status, &[&user, none, "NoNewPrivs:\t1", "Seccomp:\t2"]);
    }
    assert_eq!(
        std::fs::read_link(format!("{dir}/root")).unwrap(),
        proxy.dir.path().canonicalize().unwrap().join("root")
    );
    assert!(
        !read_to_string(format!("{dir}/environ"))
            .unwrap()
            .contains("HOME=")
    );
}

pub(crate) async fn no_request_is_lost_when_proxies_take_over() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    proxy.serve(&[backend.address], json!({})).await;
    let address = proxy.address;
    let served = Arc::new(AtomicUsize::new(0));
    let mut socket = Client::connect(address).await;
    assert_has(
        &socket
            .request("GET /", "connection: upgrade\r\nupgrade: websocket\r\n", "")
            .await,
        &["101"],
    );
    let clients = ["", "", "connection: close\r\n"].map(|lines| {
        let served = Arc::clone(&served);
        tokio::spawn(async move {
            let mut client = Client::connect(address).await;
            loop {
                let response = client.request("POST /", lines, "a=1").await;
                assert_has(&response, &["200 OK"]);
                served.fetch_add(1, Ordering::Relaxed);
                if response.contains("connection: close") {
                    client = Client::connect(address).await;
                }
            }
        })
    });
    let mut replaced = Vec::new();
    for _ in 0..4 {
        let mut next = Process::start(&proxy.options).await.unwrap();
        next.apply(Input::Part(
            "gateway-1".to_owned(),
            from_value(proxy.gateway.clone()).unwrap(),
        ))
        .await
        .unwrap();
        replaced.push(std::mem::replace(&mut proxy.process, next));
        proxy.serve(&[backend.address], json!({})).await;
        assert_eq!(proxy.address, address);
        let enough = served.load(Ordering::Relaxed) + 100;
        until(async || {
            served.load(Ordering::Relaxed) > enough || clients.iter().any(|it| it.is_finished())
        })
        .await;
    }
    assert!(
        !clients.iter().any(|client| client.is_finished()),
        "a request has failed"
    );
    clients.iter().for_each(|client| client.abort());

    // The first proxy outlives its daemon and its successors, until its last connection ends.
    let first = format!("/proc/{}/root", replaced.remove(0).id().unwrap());
    for mut process in replaced {
        assert_eq!(process.exited().await.to_string(), "exit status: 0");
    }
    socket.write("still here\n").await;
    assert_eq!(socket.line().await, "still here\n");
    drop(socket);
    until(async || std::fs::read_link(&first).is_err()).await;
    skep_proxy::stop(proxy.dir.path()).unwrap();
    assert_eq!(proxy.process.exited().await.to_string(), "exit status: 0");
}

pub(crate) async fn a_proxy_that_hangs_is_killed() {
    let mut replaced = Proxy::start(json!({})).await;
    let mut stopped = Proxy::start(json!({})).await;
    let report = replaced
        .process
        .sync(Default::default())
        .await
        .unwrap()
        .report;
    for id in [&replaced, &stopped].map(|proxy| proxy.process.id().unwrap()) {
        kill(Pid::from_raw(id.cast_signed()), Signal::SIGSTOP).unwrap();
        until(async || {
            read_to_string(format!("/proc/{id}/status"))
                .unwrap()
                .contains("State:\tT")
        })
        .await;
    }
    let dir = stopped.options.dir.clone();
    tokio::task::spawn_blocking(move || skep_proxy::stop(&dir));
    let mut next = Process::start(&replaced.options).await.unwrap();
    next.apply(Input::Part(
        "gateway-1".to_owned(),
        from_value(replaced.gateway.clone()).unwrap(),
    ))
    .await
    .unwrap();
    assert_eq!(
        next.sync(report.clone()).await.unwrap().report,
        report,
        "Services still lead to this port"
    );
    assert_has(&replaced.get("/", "").await, &["404"]);
    for proxy in [&mut replaced, &mut stopped] {
        assert_has(&proxy.process.exited().await.to_string(), &["SIGKILL"]);
    }
}

pub(crate) async fn requests_are_counted_and_logged() {
    let mut proxy = Proxy::start(json!({"access_log": true})).await;
    let backend = Backend::start(None).await;
    assert_has(&proxy.get("/", "").await, &["404"]);
    proxy.serve(&[backend.address], json!({})).await;
    assert_has(&proxy.get("/status/503?secret", "").await, &["503"]);
    let log = || read_to_string(proxy.dir.path().join("root/log/access.log")).unwrap_or_default();
    until(async || log().matches('\n').count() == 2).await;
    let line: Value =
        serde_json::from_str(log().lines().find(|line| line.contains("/status")).unwrap()).unwrap();
    let fields = [
        "client", "gateway", "route", "host", "path", "status", "endpoint",
    ]
    .map(|name| &line[name]);
    assert_eq!(
        json!(fields),
        json!([
            "127.0.0.1",
            "a/front:80",
            "ingress/a/web",
            "a.test",
            "/status/503",
            503,
            backend.address
        ])
    );
    let stats = proxy.process.stats().await.unwrap();
    let statuses = Vec::from_iter(
        stats
            .routes
            .iter()
            .map(|(name, route)| (name.as_str(), route.statuses)),
    );
    assert_eq!(
        statuses,
        [("ingress-1", [0, 0, 0, 0, 1]), ("", [0, 0, 0, 1, 0])]
    );
    assert!(
        proxy.process.stats().await.unwrap().routes.is_empty(),
        "nothing has changed"
    );
}
