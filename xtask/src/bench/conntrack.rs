//! New masqueraded flows per second.

use anyhow::Result;
use skep_benchmark::{Aim, Results};

use super::example;
use crate::build::Profile;

pub(crate) fn run(profile: Profile, results: &mut Results) -> Result<()> {
    results.baseline = Some("netfilter".to_owned());
    results.aims = vec![
        Aim::new("skep", "tcp_connections").over("netfilter").at_least(1.0),
        Aim::new("skep", "udp_queries").over("netfilter").at_least(1.0),
        Aim::new("skep-90%-full", "tcp_connections").over("skep").at_least(0.9),
    ];
    example::run("conntrack", &[], "skep", profile, results)
}
