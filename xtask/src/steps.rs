//! Times the steps of a command, to show where the minutes of a first run go.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use parking_lot::Mutex;

use crate::shell::say;

/// Shorter runs print no table.
const LONG: Duration = Duration::from_mins(1);

/// How often a running step prints a line.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

static STEPS: Mutex<Vec<(String, Duration)>> = Mutex::new(Vec::new());

/// Records the steps of `./x` before it started xtask. `SKEP_STEPS` holds two Unix timestamps: its
/// start, and the end of package installation.
pub(crate) fn begin() {
    let times = std::env::var("SKEP_STEPS").unwrap_or_default();
    let mut times = times
        .split(' ')
        .filter_map(|time| time.parse().ok())
        .map(Duration::from_secs);
    let (Some(start), Some(packages)) = (times.next(), times.next()) else {
        return;
    };
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    add("install Debian packages", packages.saturating_sub(start));
    add("compile this tool (xtask)", now.saturating_sub(packages));
}

/// Runs a step, reports its progress, and records its duration.
pub(crate) fn step<T>(name: &str, f: impl FnOnce() -> Result<T>) -> Result<T> {
    say(name);
    let start = Instant::now();
    let value = std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                say(&format!("{name} ({} s)", start.elapsed().as_secs()));
            }
        });
        f()
    })?;
    add(name, start.elapsed());
    Ok(value)
}

/// Whether a line of output only says that a step is still running.
pub(crate) fn is_progress(line: &str) -> bool {
    line.starts_with("x: ") && line.ends_with(" s)")
}

/// Prints every step since the last call.
pub(crate) fn print() {
    println!("\nStep durations");
    for (name, duration) in std::mem::take(&mut *STEPS.lock()) {
        println!("  {:>8.1} s  {name}", duration.as_secs_f64());
    }
}

/// Prints every step if they took a minute or more together.
pub(crate) fn print_if_long() {
    let steps = STEPS.lock();
    let total: Duration = steps.iter().map(|(_, duration)| *duration).sum();
    drop(steps);
    if total >= LONG {
        print();
    }
}

fn add(name: &str, duration: Duration) {
    STEPS.lock().push((name.to_owned(), duration));
}
