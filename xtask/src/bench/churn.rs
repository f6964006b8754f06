//! Churn benchmark: random Service changes that must not disrupt traffic.

use anyhow::Result;
use skep_benchmark::Results;

use super::example;
use crate::build::Profile;
use crate::shell::say;

/// Makes 200 changes per second for two minutes, with 1,000 long-lived connections and many short
/// ones. Fails if any connection fails.
pub(crate) fn run(profile: Profile, results: &mut Results) -> Result<()> {
    say("two minutes of 200 changes a second");
    example::run("churn", &["120", "200", "1000"], "skep", profile, results)
}
