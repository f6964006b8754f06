//! Prepares the process of a command: its namespaces and its async runtime.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::sched::{CloneFlags, setns, unshare};

/// Moves this thread, and the threads that it starts, into a network namespace. Existing sockets
/// stay in theirs.
pub(crate) fn enter_netns(netns: Option<&Path>) -> Result<()> {
    let Some(path) = netns else { return Ok(()) };
    let file =
        File::open(path).with_context(|| format!("open network namespace {}", path.display()))?;
    setns(file.as_fd(), CloneFlags::CLONE_NEWNET)
        .with_context(|| format!("enter network namespace {}", path.display()))
}

/// Moves this thread, and the threads that it starts, into a node's network namespace. Also sets
/// the hostname to the node's name, which pods with `hostNetwork` see.
pub(crate) fn enter_node(netns: Option<&Path>, name: &str) -> Result<()> {
    if netns.is_some() {
        unshare(CloneFlags::CLONE_NEWUTS).context("create a UTS namespace")?;
        std::fs::write("/proc/sys/kernel/hostname", name).context("set the node's hostname")?;
    }
    enter_netns(netns)
}

/// Runs a future on its own runtime, whose threads are in this thread's network namespace.
pub(crate) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    // The datapath tells a daemon's connections by these names, whatever the binary is called.
    let _unnamed = std::fs::write("/proc/self/comm", "skep");
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder
        .thread_name("skep:worker")
        .enable_all()
        .build()
        .context("start the runtime")?;
    let outcome = runtime.block_on(future);
    skep_telemetry::finish_traces();
    outcome
}
