//! The access log: a file of JSON lines in the proxy's root directory.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use http::header::{HOST, USER_AGENT};
use http::request::Parts;
use jiff::Timestamp;
use serde::Serialize;
use skep_telemetry::{LogFile, LogFileOptions};

use crate::confine::LOG_DIR;
use crate::connection::Connection;

/// Lines of an ingress proxy's access log that wait for the disk. Further ones are dropped and
/// counted.
#[doc(alias = "limit")]
const QUEUE_LEN_MAX: usize = 16_384;
const FILE_SIZE_MAX_MB: u64 = 100;
const OLD_FILES_MAX: usize = 4;
const FIELD_BYTES_MAX: usize = 512;
/// The writer's pause after a batch, so that requests need not wake it.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// Its thread starts with the first line.
#[derive(Default)]
pub(crate) struct AccessLog(OnceLock<SyncSender<Box<Record>>>);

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
        let (route, method, path, user_agent, status, bytes, duration_us, endpoint) = Default::default();
        let (time, client, gateway) = (Timestamp::now(), connection.peer, connection.port.socket.to_string());
        let (protocol, host) = ("TLS".to_owned(), connection.server_name.clone().unwrap_or_default());
        Self {
            time,
            client,
            gateway,
            route,
            protocol,
            method,
            host,
            path,
            user_agent,
            status,
            bytes,
            duration_us,
            endpoint,
        }
    }

    pub(crate) fn set_request(&mut self, head: &Parts) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes.get(..FIELD_BYTES_MAX).unwrap_or(bytes)).into_owned();
        let header = |name| head.headers.get(name).map(|value| text(value.as_bytes())).unwrap_or_default();
        self.protocol = format!("{:?}", head.version);
        (self.method, self.path) = (text(head.method.as_str().as_bytes()), text(head.uri.path().as_bytes()));
        self.host = head.uri.host().map_or_else(|| header(HOST), |host| text(host.as_bytes()));
        self.user_agent = header(USER_AGENT);
    }
}

impl AccessLog {
    /// Never waits.
    pub(crate) fn write(&self, record: Box<Record>) {
        let queue = self.0.get_or_init(|| {
            let (sender, receiver) = sync_channel(QUEUE_LEN_MAX);
            let _refused =
                std::thread::Builder::new().name("access-log".to_owned()).spawn(move || write_all(&receiver));
            sender
        });
        if queue.try_send(record).is_err() {
            skep_https::count_refusal("ingress access log", "full");
        }
    }

    /// Gives the writer time for the last lines, before the process exits.
    pub(crate) fn flush(&self) {
        if self.0.get().is_some() {
            std::thread::sleep(BATCH_INTERVAL.saturating_mul(10));
        }
    }
}

fn write_all(queue: &Receiver<Box<Record>>) {
    let path = Path::new(LOG_DIR).join("access.log");
    let options = LogFileOptions { path, size_max_mb: FILE_SIZE_MAX_MB, backups_max: OLD_FILES_MAX, age_max_days: 0 };
    let mut has_failed = false;
    while let Ok(first) = queue.recv() {
        let records = std::iter::once(first).chain(queue.try_iter().take(QUEUE_LEN_MAX));
        let lines: Vec<Vec<u8>> = records.filter_map(|record| serde_json::to_vec(&record).ok()).collect();
        // A predecessor that still drains may have rotated the file.
        let written = LogFile::open(&options).and_then(|mut file| file.write(&lines));
        if let (Err(error), false) = (&written, std::mem::replace(&mut has_failed, written.is_err())) {
            tracing::warn!(%error, "failed to write the access log; lines are lost");
        }
        std::thread::sleep(BATCH_INTERVAL);
    }
}
