//! Pod creation rate of controllers, compared with a client that creates the same pods.

use anyhow::Result;
use skep_benchmark::{Aim, Plot, PlotKind, Results};

use super::api;
use crate::build::Profile;
use crate::shell::say;

const PODS: usize = 500;
const CLIENT: &str = "client";

/// Runs `skep-bench`, which starts the server.
pub(crate) fn run(profile: Profile, results: &mut Results) -> Result<()> {
    say(&format!("{PODS} pods each from a client, a Job and a StatefulSet"));
    api::measure(profile, &["--workloads", &PODS.to_string()], CLIENT, results)?;
    results.baseline = Some(CLIENT.to_owned());
    results.aims =
        ["job", "statefulset"].map(|subject| Aim::new(subject, "pods_rate").over(CLIENT).at_least(0.8)).into();
    results.plots = vec![Plot::new("pods", &format!("Creating {PODS} pods"), "pods_rate", PlotKind::Bars)];
    Ok(())
}
