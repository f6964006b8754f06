//! Measures the memory of a service proxy with many Services, including the kernel's, and the time
//! to list them.

use std::fs;
use std::io::{BufRead as _, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use skep_benchmark::{Row, Unit};
use skep_testkit::{Cgroup, Netns, Process, wait_until};

use crate::server::{ADVERTISE, Server, memory};
use crate::{MIB, load};

const CONNECTIONS: usize = 32;
const LISTS: usize = 7;
const PROBES_PORT: u16 = 10_256;
const WITHIN: Duration = Duration::from_secs(300);
const GRACE: Duration = Duration::from_secs(20);

/// Creates Services and endpoints in an API server, and starts a proxy for them.
pub(crate) async fn run(skep: &Path, services: usize, endpoints: usize) -> Result<()> {
    let server = Server::start(skep).await?;
    let connections = server.endpoint()?.connect_all(CONNECTIONS).await?;
    load::run(&server, &connections, (0, services), |number| {
        let ports = json!([{"name": "http", "port": 80, "targetPort": 8080}]);
        let body = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("s{number}")}, "spec": {"ports": ports}});
        (Method::POST, "/api/v1/namespaces/default/services".to_owned(), Bytes::from(body.to_string()))
    })
    .await?;
    load::run(&server, &connections, (0, services), move |number| {
        let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
        (Method::POST, path.to_owned(), Bytes::from(slice(number, endpoints).to_string()))
    })
    .await?;
    drop(connections);

    let name = server.netns().name().to_owned();
    server.netns().ip(&["link", "add", "eth0", "type", "veth", "peer", "name", "eth1"])?;
    let (cgroup, dir) = (Cgroup::create(&name)?, tempfile::tempdir()?);
    let log = dir.path().join("log");
    let mut command = Command::new(skep);
    command.args(["node", "--only", "service-proxy", "--log", "warn", "--name", &name]);
    command.args(["--link", "eth0", "--node-ip", ADVERTISE, "--server", &format!("https://{ADVERTISE}:6443")]);
    command.arg("--kubeconfig").arg(server.kubeconfig()).arg("--netns").arg(server.netns().path());
    // There are no pods here.
    command.arg("--cgroup-root").arg(cgroup.path()).arg("--netns-dir").arg(dir.path());
    command.arg("--state-dir").arg(dir.path());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(fs::File::create(&log)?);
    let mut proxy = Process::spawn(&mut command, GRACE)?;
    let log_text = || fs::read_to_string(&log).unwrap_or_default();
    wait_until("the proxy", WITHIN, || {
        ensure!(proxy.try_wait()?.is_none(), "the proxy exited");
        is_healthy(server.netns())
    })
    .with_context(log_text)?;

    let row = |metric: &str, unit: Unit, samples: Vec<f64>| {
        Row::new("", metric, unit, samples).with("services", services).with("endpoints", endpoints).print();
    };
    let socket = dir.path().join("run/skep.sock");
    let net = |words: &[&str]| -> Result<Vec<u8>> {
        let output = Command::new(skep).arg("net").args(words).arg("--socket").arg(&socket).output()?;
        ensure!(output.status.success(), "skep net: {}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    };
    row("proxy_resident", Unit::Mebibytes, vec![memory(proxy.id(), "VmRSS:")? / MIB]);
    row("proxy_peak", Unit::Mebibytes, vec![memory(proxy.id(), "VmHWM:")? / MIB]);
    let maps: Vec<Value> = serde_json::from_slice(&net(&["map", "list", "-o", "json"])?)?;
    let maps: f64 = maps.iter().filter_map(|map| map["memory_bytes"].as_f64()).sum();
    row("proxy_maps", Unit::Mebibytes, vec![maps / MIB]);
    let list = |_| {
        let began = Instant::now();
        let lines = net(&["service", "list"])?.lines().count();
        ensure!(lines > services, "skep net service list has only {lines} lines");
        Ok(began.elapsed().as_secs_f64() * 1e3)
    };
    row("service_list", Unit::Milliseconds, (0..LISTS).map(list).collect::<Result<_>>()?);
    ensure!(proxy.stop()?.success(), "the proxy failed: {}", log_text());
    Ok(())
}

/// An EndpointSlice as the control plane writes it.
fn slice(number: usize, endpoints: usize) -> Value {
    let endpoint = |at: usize| {
        let address = Ipv4Addr::from(0x0b00_0000 + u32::try_from(number * endpoints + at).unwrap_or(u32::MAX));
        json!({
            "addresses": [address], "nodeName": format!("node-{}", at % 100), "zone": "a",
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "targetRef": {
                "kind": "Pod", "namespace": "default", "name": format!("s{number}-5d9c8b7f66-{at:05}"),
                "uid": format!("00000000-0000-4000-8000-{number:06}{at:06}"),
            },
        })
    };
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": format!("s{number}-x"), "labels": {"kubernetes.io/service-name": format!("s{number}")}},
        "addressType": "IPv4", "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": (0..endpoints).map(endpoint).collect::<Vec<_>>(),
    })
}

/// Whether the kernel has everything that the API server has sent.
fn is_healthy(netns: &Netns) -> Result<bool> {
    netns.enter(|| {
        let Ok(mut stream) = TcpStream::connect((Ipv4Addr::LOCALHOST, PROBES_PORT)) else { return false };
        let mut answer = String::new();
        let asked = stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n");
        asked.and_then(|()| stream.read_to_string(&mut answer)).is_ok() && answer.contains(" 200 OK")
    })
}
