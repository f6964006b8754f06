//! Pod-to-pod benchmark, on one node and across nodes. Alternates between plain routed veths, a
//! bridge with iptables, and Skep in native and tunnel mode. Also measures policy overhead.

mod cluster;
mod peers;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context, Result, ensure};
use skep_benchmark::{Aim, Plot, PlotKind, Results, Row, Unit, settings};

use self::cluster::Measured;
use self::site::{Place, Site};
use super::example;
use crate::build::{self, Profile};
use crate::shell::say;
use crate::up;

const ROUNDS: usize = 7;
const FOR_MS: u64 = 600;
/// The subject that the targets apply to, and its baselines.
const NATIVE: &str = "skep-native";
const PLAIN: &str = "plain-veth";
const BRIDGE: &str = "bridge-iptables";
/// The number of policies in runs with policies.
const POLICIES: &str = "1000";
/// The numbers of pods and policies when policy change latency is measured.
const KNOWN: [&str; 2] = ["10000", "1000"];
/// Clock ticks per second (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Traffic kinds: argument, metric name, unit, scale factor and plot title.
const KINDS: [(&str, &str, Unit, f64, &str); 4] = [
    ("stream", "tcp_stream", Unit::Gigabits, 8e-9, "One TCP connection between pods"),
    ("rr", "tcp_request_response", Unit::PerSecond, 1.0, "Requests over an open connection between pods"),
    (
        "crr",
        "tcp_connect_request_response",
        Unit::PerSecond,
        1.0,
        "New connections between pods, with one request each",
    ),
    ("udp", "udp_datagrams", Unit::PerSecond, 1.0, "Datagrams between pods"),
];

/// A network setup under test.
struct Subject<'a> {
    name: &'static str,
    site: &'a Site,
}

/// One subject's samples for one traffic kind, one per round.
#[derive(Default)]
struct Samples {
    rate: Vec<f64>,
    cpu_ns_per_unit: Vec<f64>,
}

/// Sets up all subjects at once, so that every round runs under the same conditions.
pub(crate) fn run(profile: Profile, results: &mut Results) -> Result<()> {
    up::stop_on_signals()?;
    let program = build::binary("skep-echo", profile);
    say("set up the subjects");
    let (plain, bridge) = (peers::plain(&program)?, peers::bridge(&program)?);
    let start = |routing| Measured::start(routing, &program, profile);
    let (native, vxlan) = (start("native")?, start("vxlan")?);
    let subjects = [
        Subject { name: PLAIN, site: &plain },
        Subject { name: BRIDGE, site: &bridge },
        Subject { name: NATIVE, site: &native.site },
        Subject { name: "skep-vxlan", site: &vxlan.site },
    ];
    measure(&subjects, results)?;
    drop((plain, bridge, native, vxlan));
    say("policy overhead");
    example::run("policy_cost", &[POLICIES], NATIVE, profile, results)?;
    example::run("policy_cost", &[POLICIES, "9", "10"], NATIVE, profile, results)?;
    say("policy change latency");
    example::run("policy_change", &KNOWN, NATIVE, profile, results)?;
    results.baseline = Some(PLAIN.to_owned());
    results.aims = aims(results);
    let plot = |(_, metric, _, _, title): (_, &str, _, _, &str)| {
        Plot::new(metric, title, metric, PlotKind::Against("place".to_owned())).of(&[
            PLAIN,
            BRIDGE,
            NATIVE,
            "skep-vxlan",
        ])
    };
    results.plots = KINDS.map(plot).into();
    Ok(())
}

/// Returns the performance targets.
fn aims(results: &Results) -> Vec<Aim> {
    let near = |metric: &str, over: &str| Aim::new(NATIVE, metric).over(over).at(settings([("place", "same-node")]));
    let mut aims = vec![
        near("tcp_request_response", PLAIN).at_least(0.97),
        near("tcp_connect_request_response", PLAIN).at_least(0.97),
        near("tcp_request_response", BRIDGE).at_least(1.0),
        near("tcp_connect_request_response", BRIDGE).at_least(1.0),
        near("tcp_stream", PLAIN).at_least(1.05),
        Aim::new(NATIVE, "policy_change_p99").at_most(20.0),
        Aim::new(NATIVE, "cluster_rule_change_over_nftables").at_most(0.1),
        Aim::new(NATIVE, "pod_labels_change_p99").at_most(20.0),
    ];
    let enforced: BTreeSet<&str> = results.rows.iter().map(|row| row.metric.as_str()).collect();
    let enforced = enforced.into_iter().filter(|metric| metric.ends_with("_over_unenforced"));
    aims.extend(enforced.map(|metric| Aim::new(NATIVE, metric).at_least(0.97)));
    aims
}

/// Measures each traffic kind for each subject, from the client to both servers.
fn measure(subjects: &[Subject<'_>], results: &mut Results) -> Result<()> {
    let mut samples: BTreeMap<(usize, usize, usize), Samples> = BTreeMap::new();
    for round in 1..=ROUNDS {
        say(&format!("round {round} of {ROUNDS}"));
        for (kind, (word, _, _, factor, _)) in KINDS.iter().enumerate() {
            for (place, at) in Place::ALL.into_iter().enumerate() {
                // Rotate the order each round, because the first subject may run on a colder
                // machine.
                for subject in (0..subjects.len()).map(|turn| (turn + round) % subjects.len()) {
                    ensure!(!up::stopping(), "interrupted");
                    let busy = busy_seconds()?;
                    let outcome = subjects[subject].site.traffic(at, word, FOR_MS)?;
                    let busy = busy_seconds()? - busy;
                    let units = outcome.units as f64;
                    let of = samples.entry((kind, place, subject)).or_default();
                    of.rate.push(units * factor / outcome.seconds);
                    of.cpu_ns_per_unit.push(busy * 1e9 / units.max(1.0));
                }
            }
        }
    }
    for (&(kind, place, subject), of) in &samples {
        let (_, metric, unit, ..) = KINDS[kind];
        let mut add = |metric: &str, unit, samples: &[f64]| {
            let row = Row::new(subjects[subject].name, metric, unit, samples.to_vec());
            results.rows.push(row.with("place", Place::ALL[place].name()));
        };
        add(metric, unit, &of.rate);
        add(&format!("{metric}_cpu"), Unit::Nanoseconds, &of.cpu_ns_per_unit);
    }
    Ok(())
}

/// Returns the total non-idle CPU time in seconds, including interrupts.
fn busy_seconds() -> Result<f64> {
    let text = fs::read_to_string("/proc/stat").context("read /proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<f64> = line.split_whitespace().skip(1).filter_map(|word| word.parse().ok()).collect();
    // user, nice, system, idle, iowait, irq, softirq
    let busy: f64 = ticks.iter().take(7).enumerate().filter(|(index, _)| !matches!(index, 3 | 4)).map(|(_, t)| t).sum();
    Ok(busy / TICKS_PER_SECOND)
}
