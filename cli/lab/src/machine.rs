//! The machine's CPU time and memory.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

/// Clock ticks per second in the kernel's statistics (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;
/// The kernel's memory has settled when it changes by less than this in a step.
const SETTLED_BYTES: f64 = 131_072.0;
const STEP: Duration = Duration::from_millis(100);
/// The kernel frees at least this many rules in a step.
const RULES_A_STEP: usize = 5_000;

/// The time that all CPUs together were not idle, interrupts included.
pub(crate) fn busy() -> Result<Duration> {
    let text = fs::read_to_string("/proc/stat").context("read /proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<f64> = line
        .split_whitespace()
        .skip(1)
        .filter_map(|word| word.parse().ok())
        .collect();
    // user, nice, system, idle, iowait, irq, softirq
    let busy = ticks
        .iter()
        .take(7)
        .enumerate()
        .filter(|(index, _)| !matches!(index, 3 | 4))
        .map(|(_, t)| t)
        .sum::<f64>();
    Ok(Duration::from_secs_f64(busy / TICKS_PER_SECOND))
}

/// Bytes that the kernel has allocated for itself and cannot reclaim. It frees rules in the
/// background, so this waits until the value has settled, which takes longer with more rules.
pub(crate) fn kernel_memory(rules: usize) -> Result<f64> {
    let read = || meminfo(&["SUnreclaim", "VmallocUsed", "Percpu"]);
    let mut bytes = read()?;
    for _ in 0..=rules / RULES_A_STEP {
        std::thread::sleep(STEP);
        let before = std::mem::replace(&mut bytes, read()?);
        if (bytes - before).abs() < SETTLED_BYTES {
            break;
        }
    }
    Ok(bytes)
}

/// Fails if `count` items of a size may need more memory than is free.
pub(crate) fn ensure_memory(count: usize, what: &str, bytes_each: u64) -> Result<()> {
    let gib = |bytes: f64| bytes / f64::from(1 << 30);
    let needed = gib(count as f64 * bytes_each as f64);
    let free = gib(meminfo(&["MemAvailable"])?);
    ensure!(
        needed < free,
        "{count} {what} can take {needed:.1} GiB of memory, and {free:.1} are free"
    );
    Ok(())
}

/// The sum of some fields, in bytes.
fn meminfo(fields: &[&str]) -> Result<f64> {
    let text = fs::read_to_string("/proc/meminfo").context("read /proc/meminfo")?;
    let wanted = text
        .lines()
        .filter_map(|line| line.split_once(':'))
        .filter(|(name, _)| fields.contains(name));
    Ok(wanted
        .filter_map(|(_, value)| value.trim().trim_end_matches(" kB").parse::<f64>().ok())
        .sum::<f64>()
        * 1024.0)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::ensure_memory;

    #[test]
    fn what_does_not_fit_says_how_much_it_needs() {
        ensure_memory(1, "rules", 1_024).unwrap();
        let error = ensure_memory(1 << 20, "rules", 1 << 30)
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("1048576 rules can take 1048576.0 GiB of memory"),
            "{error}"
        );
    }
}
