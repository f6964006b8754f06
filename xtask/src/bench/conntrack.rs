//! New masqueraded flows per second.

use anyhow::Result;
use skep_benchmark::{Aim, Results};

use super::example;
use crate::build::Profile;

pub(crate) fn run(profile: Profile, results: &mut Results) -> Result<()> {
    results.baseline = Some("netfilter".to_owned());
    for metric in ["tcp_connections", "udp_queries"] {
        results.aims.push(Aim::new("skep", metric).over("netfilter").at_least(1.0));
        results.aims.push(Aim::new("skep-90%-full", metric).over("skep").at_least(0.9));
    }
    example::run("conntrack", &[], "skep", profile, results)
}
