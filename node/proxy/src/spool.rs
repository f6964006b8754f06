//! Request bodies that are read before a backend gets them (ADR 339).
//!
//! A body is in a file without a name, except for its last piece. So a short one needs no file, and
//! no file outlives its request or the process.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use skep_fair::FairPool;
use skep_https::{Source, within_file_limit};
use skep_shares::{CLIENT_UPLOAD_MEMORY, Ledger, UPLOAD_MEMORY};
use tokio_util::task::AbortOnDropHandle;

use crate::confine::BODY_DIR;

/// The part of a buffered request body that an ingress proxy keeps in memory. A longer body goes to
/// a file.
#[doc(alias = "limit")]
const MEMORY_BYTES_MAX: usize = 64 << 10;
/// Buffered request bodies on the disk of an ingress proxy, or less if under a sixth of the disk
/// would stay free. A namespace gets half of what the others leave, and a client a third. Beyond
/// that, a body with a length is streamed, and one without gets 503, or 413 if it could never fit.
#[doc(alias = "limit")]
const DISK_BYTES_MAX: u64 = 32 << 30;
/// Files with request bodies in an ingress proxy, and at most 1/8 of the limit of open files.
/// They are shared like the bytes.
#[doc(alias = "limit")]
const FILES_MAX: usize = 16_384;
/// A shorter body fits into the buffer that its connection has anyway, and is not charged.
const FREE_BODY_BYTES: u64 = 4 << 10;
const NAMESPACE_DIVISOR: u64 = 2;
const CLIENT_DIVISOR: u64 = 3;

/// Disk usage, or a limit for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Amount {
    bytes: u64,
    files: u64,
}

/// The memory, the disk budget and the threads that all buffered bodies share.
pub(crate) struct Spools {
    memory: Mutex<Memory>,
    usage: Mutex<Usage>,
    files_max: u64,
    threads: FairPool,
}

/// The bytes of memory that bodies are charged.
struct Memory {
    namespaces: Ledger<Arc<str>>,
    clients: Ledger<Source>,
}

#[derive(Default)]
struct Usage {
    total: Amount,
    /// Only the accounts that have a file.
    accounts: HashMap<Account, Amount>,
}

/// Each body is charged to its namespace and to its client, so that one client cannot use up a
/// namespace's budget.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Account {
    Namespace(Arc<str>),
    Client(Source),
}

/// One body, or its start.
pub(crate) struct Spool {
    spools: &'static Spools,
    namespace: Arc<str>,
    client: Source,
    /// The bytes of [`Memory`] that it holds.
    charged: u64,
    /// Whether the body can be streamed instead. Then it leaves room for those that cannot.
    is_optional: bool,
    /// The file, once the body needs one. Only blocking threads lock it.
    stored: Option<Arc<Mutex<Stored>>>,
    stored_len: u64,
    /// The bytes after those in the file.
    tail: Arc<Vec<u8>>,
    /// The read in progress, with its offset.
    reading: Option<(u64, BoxFuture<'static, io::Result<Vec<u8>>>)>,
}

/// A file, and its share of the room until it is dropped.
struct Stored {
    spools: &'static Spools,
    accounts: [Account; 2],
    file: Option<File>,
    reserved: Amount,
}

/// Why a spool cannot take more data.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Full {
    #[error("the request body is too large to be buffered")]
    Size,
    #[error("too many request bodies are being buffered")]
    Budget,
    #[error("too many request bodies are being received")]
    Memory,
    #[error("failed to buffer the request body")]
    Disk(#[from] io::Error),
}

impl Spools {
    pub(crate) fn new() -> Self {
        let files_max = within_file_limit(FILES_MAX, 8) as u64;
        Self {
            memory: Mutex::new(Memory {
                namespaces: Ledger::new(UPLOAD_MEMORY),
                clients: Ledger::new(CLIENT_UPLOAD_MEMORY),
            }),
            usage: Mutex::default(),
            files_max,
            threads: FairPool::new(skep_shares::UPLOAD_THREADS),
        }
    }

    /// Charges the memory for a body, before any of it is read. `len` is its `Content-Length`.
    pub(crate) fn start(
        &'static self,
        namespace: &str,
        client: Source,
        len: Option<u64>,
    ) -> Result<Spool, Full> {
        let namespace = Arc::from(namespace);
        let charged = match len.unwrap_or(u64::MAX) {
            ..=FREE_BODY_BYTES => 0,
            // The connection's read buffer grows to the size of the tail.
            len => 2 * len.min(MEMORY_BYTES_MAX as u64),
        };
        if charged > 0 && !self.memory.lock().take(&namespace, client, charged) {
            return Err(Full::Memory);
        }

        Ok(Spool {
            spools: self,
            namespace,
            client,
            charged,
            is_optional: len.is_some(),
            stored: None,
            stored_len: 0,
            tail: Arc::default(),
            reading: None,
        })
    }
}

impl Memory {
    fn take(&mut self, namespace: &Arc<str>, client: Source, bytes: u64) -> bool {
        self.clients.has_room(&client, bytes)
            && self.namespaces.take(Arc::clone(namespace), bytes)
            && self.clients.take(client, bytes)
    }
}

impl Spool {
    pub(crate) fn len(&self) -> u64 {
        self.stored_len + self.tail.len() as u64
    }

    /// Appends `data`. After an error it is still in memory, so the body can be streamed.
    pub(crate) async fn push(&mut self, data: Bytes) -> Result<(), Full> {
        Arc::make_mut(&mut self.tail).extend_from_slice(&{ data });
        if self.tail.len() > MEMORY_BYTES_MAX {
            let bytes = Arc::clone(&self.tail);
            let offset = self.stored_len;
            let is_optional = self.is_optional;
            self.on_thread(move |stored| stored.write(&bytes, offset, is_optional))
                .await?;
            self.stored_len += std::mem::take(&mut self.tail).len() as u64;
        }
        Ok(())
    }

    /// The piece at `offset`, which is 0 or the end of another piece.
    pub(crate) fn poll_read(
        &mut self,
        offset: u64,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Bytes>> {
        if offset >= self.stored_len {
            return Poll::Ready(Ok(Bytes::copy_from_slice(&self.tail)));
        }
        let len = (self.stored_len - offset).min(MEMORY_BYTES_MAX as u64) as usize;
        let read = move |stored: &mut Stored| {
            let file = stored.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        };

        // A retry starts again at 0, and then the pending read is for the wrong offset.
        let reading = self
            .reading
            .take()
            .filter(|(at, _)| *at == offset)
            .unwrap_or_else(|| (offset, self.on_thread(read)));
        let bytes = ready!(self.reading.insert(reading).1.as_mut().poll(cx));
        self.reading = None;
        Poll::Ready(bytes.map(Bytes::from))
    }

    /// Runs file I/O when it is the namespace's turn.
    fn on_thread<T: Send + 'static, E: From<io::Error> + Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Stored) -> Result<T, E> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, E>> {
        let spools = self.spools;
        let namespace = Arc::clone(&self.namespace);
        let accounts = [
            Account::Namespace(Arc::clone(&namespace)),
            Account::Client(self.client),
        ];
        let empty = || Stored {
            spools,
            accounts,
            file: None,
            reserved: Amount::default(),
        };

        let stored = Arc::clone(
            self.stored
                .get_or_insert_with(|| Arc::new(Mutex::new(empty()))),
        );

        // A task, because a future that its connection stops polling would keep its permit.
        let task = tokio::spawn(async move {
            let permit = spools
                .threads
                .acquire(&namespace)
                .await
                .map_err(io::Error::other)?;
            let run = move || {
                let _permit = permit;
                work(&mut stored.lock())
            };
            tokio::task::spawn_blocking(run)
                .await
                .map_err(io::Error::other)?
        });
        let task = AbortOnDropHandle::new(task);
        Box::pin(async { task.await.map_err(io::Error::other)? })
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if self.charged > 0 {
            let mut memory = self.spools.memory.lock();
            memory.namespaces.release(&self.namespace, self.charged);
            memory.clients.release(&self.client, self.charged);
        }

        // Closing a large file takes a while.
        if let Some(stored) = self.stored.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(stored));
        }
    }
}

impl Stored {
    fn write(&mut self, bytes: &[u8], offset: u64, is_optional: bool) -> Result<(), Full> {
        let disk = rustix::fs::statvfs(BODY_DIR).map_err(io::Error::from)?;
        let used = disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize;
        let free = disk.f_bavail * disk.f_frsize;
        let more = Amount {
            bytes: bytes.len() as u64,
            // The first write also pays for the file.
            files: u64::from(self.reserved.files == 0),
        };

        let mut usage = self.spools.usage.lock();
        let max = Amount {
            bytes: room(used + free, free + usage.total.bytes),
            files: self.spools.files_max,
        };

        if !usage.take(&self.accounts, more, max, is_optional) {
            // A retry is pointless if the body would not fit even without any others.
            let can_never_fit = offset + more.bytes > max.bytes / CLIENT_DIVISOR;
            return Err(if can_never_fit {
                Full::Size
            } else {
                Full::Budget
            });
        }

        drop(usage);
        self.reserved = self.reserved.plus(more);

        let file = self
            .file
            .take()
            .map_or_else(|| tempfile::tempfile_in(BODY_DIR), Ok)?;
        Ok(self.file.insert(file).write_all_at(bytes, offset)?)
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        // Close the file first, so that its blocks are free before its budget is.
        self.file = None;
        self.spools
            .usage
            .lock()
            .release(&self.accounts, self.reserved);
    }
}

/// The bytes for all bodies, on a disk that has `free` bytes without them. By default, the kubelet
/// evicts pods when less than 15% is free.
fn room(size: u64, free: u64) -> u64 {
    free.saturating_sub(size / 6)
        .max(free / 16)
        .min(DISK_BYTES_MAX)
}

impl Amount {
    fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            files: self.files + other.files,
        }
    }

    fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes - other.bytes,
            files: self.files - other.files,
        }
    }
}

impl Usage {
    /// Takes `more`, if each account stays within its share of what the others leave. An optional
    /// body gets half of that.
    fn take(
        &mut self,
        accounts: &[Account; 2],
        more: Amount,
        max: Amount,
        is_optional: bool,
    ) -> bool {
        let fits = accounts
            .iter()
            .zip([NAMESPACE_DIVISOR, CLIENT_DIVISOR])
            .all(|(account, divisor)| {
                let own = self.accounts.get(account).copied().unwrap_or_default();
                let divisor = if is_optional { 2 * divisor } else { divisor };
                let others = self.total.minus(own);
                let fits = |of: fn(Amount) -> u64| {
                    let share = of(max).saturating_sub(of(others)) / divisor;
                    of(more) == 0 || of(own) + of(more) <= share
                };
                fits(|it| it.bytes) && fits(|it| it.files)
            });
        if fits {
            self.change(accounts, |amount| amount.plus(more));
        }
        fits
    }

    fn release(&mut self, accounts: &[Account; 2], reserved: Amount) {
        self.change(accounts, |amount| amount.minus(reserved));
    }

    fn change(&mut self, accounts: &[Account; 2], change: impl Fn(Amount) -> Amount) {
        self.total = change(self.total);
        for account in accounts {
            let own = change(self.accounts.remove(account).unwrap_or_default());
            if own != Amount::default() {
                self.accounts.insert(account.clone(), own);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_and_clients_get_a_share_of_what_the_others_leave() {
        let accounts = |(namespace, host): (&str, u8)| {
            [
                Account::Namespace(namespace.into()),
                Account::Client(std::net::IpAddr::from([192, 0, 2, host]).into()),
            ]
        };
        let amount = |bytes, files| Amount { bytes, files };
        for max in [amount(60, 1_000), amount(1_000, 60)] {
            let mut usage = Usage::default();
            let fill = |sender| {
                (0..100)
                    .filter(|_| usage.take(&accounts(sender), amount(1, 1), max, false))
                    .count()
            };
            assert_eq!(
                [("a", 1), ("b", 1), ("a", 2), ("a", 3), ("b", 3)].map(fill),
                [20, 0, 10, 0, 10]
            );
            usage.release(&accounts(("b", 3)), amount(10, 10));
            assert_eq!((usage.total, usage.accounts.len()), (amount(30, 30), 3));
        }
    }

    #[test]
    fn unfinished_uploads_use_up_only_the_memory_of_their_client_and_namespace() {
        let spools: &'static Spools = Box::leak(Box::new(Spools::new()));
        let start = |namespace, host: u8, len| {
            let client = std::net::IpAddr::from([192, 0, 2, host]).into();
            spools.start(namespace, client, len).ok()
        };
        let fill = |host| Vec::from_iter(std::iter::from_fn(|| start("a", host, None)));

        let first = fill(1);
        assert_eq!(first.len(), 1_024);
        assert!(start("b", 1, Some(FREE_BODY_BYTES + 1)).is_none());
        assert!(start("a", 1, Some(FREE_BODY_BYTES)).is_some());
        assert!(start("a", 2, None).is_some());

        let others = Vec::from_iter((2..100).flat_map(fill));
        assert_eq!(first.len() + others.len(), 3_072);
        assert!(start("b", 100, None).is_some());

        drop((first, others));
        assert_eq!(spools.memory.lock().clients.used(), 0);
    }

    #[test]
    fn bodies_leave_a_sixth_of_the_disk_free() {
        assert_eq!(
            [50, 12, 9, 1].map(|free: u64| room(60 << 30, free << 30) >> 20),
            [32_768, 2_048, 576, 64]
        );
    }
}
