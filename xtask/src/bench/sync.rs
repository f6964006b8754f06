//! Service sync benchmark: a cold sync, a single endpoint change at scale, `connect()` latency at
//! scale, and the service proxy's memory.

use anyhow::Result;
use skep_benchmark::{Plot, PlotKind, Results};

use super::{api, example};
use crate::build::Profile;
use crate::shell::say;

const SUBJECT: &str = "skep";
/// The numbers of Services and of endpoints per Service.
const SIZES: [(u32, u32); 2] = [(10_000, 25), (40_000, 25)];

/// Runs the `sync` example for each size, and a service proxy at the first size.
pub(crate) fn run(profile: Profile, results: &mut Results) -> Result<()> {
    for (services, endpoints) in SIZES {
        say(&format!("{services} Services of {endpoints} endpoints"));
        let (size, each) = (services.to_string(), endpoints.to_string());
        example::run("sync", &[&size, &each], SUBJECT, profile, results)?;
    }
    let (services, endpoints) = SIZES[0];
    say(&format!("a service proxy with {services} Services"));
    let (size, each) = (services.to_string(), endpoints.to_string());
    api::measure(profile, &["--proxy", &size, "--endpoints", &each], SUBJECT, results)?;
    let against = |name: &str, title: &str, metric: &str| {
        Plot::new(name, title, metric, PlotKind::Against("services".to_owned()))
    };
    results.plots = vec![
        against("cold", "Time until all Services are in the kernel", "total_cold"),
        against("change", "Time until a changed endpoint is in the kernel (p99)", "endpoint_change_p99"),
        against("connect", "connect() through a ClusterIP", "connect_p50"),
    ];
    Ok(())
}
