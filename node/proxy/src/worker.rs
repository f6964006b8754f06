//! The threads that serve connections, one for each CPU.
//!
//! Each has its own runtime and backend connections. It runs ready tasks in order, so it parses
//! many requests and then sends many, which takes less CPU time than a runtime that steals work.

use std::io;
use std::num::NonZero;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle};

use crate::process::NAME;
use crate::state::Count;
use crate::upstream::Pool;

/// The worker threads of an ingress proxy. Further CPUs are not used, since a new connection wakes
/// all idle workers.
#[doc(alias = "limit")]
const WORKERS_MAX: usize = 16;

pub(crate) struct Worker {
    pub(crate) runtime: Handle,
    pub(crate) pool: Pool,
    /// Its client connections.
    pub(crate) connections: Arc<Count>,
}

/// Starts the workers, which together keep up to `idle_max` backend connections.
///
/// # Errors
/// A thread or a runtime cannot be created.
pub(crate) fn start_all(idle_max: usize) -> io::Result<Vec<Worker>> {
    let count = std::thread::available_parallelism()
        .map_or(1, NonZero::get)
        .min(WORKERS_MAX);
    let start = |_| {
        let runtime = Builder::new_current_thread()
            .thread_name(NAME)
            .enable_all()
            .build()?;
        let worker = Worker {
            runtime: runtime.handle().clone(),
            pool: Pool::new(idle_max / count),
            connections: Arc::default(),
        };
        let run = move || runtime.block_on(std::future::pending::<()>());
        std::thread::Builder::new()
            .name(NAME.to_owned())
            .spawn(run)
            .map(|_| worker)
    };
    (0..count).map(start).collect()
}

impl Worker {
    /// Whether this worker has over an eighth more connections than the least loaded one.
    pub(crate) fn is_ahead_of(&self, all: &[Self]) -> bool {
        let least = all
            .iter()
            .map(|worker| worker.connections.get())
            .min()
            .unwrap_or(0);
        self.connections.get() > least + least / 8 + 1
    }
}
