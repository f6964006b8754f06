//! The time from the write of an HTTPRoute until a Gateway serves it, in a one-node cluster.

use std::fs;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use skep_testkit::Netns;
use skep_testkit::cluster::{NODE, kubeconfig, netns_names};

use super::client::{self, Client, Tls};
use super::route;
use crate::build::Profile;
use crate::demo::poll;
use crate::shell::say;
use crate::{cluster, up};

const CLUSTER: &str = "bench";
const VERSION: &str = "gateway.networking.k8s.io/v1";
const WITHIN: Duration = Duration::from_secs(120);
const CHANGES: usize = 30;
/// The pause before each change, in which the cluster finishes the previous one.
const PAUSE: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_micros(500);

/// Creates the routes, and returns the time of each change in milliseconds.
pub(super) fn measure(profile: Profile, routes: usize) -> Result<Vec<f64>> {
    let cluster = cluster::start(CLUSTER, ([127, 0, 0, 1], 0).into(), profile)?;
    say(&format!("creating {routes} HTTPRoutes"));
    let mut api = connect_to_api()?;
    create(&mut api, routes)?;
    let [_, outside] = netns_names(CLUSTER);
    let outside = Netns::existing(&outside);
    let tcp = poll("the Gateway", WITHIN, || outside.enter(|| client::connect((NODE, 80).into()).ok()))?;
    let mut gateway = Client::new(tcp);
    (0..routes).try_for_each(|number| wait_for_redirect(&mut gateway, number, "first.test"))?;
    say(&format!("changing {CHANGES} of them"));
    let mut times_ms = Vec::new();
    for number in (0..CHANGES).map(|change| change * routes / CHANGES) {
        std::thread::sleep(PAUSE);
        let (path, patch) = (format!("httproutes/route-{number}"), json!({"spec": spec(number, "second.test")}));
        let sent = Instant::now();
        call(&mut api, "PATCH", &path, &patch.to_string())?;
        wait_for_redirect(&mut gateway, number, "second.test")?;
        times_ms.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    drop((api, gateway));
    cluster.stop()?;
    Ok(times_ms)
}

fn connect_to_api() -> Result<Client<Tls>> {
    let config: Value = serde_saphyr::from_str(&fs::read_to_string(kubeconfig(CLUSTER))?)?;
    let (cluster, user) = (&config["clusters"][0]["cluster"], &config["users"][0]["user"]);
    let pem = |data: &Value| anyhow::Ok(BASE64_STANDARD.decode(data.as_str().context("incomplete kubeconfig")?)?);
    let chain = CertificateDer::pem_slice_iter(&pem(&user["client-certificate-data"])?).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(&pem(&user["client-key-data"])?)?;
    let tls = client::trusting(&pem(&cluster["certificate-authority-data"])?)?.with_client_auth_cert(chain, key)?;
    let server = cluster["server"].as_str().unwrap_or_default().trim_start_matches("https://");
    Client::secure(server.parse().context("parse the server's address")?, "127.0.0.1", &Arc::new(tls))
}

/// Creates the Gateway and its routes, and waits until each route has a status.
fn create(api: &mut Client<Tls>, routes: usize) -> Result<()> {
    let object = |kind: &str, name: &str, spec: Value| {
        json!({"apiVersion": VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string()
    };
    for resource in ["gateways", "httproutes"] {
        poll(&format!("the resource {resource}"), WITHIN, || Ok(call(api, "GET", resource, "").ok()))?;
    }
    let gateway = json!({"gatewayClassName": "skep", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]});
    call(api, "POST", "gateways", &object("Gateway", "front", gateway))?;
    for number in 0..routes {
        call(api, "POST", "httproutes", &object("HTTPRoute", &format!("route-{number}"), spec(number, "first.test")))?;
    }
    (0..routes).try_for_each(|number| {
        poll(&format!("the status of route-{number}"), WITHIN, || {
            let route = call(api, "GET", &format!("httproutes/route-{number}"), "")?;
            Ok(route.contains("\"Accepted\"").then_some(()))
        })
    })
}

/// A route that redirects to the host `target`, and so needs no pod.
fn spec(number: usize, target: &str) -> Value {
    let (host, prefix) = route(number);
    let filter = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": target}});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": prefix}}], "filters": [filter]});
    json!({"parentRefs": [{"name": "front"}], "hostnames": [host], "rules": [rule]})
}

/// Calls the Gateway API in the default namespace, and returns the response's body.
fn call(api: &mut Client<Tls>, method: &str, path: &str, body: &str) -> Result<String> {
    ensure!(!up::stopping(), "interrupted");
    let (format, length) = (if method == "PATCH" { "merge-patch+json" } else { "json" }, body.len());
    let response = api.send(&format!(
        "{method} /apis/{VERSION}/namespaces/default/{path} HTTP/1.1\r\nHost: localhost\r\n\
         Content-Type: application/{format}\r\nContent-Length: {length}\r\n\r\n{body}"
    ))?;
    ensure!(response.status < 300, "{method} {path} failed: {}", response.body);
    Ok(response.body)
}

fn wait_for_redirect(gateway: &mut Client<TcpStream>, number: usize, target: &str) -> Result<()> {
    let ((host, prefix), started) = (route(number), Instant::now());
    loop {
        let response = gateway.get(&host, &prefix)?;
        if response.head.contains(&format!("location: http://{target}")) {
            return Ok(());
        }
        ensure!(started.elapsed() < WITHIN && !up::stopping(), "no redirect to {target}: {response:?}");
        std::thread::sleep(PROBE_INTERVAL);
    }
}
