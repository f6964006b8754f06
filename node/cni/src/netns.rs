//! Network namespaces. Only threads created for this purpose enter them, never a thread of the
//! tokio runtime.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::Path;
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};

/// An open network namespace. It exists at least as long as this handle.
#[derive(Debug, Clone)]
pub(crate) struct Netns {
    file: Arc<File>,
}

impl Netns {
    /// The namespace of the calling thread.
    pub(crate) fn current() -> io::Result<Self> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// The namespace at `path`.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Netns {
            file: Arc::new(File::open(path)?),
        })
    }

    pub(crate) fn raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Runs `work` in the namespace, on a new thread that has entered the caller's tokio runtime.
    pub(crate) async fn run<T, F>(&self, work: F) -> io::Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> io::Result<T> + Send + 'static,
    {
        let file = Arc::clone(&self.file);
        let runtime = tokio::runtime::Handle::current();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let inside = move || {
            setns(file.as_fd(), CloneFlags::CLONE_NEWNET)?;
            let _entered = runtime.enter();
            work()
        };
        std::thread::Builder::new()
            .name("netns".to_owned())
            .spawn(move || {
                // The caller may have gone away.
                let _ = sender.send(inside());
            })?;
        receiver
            .await
            .map_err(|_| io::Error::other("the thread in the network namespace panicked"))?
    }
}
