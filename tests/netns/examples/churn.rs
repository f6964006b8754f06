//! Random changes of Services and slices under traffic:
//! `churn [SECONDS [CHANGES_A_SECOND [CONNECTIONS]]]`. Prints results as JSON lines. Fails if a
//! connection fails that had a backend, or if the kernel's tables differ at the end.

use anyhow::ensure;
use skep_benchmark::{Row, Unit};
use skep_netns::{Churn, World};

fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1).map(|text| text.parse::<u32>());
    let seconds = args.next().transpose()?.unwrap_or(120);
    let rate = args.next().transpose()?.unwrap_or(200);
    let long_lived = args.next().transpose()?.unwrap_or(1_000) as usize;
    let mut world = World::new(4);
    let churn = Churn {
        changes: (seconds * rate) as usize,
        rate,
        calls: 1_000,
        long_lived,
        restarts: 3,
        seed: u64::from(seconds),
    };
    let mut churned = churn.run(&mut world)?;
    churned.changes.sort_unstable();
    let at = |percent: usize| churned.changes[(churned.changes.len() - 1) * percent / 100].as_secs_f64() * 1e3;
    for (metric, unit, value) in [
        ("change_p50", Unit::Milliseconds, at(50)),
        ("change_p99", Unit::Milliseconds, at(99)),
        ("changes", Unit::Count, churned.changes.len() as f64),
        ("short_connections", Unit::Count, churned.calls as f64),
        ("answers_on_long_lived", Unit::Count, churned.pings as f64),
        ("failures", Unit::Count, churned.failures.len() as f64),
        ("differences", Unit::Count, churned.differences.len() as f64),
    ] {
        Row::new("", metric, unit, vec![value]).with("rate", rate).with("long_lived", long_lived).print();
    }
    ensure!(churned.failures.is_empty(), "failed: {}", churned.failures.join("; "));
    ensure!(churned.differences.is_empty(), "the kernel differs: {}", churned.differences.join("; "));
    Ok(())
}
