//! Ingress benchmark: our proxy, nginx and HAProxy forward to the same backend, and alternate
//! within one run.

mod client;
mod lab;
mod load;
mod proxies;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use skep_benchmark::{Plot, PlotKind, Results, Settings, Turns, Unit, World, settings};
use skep_testkit::{stop_on_signals, stopping};

use self::lab::Lab;
use self::proxies::Proxy;

/// The baseline proxy.
const NGINX: &str = "nginx";
const HAPROXY: &str = "haproxy";
/// The size of a large routing table.
const ROUTES: usize = 5_000;
const PREFIXES_PER_HOST: usize = 5;
const METHOD: [&str; 2] = [
    "Each proxy has one worker on the last CPU, and only one is under load at a time. The clients and the backend, an \
     nginx, share the other CPUs. All use the loopback of one network namespace. The proxies route by host and path \
     prefix, set the same five headers, reuse their backend connections, and log no requests.",
    "`request_cpu` is the proxy's CPU time per request. If `busy` \
     is well below 1, the clients or the backend limit the rate, and only the CPU time compares the proxies.",
];

#[derive(clap::Args)]
pub(crate) struct Flags {
    /// The cases to run.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "http1,routes,http2,handshakes,large"
    )]
    cases: Vec<Case>,
    /// The number of rounds after the warm-up.
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// The duration of a turn.
    #[arg(long, default_value_t = 1)]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Small responses over 64 HTTP/1.1 connections.
    Http1,
    /// The same, spread over 5,000 routes.
    Routes,
    /// Small responses over 8 HTTP/2 connections with TLS, with 8 streams each.
    Http2,
    /// A full TLS 1.3 handshake for each request, with X25519 and an ECDSA P-256 certificate.
    Handshakes,
    /// Responses of 1 MiB over 16 HTTP/1.1 connections.
    Large,
}

impl Case {
    fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }

    fn settings(self) -> Settings {
        settings([("case", self.name())])
    }
}

pub(crate) fn run(skep: &Path, flags: &Flags, results: &mut Results) -> Result<()> {
    stop_on_signals()?;
    compare(skep, flags, results)?;
    results.method = METHOD.map(str::to_owned).into();
    results.baseline = Some(NGINX.to_owned());
    for case in &flags.cases {
        for (metric, title) in [
            ("requests", "Requests per second"),
            ("request_cpu", "CPU time per request"),
        ] {
            let name = format!("{metric}-{}", case.name());
            let title = format!("{title}: {}", case.name());
            results
                .plots
                .push(Plot::new(&name, &title, metric, PlotKind::Bars).at(case.settings()));
        }
    }
    Ok(())
}

/// The host and the path prefix of a route. All have the same length.
fn route(number: usize) -> (String, String) {
    (
        format!("host-{:04}.test", number / PREFIXES_PER_HOST),
        format!("/app-{}", number % PREFIXES_PER_HOST),
    )
}

/// Gives each proxy a turn at each case in each round.
fn compare(skep: &Path, flags: &Flags, results: &mut Results) -> Result<()> {
    for tool in [NGINX, HAPROXY, "wrk"] {
        results.host.add_tool(tool, "-v");
    }
    results.host.add_tool("h2load", "--version");
    let lab = Lab::create()?;
    let backend = proxies::backend(&lab)?;
    let mut all = Vec::new();
    for routes in [1]
        .into_iter()
        .chain(flags.cases.contains(&Case::Routes).then_some(ROUTES))
    {
        all.push(proxies::skep(&lab, skep, backend.plain, routes)?);
        all.push(proxies::nginx(&lab, backend.plain, routes)?);
        all.push(proxies::haproxy(&lab, backend.plain, routes)?);
    }
    let takes_part =
        |(case, proxy): &(Case, &Proxy)| (*case == Case::Routes) == (proxy.routes == ROUTES);
    let pairs = flags
        .cases
        .iter()
        .flat_map(|case| all.iter().map(|proxy| (*case, proxy)));
    let pairs: Vec<_> = pairs.filter(takes_part).collect();
    eprintln!(
        "alternating between the proxies: {} s",
        (pairs.len() * (flags.rounds + 1)) as u64 * flags.seconds
    );
    let mut world = World::default();
    for turn in Turns::new(pairs.len(), flags.rounds, results.seed) {
        ensure!(!stopping(), "interrupted");
        let (case, proxy) = pairs[turn.subject];
        let samples = measure(&lab, case, proxy, flags.seconds);
        let samples = samples
            .with_context(|| format!("measure {} in the case {}", proxy.name, case.name()))?;
        for (metric, unit, sample) in samples.into_iter().filter(|_| turn.round.is_some()) {
            world.add_at(proxy.name, metric, unit, &case.settings(), sample);
        }
    }
    world.rows.sort_by_key(|row| {
        pairs
            .iter()
            .position(|(case, proxy)| row.is_at(&case.settings()) && row.subject == proxy.name)
    });
    results.add(world);
    Ok(())
}

/// Runs one turn, and returns a sample for each metric.
fn measure(
    lab: &Lab,
    case: Case,
    proxy: &Proxy,
    seconds: u64,
) -> Result<[(&'static str, Unit, f64); 4]> {
    let before = proxy.cpu()?;
    let load = lab.on_load_cpus(|| match case {
        Case::Http2 => load::h2load(lab, proxy, seconds),
        Case::Handshakes => load::handshakes(lab, proxy, seconds),
        Case::Large => load::wrk(lab, proxy, "large", 16, seconds),
        _ => load::wrk(lab, proxy, "small", 64, seconds),
    })?;
    let cpu_us = (proxy.cpu()? - before).as_secs_f64() * 1e6;
    Ok([
        (
            "requests",
            Unit::PerSecond,
            load.requests / load.duration_us * 1e6,
        ),
        ("request_p99", Unit::Microseconds, load.p99_us),
        ("request_cpu", Unit::Microseconds, cpu_us / load.requests),
        ("busy", Unit::Ratio, cpu_us / load.duration_us),
    ])
}
