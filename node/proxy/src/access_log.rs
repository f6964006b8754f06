//! The access log: a file of JSON lines in the proxy's root directory.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::OnceLock;
use std::thread::JoinHandle;
use std::time::Duration;

use http::header::{HOST, USER_AGENT};
use http::request::Parts;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use skep_fair::FairQueue;
use skep_telemetry::{LogFile, LogFileOptions};

use crate::confine::LOG_DIR;
use crate::connection::Connection;

/// Lines of one namespace that wait for the disk in an ingress proxy's access log, or 128 while all
/// namespaces together have twice as many. Further ones are dropped and counted.
#[doc(alias = "limit")]
const NAMESPACE_LINES_MAX: usize = 16_384;
/// The lines that each namespace may queue while the log is overloaded.
const RESERVED_LINES: usize = 128;
const FILE_SIZE_MAX_MB: u64 = 100;
const OLD_FILES_MAX: usize = 4;
const FIELD_BYTES_MAX: usize = 512;
/// The writer's pause after a batch, so that requests need not wake it.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The queue of lines, and the thread that writes them. The thread starts with the first line.
#[derive(Default)]
pub(crate) struct AccessLog {
    queue: Mutex<FairQueue<Box<Record>>>,
    writer: OnceLock<Option<JoinHandle<()>>>,
}

/// A line. The query is left out, because it may hold credentials.
#[derive(Serialize)]
pub(crate) struct Record {
    time: Timestamp,
    pub(crate) client: IpAddr,
    gateway: String,
    pub(crate) route: String,
    protocol: String,
    method: String,
    host: String,
    path: String,
    user_agent: String,
    pub(crate) status: u16,
    pub(crate) bytes: u64,
    pub(crate) duration_us: u64,
    pub(crate) endpoint: Option<SocketAddr>,
}

impl Record {
    pub(crate) fn of_connection(connection: &Connection) -> Self {
        Self {
            time: Timestamp::now(),
            client: connection.peer,
            gateway: connection.port.socket.to_string(),
            route: String::new(),
            protocol: "TLS".to_owned(),
            method: String::new(),
            host: connection.server_name.clone().unwrap_or_default(),
            path: String::new(),
            user_agent: String::new(),
            status: 0,
            bytes: 0,
            duration_us: 0,
            endpoint: None,
        }
    }

    pub(crate) fn set_request(&mut self, head: &Parts) {
        let text = |bytes: &[u8]| {
            String::from_utf8_lossy(bytes.get(..FIELD_BYTES_MAX).unwrap_or(bytes)).into_owned()
        };
        let header = |name| {
            head.headers
                .get(name)
                .map(|value| text(value.as_bytes()))
                .unwrap_or_default()
        };

        self.protocol = format!("{:?}", head.version);
        self.method = text(head.method.as_str().as_bytes());
        self.path = text(head.uri.path().as_bytes());
        self.host = head
            .uri
            .host()
            .map_or_else(|| header(HOST), |host| text(host.as_bytes()));
        self.user_agent = header(USER_AGENT);
    }
}

impl AccessLog {
    /// Never waits for the disk. Requests without a route share the empty namespace.
    pub(crate) fn write(&'static self, namespace: &str, record: Box<Record>) {
        let start = || {
            std::thread::Builder::new()
                .name("access-log".to_owned())
                .spawn(|| write_all(&self.queue))
                .ok()
        };

        match push(&self.queue, namespace, record) {
            // The writer sleeps only when the queue is empty, so only the first line wakes it.
            Some(1) => {
                if let Some(writer) = self.writer.get_or_init(start) {
                    writer.thread().unpark();
                }
            }
            Some(_) => {}
            None => skep_https::count_refusal("ingress access log", "full"),
        }
    }

    /// Gives the writer time for the last lines, before the process exits.
    pub(crate) fn flush(&self) {
        if self.writer.get().is_some() {
            std::thread::sleep(BATCH_INTERVAL.saturating_mul(10));
        }
    }
}

/// Returns the length of the queue, or `None` if the namespace has no room.
fn push<T>(queue: &Mutex<FairQueue<T>>, namespace: &str, line: T) -> Option<usize> {
    let mut queue = queue.lock();
    let own_max = if queue.len() < 2 * NAMESPACE_LINES_MAX {
        NAMESPACE_LINES_MAX
    } else {
        RESERVED_LINES
    };
    // The first test saves the lookup of the namespace while the queue is short.
    if queue.len() >= own_max && queue.len_of(namespace) >= own_max {
        return None;
    }
    queue.push(namespace, line);
    Some(queue.len())
}

fn write_all(queue: &Mutex<FairQueue<Box<Record>>>) {
    let path = Path::new(LOG_DIR).join("access.log");
    let options = LogFileOptions {
        path,
        size_max_mb: FILE_SIZE_MAX_MB,
        backups_max: OLD_FILES_MAX,
        age_max_days: 0,
    };

    let mut has_failed = false;
    loop {
        // Take the whole queue, so that requests wait only for a swap.
        let mut batch = std::mem::take(&mut *queue.lock());
        if batch.is_empty() {
            std::thread::park();
            continue;
        }
        let records = std::iter::from_fn(|| batch.pop()).map(|(_turn, record)| record);
        let lines: Vec<Vec<u8>> = records
            .filter_map(|record| serde_json::to_vec(&record).ok())
            .collect();
        // A predecessor that still drains may have rotated the file.
        let written = LogFile::open(&options).and_then(|mut file| file.write(&lines));
        // Only the first of consecutive failures is logged.
        if let Err(error) = &written
            && !has_failed
        {
            tracing::warn!(%error, "failed to write the access log; lines are lost");
        }
        has_failed = written.is_err();
        std::thread::sleep(BATCH_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_namespaces_leave_room_for_the_lines_of_others() {
        let queue = Mutex::default();
        let accepted = |namespace| {
            (0..=NAMESPACE_LINES_MAX)
                .filter_map(|_| push(&queue, namespace, ()))
                .count()
        };
        assert_eq!(
            ["a", "b", "c", "a"].map(accepted),
            [NAMESPACE_LINES_MAX, NAMESPACE_LINES_MAX, RESERVED_LINES, 0]
        );
    }
}
