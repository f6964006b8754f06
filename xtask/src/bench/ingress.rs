//! Ingress benchmark: our proxy, nginx and HAProxy forward to the same backend, and alternate
//! within one run. A cluster then shows how soon a changed route is served.

mod change;
mod client;
mod lab;
mod load;
mod proxies;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use skep_benchmark::{Aim, Plot, PlotKind, Results, Row, Settings, Turns, Unit, World, settings};

use self::lab::Lab;
use self::proxies::Proxy;
use crate::build::{self, Profile};
use crate::shell::say;
use crate::up;

const SKEP: &str = "skep";
/// The baseline proxy.
const NGINX: &str = "nginx";
const HAPROXY: &str = "haproxy";
const PEER: &str = "peer";
const FORMER: &str = "skep-former";
/// The size of a large routing table.
const ROUTES: usize = 5_000;
const PREFIXES_PER_HOST: usize = 5;
const METHOD: [&str; 3] = [
    "Each proxy has one worker on the last CPU, and only one is under load at a time. The clients and the backend, an \
     nginx, share the other CPUs. All use the loopback of one network namespace. The proxies route by host and path \
     prefix, set the same five headers, reuse their backend connections, and log no requests.",
    "`request_cpu` is the proxy's CPU time per request, and the sum of `request_user` and `request_system`. If `busy` \
     is well below 1, the clients or the backend limit the rate, and only the CPU time compares the proxies. \
     `_over_one_route` divides the case `routes` by `http1`, round by round.",
    "`change_time` lasts from sending a patch of an HTTPRoute's redirect to the API server of a one-node cluster, \
     until a client of the Gateway gets the new location. Both connections are already open.",
];

/// The flags of the ingress benchmark.
#[derive(Parser)]
#[command(name = "./x bench ingress", no_binary_name = true)]
struct Flags {
    /// The cases to run [default: all].
    #[arg(long, value_delimiter = ',')]
    cases: Vec<Case>,
    /// The same as `--cases http1`.
    #[arg(long, conflicts_with = "cases")]
    quick: bool,
    /// Skip the case `change`, which starts a cluster.
    #[arg(long)]
    no_cluster: bool,
    /// An earlier `skep` binary to compare with.
    #[arg(long, value_name = "BINARY")]
    former: Option<PathBuf>,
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
    /// The time until a changed HTTPRoute is served.
    Change,
}

impl Case {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn settings(self) -> Settings {
        settings([("case", self.name())])
    }
}

impl Flags {
    fn has(&self, case: Case) -> bool {
        let is_listed = self.cases.is_empty() || self.cases.contains(&case);
        is_listed && (!self.quick || case == Case::Http1) && !(self.no_cluster && case == Case::Change)
    }
}

/// Runs the cases that the extra arguments `own` select.
pub(crate) fn run(profile: Profile, peer: Option<&Path>, own: &[OsString], results: &mut Results) -> Result<()> {
    let flags = Flags::parse_from(own);
    up::stop_on_signals()?;
    let cases = Case::value_variants().iter().copied().filter(|case| flags.has(*case) && *case != Case::Change);
    let cases: Vec<Case> = cases.collect();
    if !cases.is_empty() {
        compare(profile, peer, &cases, &flags, results)?;
    }
    if flags.has(Case::Change) {
        let routes = if matches!(profile, Profile::Dev) { ROUTES / 10 } else { ROUTES };
        let times_ms = change::measure(profile, routes)?;
        results.rows.push(Row::new(SKEP, "change_time", Unit::Milliseconds, times_ms).with("routes", routes));
    }
    results.method = METHOD.map(str::to_owned).into();
    results.baseline = Some(NGINX.to_owned());
    results.aims = vec![
        Aim::new(SKEP, "requests").over(NGINX).at_least(1.1),
        Aim::new(SKEP, "request_p99").over(NGINX).at_most(1.0),
        Aim::new(SKEP, "requests").over(HAPROXY).at_least(0.9),
        Aim::new(SKEP, "requests_over_one_route").at_least(0.95),
        Aim::new(SKEP, "change_time").at_most(30.0),
    ];
    results.aims.extend(flags.former.map(|_| Aim::new(SKEP, "requests").over(FORMER).at_least(1.0)));
    for case in cases {
        for (metric, title) in [("requests", "Requests per second"), ("request_cpu", "CPU time per request")] {
            let (name, title) = (format!("{metric}-{}", case.name()), format!("{title}: {}", case.name()));
            results.plots.push(Plot::new(&name, &title, metric, PlotKind::Bars).at(case.settings()));
        }
    }
    Ok(())
}

/// The host and the path prefix of a route. All have the same length.
fn route(number: usize) -> (String, String) {
    (format!("host-{:04}.test", number / PREFIXES_PER_HOST), format!("/app-{}", number % PREFIXES_PER_HOST))
}

/// Gives each proxy a turn at each case in each round.
fn compare(profile: Profile, peer: Option<&Path>, cases: &[Case], flags: &Flags, results: &mut Results) -> Result<()> {
    for tool in [NGINX, HAPROXY, "wrk"] {
        results.host.add_tool(tool, "-v");
    }
    results.host.add_tool("h2load", "--version");
    let lab = Lab::create()?;
    let backend = proxies::backend(&lab)?;
    let mut all = Vec::new();
    for routes in [1].into_iter().chain(cases.contains(&Case::Routes).then_some(ROUTES)) {
        all.push(proxies::skep(&lab, SKEP, &build::skep(profile), backend.plain, routes)?);
        if let Some(binary) = &flags.former {
            all.push(proxies::skep(&lab, FORMER, binary, backend.plain, routes)?);
        }
        all.push(proxies::nginx(&lab, backend.plain, routes)?);
        all.push(proxies::haproxy(&lab, backend.plain, routes)?);
    }
    all.extend(peer.map(|binary| proxies::peer(&lab, binary, backend.plain)).transpose()?);
    let takes_part = |(case, proxy): &(Case, &Proxy)| {
        let has_protocol = proxy.name != PEER || matches!(case, Case::Http1 | Case::Large);
        has_protocol && (*case == Case::Routes) == (proxy.routes == ROUTES)
    };
    let pairs = cases.iter().flat_map(|case| all.iter().map(|proxy| (*case, proxy)));
    let pairs: Vec<_> = pairs.filter(takes_part).collect();
    say(&format!("alternating between the proxies: {} s", (pairs.len() * (flags.rounds + 1)) as u64 * flags.seconds));
    let mut world = World::default();
    for turn in Turns::new(pairs.len(), flags.rounds, results.seed) {
        ensure!(!up::stopping(), "interrupted");
        let (case, proxy) = pairs[turn.subject];
        let samples = measure(&lab, case, proxy, flags.seconds);
        let samples = samples.with_context(|| format!("measure {} in the case {}", proxy.name, case.name()))?;
        for (metric, unit, sample) in samples.into_iter().filter(|_| turn.round.is_some()) {
            world.add_at(proxy.name, metric, unit, &case.settings(), sample);
        }
    }
    world.rows.sort_by_key(|row| {
        pairs.iter().position(|(case, proxy)| row.is_at(&case.settings()) && row.subject == proxy.name)
    });
    let ratios = over_one_route(&world.rows);
    results.rows.extend(world.rows.into_iter().chain(ratios));
    Ok(())
}

/// Runs one turn, and returns a sample for each metric.
fn measure(lab: &Lab, case: Case, proxy: &Proxy, seconds: u64) -> Result<[(&'static str, Unit, f64); 6]> {
    let before = proxy.cpu_us()?;
    let load = lab.on_load_cpus(|| match case {
        Case::Http2 => load::h2load(lab, proxy, seconds),
        Case::Handshakes => load::handshakes(lab, proxy, seconds),
        Case::Large => load::wrk(lab, proxy, "large", 16, seconds),
        _ => load::wrk(lab, proxy, "small", 64, seconds),
    })?;
    let after = proxy.cpu_us()?;
    let [user, system] = [0, 1].map(|mode| after[mode] - before[mode]);
    Ok([
        ("requests", Unit::PerSecond, load.requests / load.duration_us * 1e6),
        ("request_p99", Unit::Microseconds, load.p99_us),
        ("request_cpu", Unit::Microseconds, (user + system) / load.requests),
        ("request_user", Unit::Microseconds, user / load.requests),
        ("request_system", Unit::Microseconds, system / load.requests),
        ("busy", Unit::Ratio, (user + system) / load.duration_us),
    ])
}

/// The cost of many routes, for each proxy.
fn over_one_route(rows: &[Row]) -> Vec<Row> {
    let ratio = |many: &Row| {
        let is_same = |one: &&Row| one.subject == many.subject && one.metric == many.metric;
        let one = rows.iter().filter(is_same).find(|one| one.is_at(&Case::Http1.settings()))?;
        let samples = many.samples.iter().zip(&one.samples).map(|(many, one)| many / one).collect();
        Some(Row::new(&many.subject, &format!("{}_over_one_route", many.metric), Unit::Ratio, samples))
    };
    let many = rows.iter().filter(|row| row.is_at(&Case::Routes.settings()));
    many.filter(|row| matches!(&*row.metric, "requests" | "request_cpu")).filter_map(ratio).collect()
}
