//! Preselects regular expressions with a short search in this process, where a trial is far cheaper
//! than in the cluster. Only the cluster's CPU time decides whether the result is kept.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::case::Goal;
use super::client::random_text;
use crate::grammar;

const PIECES_MAX: usize = 6;
const DURATION_MAX: Duration = Duration::from_millis(400);

/// A pattern that is slow to compile, or to match. The effort and the size limit are random, so
/// that some results are within the server's limits, whatever those are.
pub(super) fn generate(goal: Goal, random: &mut StdRng) -> String {
    let began = Instant::now();
    let text = random_text(1_000);
    let trials = 1 << random.random_range(4..12);
    let size_limit = 1 << random.random_range(14..19);
    let join = |pieces: &[String]| format!("/{}n0", pieces.concat());
    let mut best = Vec::new();
    let mut best_score = 0.0;
    for _ in (0..trials).take_while(|_| began.elapsed() < DURATION_MAX) {
        let mut pieces = best.clone();
        for _ in 0..random.random_range(1..=3) {
            if pieces.len() > random.random_range(0..PIECES_MAX) {
                pieces.remove(random.random_range(0..pieces.len()));
            }
            pieces.insert(
                random.random_range(0..=pieces.len()),
                grammar::generate("<piece>", random),
            );
        }
        // A preempted trial looks slow, so an improvement must repeat.
        let trial =
            || score(&join(&pieces), goal, size_limit, &text).filter(|score| *score > best_score);
        if let Some(score) = trial().and_then(|first| Some(trial()?.min(first))) {
            (best, best_score) = (pieces, score);
        }
    }
    join(&best)
}

#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "must not share the limits that it tests"
)]
fn score(pattern: &str, goal: Goal, size_limit: usize, text: &str) -> Option<f64> {
    let began = Instant::now();
    let regex = regex::RegexBuilder::new(&format!("^{pattern}"))
        .size_limit(size_limit)
        .build()
        .ok()?;
    if goal == Goal::Write {
        return Some(began.elapsed().as_secs_f64() / pattern.len() as f64);
    }
    let began = Instant::now();
    std::hint::black_box(regex.is_match(text));
    Some(began.elapsed().as_secs_f64())
}
