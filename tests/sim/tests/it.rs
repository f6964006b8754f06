//! Runs simulations: they pass, they are repeatable, and they notice planted bugs.
#![allow(clippy::unwrap_used)]

use std::process::{Command, Output};

/// How many seeds run here. `./x sim --seeds 10000` runs more.
const SEEDS: &str = "100";
/// Each bug is detected within this many seeds.
const SEEDS_WITH_BUG: u32 = 200;

fn simulate(args: &[&str]) -> (bool, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = Command::new(env!("CARGO_BIN_EXE_skep-sim"))
        .args(args)
        .output()
        .unwrap();
    (
        status.success(),
        format!(
            "{}{}",
            String::from_utf8_lossy(&stderr),
            String::from_utf8_lossy(&stdout)
        ),
    )
}

#[test]
fn many_seeds_pass() {
    let (passed, output) = simulate(&["--seeds", SEEDS]);
    assert!(passed, "{output}");
}

#[test]
fn seeds_pass_and_are_repeatable() {
    for seed in ["0", "1", "2", "3"] {
        let first = simulate(&["--seed", seed]);
        assert!(first.0 && first.1.contains("trace "), "{}", first.1);
        assert_eq!(first, simulate(&["--seed", seed]));
    }
}

/// Plants a bug and expects the message of the invariant that it breaks.
fn is_noticed(bug: &str, invariant: &str) {
    // Another invariant may be the first to notice it: the planted bug has more than one effect.
    let notices = |seed: u32| {
        simulate(&["--seed", &seed.to_string(), "--bug", bug])
            .1
            .contains(invariant)
    };
    assert!(
        (0..SEEDS_WITH_BUG).any(notices),
        "{bug} does not violate: {invariant}"
    );
}

#[test]
fn two_leaders_are_noticed() {
    is_noticed("second-cluster", "a majority follows at most one leader");
}

#[test]
fn different_logs_are_noticed() {
    is_noticed("changed-entry", "logs match");
}

#[test]
fn a_lost_commit_is_noticed() {
    is_noticed("false-answer", "members apply the same");
}

#[test]
fn a_repeated_revision_is_noticed() {
    is_noticed("repeated-revision", "came again");
}

#[test]
fn a_skipped_revision_is_noticed() {
    is_noticed("skipped-revision", "is missing");
}

#[test]
fn a_stale_read_is_noticed() {
    is_noticed("stale-read", "histories are linearizable");
}

#[test]
fn a_lease_that_ends_early_is_noticed() {
    is_noticed("fast-clock", "no lease ends early");
}

#[test]
fn a_cluster_that_does_not_heal_is_noticed() {
    is_noticed("lasting-cut", "the cluster works again after all faults");
}
