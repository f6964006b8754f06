//! Observability overhead: `skep net` and the dashboard in a large cluster, Service stats, and a
//! flow watcher.

use anyhow::Result;
use skep_benchmark::{Aim, Plot, PlotKind, Results};

use super::{api, example};
use crate::build::Profile;
use crate::shell::say;

const SUBJECT: &str = "skep";

pub(crate) fn run(profile: Profile, results: &mut Results) -> Result<()> {
    say("skep net service list, with 10,000 Services of 25 endpoints");
    api::measure(profile, &["--proxy", "10000", "--endpoints", "25"], SUBJECT, results)?;
    say("the dashboard, with 10,000 pods");
    api::measure(profile, &["--dashboard", "10000"], SUBJECT, results)?;
    say("connections with and without stats, and with and without a watcher");
    example::run("flows_cost", &[], SUBJECT, profile, results)?;
    results.baseline = Some("plain".to_owned());
    results.aims = vec![
        Aim::new(SUBJECT, "service_list").at_most(500.0),
        Aim::new(SUBJECT, "dashboard_overview").at_most(100.0),
        Aim::new("stats", "connect_p50").over("plain").at_most(1.01),
        Aim::new("watched", "new_connections").over("plain").at_least(0.95),
    ];
    results.plots = vec![
        Plot::new("stats", "connect() with and without Service stats", "connect_p50", PlotKind::Bars),
        Plot::new("flows", "New connections with and without a watcher", "new_connections", PlotKind::Bars),
    ];
    Ok(())
}
