use std::collections::VecDeque;
use std::fmt::Display;
use std::hash::{DefaultHasher, Hasher};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The number of steps that are kept for a report.
const STEPS_MAX: usize = 60;

/// Everything that happens in a simulation: the last steps as text, and a hash of all of them.
pub(crate) struct Trace {
    start: Instant,
    /// Notified of each step.
    pub(crate) news: Notify,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    steps: VecDeque<String>,
    count: u64,
    hash: DefaultHasher,
}

impl Trace {
    pub(crate) fn new() -> Trace {
        Trace {
            start: Instant::now(),
            news: Notify::new(),
            record: Mutex::default(),
        }
    }

    /// Records a step. `data` belongs to it, but is not shown.
    pub(crate) fn note(&self, step: impl Display, data: &[u8]) {
        let step = format!("{:>8} ms  {step}", self.start.elapsed().as_millis());
        tracing::debug!("{step}");
        let mut record = self.record.lock();
        record.count += 1;
        record.hash.write(step.as_bytes());
        record.hash.write(data);
        if record.steps.len() == STEPS_MAX {
            record.steps.pop_front();
        }
        record.steps.push_back(step);
        self.news.notify_one();
    }

    pub(crate) fn last_steps(&self) -> Vec<String> {
        self.record.lock().steps.iter().cloned().collect()
    }

    /// The number of steps, and their hash.
    pub(crate) fn sum(&self) -> (u64, u64) {
        let record = self.record.lock();
        (record.count, record.hash.finish())
    }
}
