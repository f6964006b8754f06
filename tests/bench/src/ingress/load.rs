//! The load generators. Each fails if a request does.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustls::client::Resumption;
use serde::Deserialize;

use super::client::{self, Client};
use super::lab::{CHAIN, Lab, read};
use super::proxies::Proxy;
use super::route;

const HANDSHAKE_CLIENTS: usize = 16;
/// Requests the hosts and paths in a file in turn, and prints a [`Load`].
const WRK_SCRIPT: &str = r#"
local requests, last = {}, 0
function init(args)
  for line in io.lines(args[1]) do
    local host, path = line:match("(%S+) (%S+)")
    requests[#requests + 1] = wrk.format("GET", path, {Host = host})
  end
end
function request()
  last = last % #requests + 1
  return requests[last]
end
function done(summary, latency)
  local failed = 0
  for _, count in pairs(summary.errors) do failed = failed + count end
  print(string.format('{"requests": %d, "duration_us": %d, "p99_us": %d, "failed": %d}',
    summary.requests, summary.duration, latency:percentile(99), failed))
end
"#;

/// The outcome of a turn.
#[derive(Deserialize)]
pub(super) struct Load {
    pub(super) requests: f64,
    pub(super) duration_us: f64,
    pub(super) p99_us: f64,
    failed: u64,
}

impl Load {
    fn of(mut times_us: Vec<f64>, duration: Duration) -> Result<Load> {
        times_us.sort_by(f64::total_cmp);
        let p99_us = *times_us
            .get(times_us.len() * 99 / 100)
            .context("no request has finished")?;
        Ok(Load {
            requests: times_us.len() as f64,
            duration_us: duration.as_secs_f64() * 1e6,
            p99_us,
            failed: 0,
        })
    }
}

/// Requests `file` on all routes of the proxy, over HTTP/1.1.
pub(super) fn wrk(
    lab: &Lab,
    proxy: &Proxy,
    file: &str,
    connections: usize,
    seconds: u64,
) -> Result<Load> {
    let targets = (0..proxy.routes)
        .map(route)
        .map(|(host, prefix)| format!("{host} {prefix}/{file}\n"));
    let mut command = Command::new("wrk");
    command.args([
        format!("-t{}", lab.threads()),
        format!("-c{connections}"),
        format!("-d{seconds}s"),
    ]);
    command
        .arg("-s")
        .arg(lab.write("wrk.lua", WRK_SCRIPT)?)
        .arg(format!("http://{}", proxy.plain));
    let text = read(command.arg(lab.write("targets", targets.collect::<String>())?))?;
    let load: Load =
        serde_json::from_str(text.lines().last().unwrap_or_default()).context(text.clone())?;
    ensure!(
        load.failed == 0 && load.requests > 0.0,
        "requests failed:\n{text}"
    );
    Ok(load)
}

/// Requests the small file over HTTP/2 with TLS.
pub(super) fn h2load(lab: &Lab, proxy: &Proxy, seconds: u64) -> Result<Load> {
    let (host, prefix) = route(0);
    let log = lab.write("h2load.log", "")?;
    let mut command = Command::new("h2load");
    command
        .args([
            "-c8",
            "-m8",
            "--tls13-ciphers=TLS_AES_128_GCM_SHA256",
            "--log-file",
        ])
        .arg(&log);
    command.args([
        format!("-t{}", lab.threads()),
        format!("-D{seconds}"),
        format!("--connect-to={}", proxy.tls),
    ]);
    let text = read(command.arg(format!("https://{host}{prefix}/small")))?;
    let expected = [
        "Application protocol: h2",
        " 0 failed, 0 errored, 0 timeout",
        " 0 3xx, 0 4xx, 0 5xx",
    ];
    ensure!(
        expected.iter().all(|part| text.contains(part)),
        "requests failed:\n{text}"
    );
    // The columns are the start, the status and the duration.
    let times_us = fs::read_to_string(log)?
        .lines()
        .filter_map(|line| line.split('\t').nth(2)?.parse().ok())
        .collect();
    Load::of(times_us, Duration::from_secs(seconds))
}

/// Requests the small file once per TLS connection. wrk would resume sessions, and h2load keeps its
/// connections.
pub(super) fn handshakes(lab: &Lab, proxy: &Proxy, seconds: u64) -> Result<Load> {
    let mut config = client::trusting(&fs::read(lab.path(CHAIN))?)?.with_no_client_auth();
    config.resumption = Resumption::disabled();
    let config = Arc::new(config);
    let (host, prefix) = route(0);
    let started = Instant::now();
    let repeat = || {
        let mut times_us = Vec::new();
        while started.elapsed().as_secs() < seconds {
            let sent = Instant::now();
            let response = Client::secure(proxy.tls, &host, &config)?
                .get(&host, &format!("{prefix}/small"))?;
            ensure!(response.status == 200, "a request failed: {response:?}");
            times_us.push(sent.elapsed().as_secs_f64() * 1e6);
        }
        Ok(times_us)
    };
    let times_us: Result<Vec<_>> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..HANDSHAKE_CLIENTS)
            .map(|_| scope.spawn(repeat))
            .collect();
        clients
            .into_iter()
            .map(|client| client.join().ok().context("a client panicked")?)
            .collect()
    });
    Load::of(times_us?.concat(), started.elapsed())
}
