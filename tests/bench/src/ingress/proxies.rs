//! Configures and starts the proxies and their backend.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_testkit::{Process, wait_until};

use super::client::{self, Client};
use super::lab::{CHAIN, KEY, Lab};
use super::{HAPROXY, NGINX, PREFIXES_PER_HOST, route};
use crate::server::cpu_of;

const WITHIN: Duration = Duration::from_secs(60);
/// Long enough for the backend's master process to stop its workers.
const GRACE: Duration = Duration::from_secs(2);
const SMALL_BODY: &str = "The body of a small response.";

/// A server that responds on all its routes. It is stopped on drop.
pub(super) struct Proxy {
    pub(super) name: &'static str,
    pub(super) routes: usize,
    pub(super) plain: SocketAddr,
    /// Serves only the first host. The backend and the peer do not listen here.
    pub(super) tls: SocketAddr,
    process: Process,
}

impl Proxy {
    /// The CPU time of all its threads, in user mode and in the kernel.
    pub(super) fn cpu(&self) -> Result<Duration> {
        cpu_of(&self.process.id().to_string())
    }

    /// Waits until the last route leads to the backend.
    fn ready(mut self, lab: &Lab) -> Result<Proxy> {
        let (host, prefix) = route(self.routes - 1);
        let response = lab.on_load_cpus(|| {
            wait_until(&format!("{} to listen", self.name), WITHIN, || {
                match self.process.try_wait()? {
                    Some(status) => bail!("{} exited with {status}", self.name),
                    None => Ok(client::connect(self.plain).is_ok()),
                }
            })?;
            Client::new(client::connect(self.plain)?).get(&host, &format!("{prefix}/small"))
        });
        let response =
            response.with_context(|| format!("send a first request to {}", self.name))?;
        ensure!(
            response.body == SMALL_BODY,
            "{} responded with {response:?}",
            self.name
        );
        Ok(self)
    }
}

/// Starts the nginx that serves `small` and `large` below each prefix.
pub(super) fn backend(lab: &Lab) -> Result<Proxy> {
    let [plain, tls] = addresses();
    let large = lab.write("large", vec![b'x'; 1 << 20])?;
    let workers = lab.threads();
    let large = large.display();
    let locations = (0..PREFIXES_PER_HOST).map(route).map(|(_, prefix)| {
        format!(
            "location = {prefix}/small {{ return 200 '{SMALL_BODY}'; }}
            location = {prefix}/large {{ alias {large}; }}\n"
        )
    });
    let http = format!(
        "sendfile on; server {{ listen {plain} reuseport; {} }}",
        locations.collect::<String>()
    );
    let mut command = nginx_command(
        lab,
        "backend",
        &format!("worker_processes {workers};"),
        &http,
    )?;
    let process = lab.on_load_cpus(|| Process::spawn(&mut command, GRACE))?;
    Proxy {
        name: "the backend",
        routes: 1,
        plain,
        tls,
        process,
    }
    .ready(lab)
}

/// Starts our proxy, and sends it what the node daemon would: see `node/proxy/src/protocol.rs`.
pub(super) fn skep(lab: &Lab, binary: &Path, backend: SocketAddr, routes: usize) -> Result<Proxy> {
    let [plain, tls] = addresses();
    let directory = lab.path(&format!("skep-{routes}"));
    fs::create_dir(&directory)?;
    let socket = |port: u16| json!({"gateway": "default/front", "port": port});
    let listeners =
        [80, 443].map(|port| json!({"socket": socket(port), "hostname": "", "tls": port == 443}));
    let chain = fs::read_to_string(lab.path(CHAIN))?;
    let key = fs::read_to_string(lab.path(KEY))?;
    let certificate = json!({"hosts": [[socket(443), ""]], "chain": chain, "key": key});
    let part = |name: &str, mut part: Value| {
        part["rank"] = json!([0, format!("default/{name}")]);
        json!({"Change": {"Part": [name, part]}})
    };
    let mut lines = vec![
        json!({"addresses": [plain.ip()], "dir": directory}),
        json!({"Change": {"Endpoints": ["default/web", {"": [backend]}]}}),
        part(
            "front",
            json!({"listeners": listeners, "certificates": [certificate]}),
        ),
    ];
    lines.extend((0..routes).map(|number| {
        let (host, prefix) = route(number);
        let backend = json!({
            "weight": 1,
            "target": {"service": "default/web", "port": "", "h2c": false},
        });
        let rule = json!({
            "matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
            "backends": [backend],
        });
        let route = json!({
            "listeners": listeners,
            "hostnames": [host],
            "rules": [rule],
        });
        part(&format!("route-{number}"), json!({"routes": [route]}))
    }));
    lines.push(json!({"Sync": {"default/front:80": [plain], "default/front:443": [tls]}}));
    let mut command = Command::new(binary);
    command
        .arg0("skep-proxy")
        .env("SKEP_LOG", "warn")
        .stdin(Stdio::piped());
    let mut process = spawn(lab, &mut command)?;
    let input = process
        .child()
        .stdin
        .as_mut()
        .context("no pipe to the proxy")?;
    lines
        .iter()
        .try_for_each(|line| input.write_all(format!("{line}\n").as_bytes()))
        .context("configure skep")?;
    Proxy {
        name: "skep",
        routes,
        plain,
        tls,
        process,
    }
    .ready(lab)
}

pub(super) fn nginx(lab: &Lab, backend: SocketAddr, routes: usize) -> Result<Proxy> {
    let [plain, tls] = addresses();
    let mut http = format!(
        "upstream web {{ server {backend}; keepalive 256; keepalive_requests 1000000000; }}
        server_names_hash_max_size 16384; server_names_hash_bucket_size 128;
        ssl_certificate {CHAIN}; ssl_certificate_key {KEY}; ssl_protocols TLSv1.3;
        proxy_http_version 1.1; proxy_buffers 8 64k; proxy_max_temp_file_size 0;
        proxy_set_header Connection '';
        proxy_set_header Host $http_host;
        proxy_set_header X-Forwarded-Host $http_host;
        proxy_set_header X-Forwarded-For $remote_addr;
        proxy_set_header X-Real-IP $remote_addr;
        proxy_set_header X-Forwarded-Port $server_port;
        proxy_set_header X-Forwarded-Proto $scheme;\n"
    );
    for first in (0..routes).step_by(PREFIXES_PER_HOST) {
        let secure = if first == 0 {
            format!("listen {tls} ssl http2;")
        } else {
            String::new()
        };
        let prefixes = (first..routes)
            .take(PREFIXES_PER_HOST)
            .map(|number| route(number).1);
        let locations: String = prefixes
            .map(|path| format!("location {path}/ {{ proxy_pass http://web; }}"))
            .collect();
        http += &format!(
            "server {{ listen {plain}; {secure} server_name {}; {locations} }}\n",
            route(first).0
        );
    }
    // The worker is the only process, so that its CPU time is known.
    let mut command = nginx_command(
        lab,
        &format!("nginx-{routes}"),
        "master_process off;",
        &http,
    )?;
    Proxy {
        name: NGINX,
        routes,
        plain,
        tls,
        process: spawn(lab, &mut command)?,
    }
    .ready(lab)
}

pub(super) fn haproxy(lab: &Lab, backend: SocketAddr, routes: usize) -> Result<Proxy> {
    let [plain, tls] = addresses();
    let map: String = (0..routes)
        .map(route)
        .map(|(host, prefix)| format!("{host}{prefix}/ web\n"))
        .collect();
    let map = lab.write(&format!("haproxy-{routes}.map"), map)?;
    let chain = lab.path(CHAIN);
    let map = map.display();
    let chain = chain.display();
    let frontend = |scheme: &str, address: SocketAddr, options: &str| {
        let port = address.port();
        format!(
            "frontend {scheme}
              bind {address} {options}
              http-request set-header X-Forwarded-Host %[req.hdr(host)]
              http-request set-header X-Forwarded-For %[src]
              http-request set-header X-Real-IP %[src]
              http-request set-header X-Forwarded-Port {port}
              http-request set-header X-Forwarded-Proto {scheme}
              use_backend %[base,map_beg({map})]"
        )
    };
    let http = frontend("http", plain, "");
    let https = frontend(
        "https",
        tls,
        &format!("ssl crt {chain} ssl-min-ver TLSv1.3 alpn h2,http/1.1"),
    );
    let config = format!(
        "global
          nbthread 1
          maxconn 400
          tune.bufsize 65536
        defaults
          mode http
          timeout connect 5s
          timeout client 60s
          timeout server 60s
        {http}
        {https}
        backend web
          http-reuse always
          server web {backend}\n"
    );
    let mut command = Command::new(HAPROXY);
    command
        .args(["-db", "-f"])
        .arg(lab.write(&format!("haproxy-{routes}.cfg"), config)?);
    Proxy {
        name: HAPROXY,
        routes,
        plain,
        tls,
        process: spawn(lab, &mut command)?,
    }
    .ready(lab)
}

fn nginx_command(lab: &Lab, name: &str, main: &str, http: &str) -> Result<Command> {
    let config = format!(
        "daemon off; user root; pid {name}.pid; error_log stderr; {main}
        events {{ worker_connections 1000; }}
        http {{ access_log off; keepalive_requests 1000000000; {http} }}"
    );
    let mut command = Command::new(NGINX);
    command
        .arg("-p")
        .arg(lab.path(""))
        .arg("-c")
        .arg(lab.write(&format!("{name}.conf"), config)?);
    Ok(command)
}

/// Our proxy takes only ports from 62000. All are free in the lab's network namespace.
fn addresses() -> [SocketAddr; 2] {
    static NEXT: AtomicU16 = AtomicU16::new(62_000);
    std::array::from_fn(|_| (Ipv4Addr::LOCALHOST, NEXT.fetch_add(1, Ordering::Relaxed)).into())
}

/// A proxy gets no time to drain.
fn spawn(lab: &Lab, command: &mut Command) -> Result<Process> {
    lab.on_proxy_cpu(|| Process::spawn(command.stdout(Stdio::null()), Duration::ZERO))
}
