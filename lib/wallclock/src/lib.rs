//! The time of day, without the jumps of a clock that is briefly wrong (ADR 409).
//!
//! Code that deletes, kills or issues something by the time calls [`now`]. After a jump of the wall
//! clock, that continues from the time before, by `CLOCK_BOOTTIME`, until the jump has lasted.
//!
//! Tasks: [`watch`] starts a thread that notices jumps, and saves the anchor for the next process.

#![forbid(unsafe_code)]

mod anchor;

use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use jiff::Timestamp;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_telemetry::{Family, Gauge, Labels, Registry};

use crate::anchor::Anchor;
pub use crate::anchor::Reading;

/// The anchor, relative to a daemon's state directory.
const ANCHOR_FILE: &str = "clock.json";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

static ANCHOR: LazyLock<Mutex<Anchor>> =
    LazyLock::new(|| Mutex::new(Anchor::new(Timestamp::now(), uptime())));

/// An anchor on disk. It is valid until the machine reboots.
#[derive(Serialize, Deserialize)]
struct Saved {
    boot_id: String,
    anchor: Anchor,
}

/// The time of day. It equals the wall clock, except for a while after that has jumped.
#[must_use]
pub fn now() -> Timestamp {
    read().now
}

/// The time of day, and how far it can be trusted.
#[must_use]
pub fn read() -> Reading {
    ANCHOR.lock().observe(Timestamp::now(), uptime())
}

/// Adopts the anchor of the last process with this state directory, so that a restart does not make
/// a jump true, and watches the clock from then on. Call it once, when a daemon starts.
pub fn watch(state_dir: &Path) {
    let file = state_dir.join(ANCHOR_FILE);
    let boot_id = std::fs::read_to_string(BOOT_ID_FILE).unwrap_or_default();
    let saved = std::fs::read(&file).ok();
    let saved = saved.and_then(|json| serde_json::from_slice::<Saved>(&json).ok());
    if let Some(saved) = saved.filter(|it| !boot_id.is_empty() && it.boot_id == boot_id) {
        *ANCHOR.lock() = saved.anchor;
    }

    let thread = std::thread::Builder::new().name("skep:clock".to_owned());
    if let Err(error) = thread.spawn(move || run(&file, &boot_id)) {
        tracing::warn!(%error, "failed to watch the clock; a restart may accept a jump at once");
    }
}

fn run(file: &Path, boot_id: &str) {
    let help = "How far the wall clock is ahead of the time that the daemon uses";
    let jump: Family<Labels, Gauge> = Registry::global().gauges("skep_clock_jump_seconds", help);
    let mut was_steady = true;
    let mut saved: Option<Anchor> = None;
    loop {
        let reading = read();
        let jump_s = reading.jump.as_secs();
        jump.get_or_create(&Labels::new()).set(jump_s);
        match (was_steady, reading.is_steady()) {
            (true, false) => tracing::warn!(
                jump_s,
                "wall clock jumped; keeping the previous time unless the jump lasts"
            ),
            (false, true) => tracing::info!("following the wall clock again"),
            _ => {}
        }
        was_steady = reading.is_steady();

        let anchor = *ANCHOR.lock();
        // The directory may not exist yet, or its disk may be full. The next round tries again.
        if saved.is_none_or(|saved| !saved.is_close_to(&anchor)) {
            saved = save(file, boot_id, anchor).ok().map(|()| anchor);
        }
        std::thread::sleep(WATCH_INTERVAL);
    }
}

fn save(file: &Path, boot_id: &str, anchor: Anchor) -> std::io::Result<()> {
    let boot_id = boot_id.to_owned();
    let json = serde_json::to_vec(&Saved { boot_id, anchor })?;
    skep_durable::write(file, &json, 0o600)
}

/// The time since boot. Unlike `Instant`, it includes a suspend.
fn uptime() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME)
        .expect("Linux has had this clock since 2.6.39")
        .into()
}
