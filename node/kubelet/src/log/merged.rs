//! The logs of many containers, merged by time.
//!
//! Lines are JSON objects. A line with only a timestamp is a watermark: everything before it was
//! sent, so a reader can merge the live streams of several nodes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jiff::Timestamp;
use serde_json::json;
use skep_regex::{Budget, Options, Regex};
use tokio::sync::mpsc;

use super::kept::GonePod;
use super::record::Record;

/// The poll interval for new lines.
const POLL: Duration = Duration::from_millis(250);
/// The size of the chunks that are sent.
const CHUNK: usize = 32 * 1024;
/// Longer lines are split.
const LINE_LEN_MAX: usize = 1 << 20;

/// The steps for compiling the pattern of a log query. With more, the query is refused.
#[doc(alias = "limit")]
const GREP_COMPILE_STEPS_MAX: usize = 1 << 21;
/// The steps of a log query's pattern for each byte of a line. A line that takes more is sent.
#[doc(alias = "limit")]
const GREP_BYTE_STEPS_MAX: usize = 512;

/// Labels of pods, by uid.
pub(crate) type Labels = HashMap<String, BTreeMap<String, String>>;

/// Selects log lines.
pub(crate) struct Filter {
    /// `None` means all.
    pub(crate) namespace: Option<String>,
    pub(crate) labels: Box<dyn Fn(&BTreeMap<String, String>) -> bool + Send>,
    pub(crate) since: Option<Timestamp>,
    pub(crate) pattern: Option<Regex>,
    pub(crate) follow: bool,
}

/// Compiles the pattern of a log query.
pub(crate) fn pattern(text: &str) -> Result<Regex, skep_regex::Error> {
    Regex::new(
        text,
        Options::new(GREP_COMPILE_STEPS_MAX),
        &mut Budget::new(GREP_COMPILE_STEPS_MAX),
    )
}

/// Sends the lines of all logs below `root`, until the reader is gone. `pods` returns the labels of
/// the pods that exist. Blocks, and so needs a thread of its own.
pub(crate) fn send(
    root: &Path,
    filter: &Filter,
    pods: &dyn Fn() -> Labels,
    out: &mpsc::Sender<io::Result<Bytes>>,
) {
    let mut sources = BTreeMap::new();
    let mut chunk = Vec::with_capacity(CHUNK * 2);
    loop {
        // Lines that are written from now on may be missed in this round.
        let complete_until = Timestamp::now();
        find(root, filter, pods, &mut sources);
        let mut heads: BTreeMap<(Timestamp, usize), (&mut Source, Line)> = BTreeMap::new();
        for (index, source) in sources.values_mut().enumerate() {
            if let Some(line) = source.next(filter) {
                heads.insert((line.time, index), (source, line));
            }
        }
        while let Some(((_, index), (source, line))) = heads.pop_first() {
            source.write(&line, &mut chunk);
            if chunk.len() >= CHUNK
                && out
                    .blocking_send(Ok(std::mem::take(&mut chunk).into()))
                    .is_err()
            {
                return;
            }
            if let Some(next) = source.next(filter) {
                heads.insert((next.time, index), (source, next));
            }
        }
        if filter.follow {
            chunk.extend_from_slice(json!({"time": complete_until}).to_string().as_bytes());
            chunk.push(b'\n');
        }
        if !chunk.is_empty()
            && out
                .blocking_send(Ok(std::mem::take(&mut chunk).into()))
                .is_err()
        {
            return;
        }
        if !filter.follow {
            return;
        }
        std::thread::sleep(POLL);
    }
}

/// Adds new containers that match the filter.
fn find(
    root: &Path,
    filter: &Filter,
    pods: &dyn Fn() -> Labels,
    sources: &mut BTreeMap<PathBuf, Source>,
) {
    let mut alive = None;
    for dir in dirs(root) {
        let Some([namespace, pod, uid]) = dir
            .file_name()
            .and_then(|name| name.to_str())
            .and_then(names)
        else {
            continue;
        };
        if filter
            .namespace
            .as_ref()
            .is_some_and(|wanted| *wanted != namespace)
        {
            continue;
        }
        for container in dirs(&dir)
            .into_iter()
            .filter(|container| !sources.contains_key(container))
            .collect::<Vec<_>>()
        {
            let labels = GonePod::read(&dir).map(|pod| pod.labels);
            let labels = labels
                .or_else(|| alive.get_or_insert_with(pods).get(&uid).cloned())
                .unwrap_or_default();
            if (filter.labels)(&labels) {
                let name = container
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                let source = Source::new(container.clone(), [namespace.clone(), pod.clone(), name]);
                sources.insert(container, source);
            }
        }
    }
    sources.retain(|dir, _| dir.exists());
}

fn dirs(root: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// Namespace, pod and uid, from the name of the directory.
fn names(dir: &str) -> Option<[String; 3]> {
    let mut parts = dir.splitn(3, '_').map(str::to_owned);
    Some([parts.next()?, parts.next()?, parts.next()?])
}

/// A line, with the parts that the runtime has split it into.
struct Line {
    time: Timestamp,
    stderr: bool,
    text: Vec<u8>,
}

/// The log files of one container, one after the other.
struct Source {
    dir: PathBuf,
    /// Namespace, pod and container.
    names: [String; 3],
    file: Option<(BufReader<File>, u64)>,
    /// Inodes of files that were read to their end.
    done: HashSet<u64>,
    /// The first part of a record that is not complete yet.
    begun: Vec<u8>,
    /// The first parts of a line that is not complete yet.
    partial: Option<Line>,
}

impl Source {
    fn new(dir: PathBuf, names: [String; 3]) -> Self {
        Self {
            dir,
            names,
            file: None,
            done: HashSet::new(),
            begun: Vec::new(),
            partial: None,
        }
    }

    /// The next wanted line. `None` at the current end of the newest file.
    fn next(&mut self, filter: &Filter) -> Option<Line> {
        loop {
            // A container may end without a line break. For a follower, the rest may yet come.
            let line = self
                .line(filter.since)
                .or_else(|| self.partial.take_if(|_| !filter.follow))?;
            let mut budget = Budget::new((line.text.len() + 1) * GREP_BYTE_STEPS_MAX);
            let wanted = filter.since.is_none_or(|since| line.time >= since)
                && filter
                    .pattern
                    .as_ref()
                    .is_none_or(|pattern| pattern.is_match(&line.text, &mut budget) != Ok(false));
            if wanted {
                return Some(line);
            }
        }
    }

    fn line(&mut self, since: Option<Timestamp>) -> Option<Line> {
        loop {
            let record = self.record(since)?;
            let Some(record) = Record::parse(&record) else {
                continue;
            };
            let mut line = self.partial.take().unwrap_or_else(|| Line {
                time: record.time,
                stderr: record.stderr,
                text: Vec::new(),
            });
            line.text.extend_from_slice(record.text);
            if !record.partial || line.text.len() >= LINE_LEN_MAX {
                return Some(line);
            }
            self.partial = Some(line);
        }
    }

    fn record(&mut self, since: Option<Timestamp>) -> Option<Vec<u8>> {
        loop {
            if let Some((file, _)) = &mut self.file {
                let room = LINE_LEN_MAX.saturating_sub(self.begun.len()).max(1) as u64;
                // An error counts as end of file: the next round retries.
                let _ = Read::by_ref(file)
                    .take(room)
                    .read_until(b'\n', &mut self.begun);
                if self.begun.last() == Some(&b'\n') || self.begun.len() >= LINE_LEN_MAX {
                    return Some(std::mem::take(&mut self.begun));
                }
            }
            let (path, inode) = self.following(since)?;
            // A newer file exists, so this one is complete. It may still hold data written since
            // the last read.
            if let Some((file, old)) = &mut self.file {
                let _ = file.read_until(b'\n', &mut self.begun);
                if !self.begun.is_empty() {
                    return Some(std::mem::take(&mut self.begun));
                }
                self.done.insert(*old);
            }
            let mut file = File::open(path).ok()?;
            if let Some(since) = since {
                seek(&mut file, since).ok()?;
            }
            self.file = Some((BufReader::new(file), inode));
        }
    }

    /// The file after the one that is being read. Files from before `since` are skipped.
    fn following(&mut self, since: Option<Timestamp>) -> Option<(PathBuf, u64)> {
        let current = self.file.as_ref().map(|(_, inode)| *inode);
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.dir).ok()?.flatten() {
            let Ok(found) = entry.metadata() else {
                continue;
            };
            if self.done.contains(&found.ino()) || Some(found.ino()) == current {
                continue;
            }
            let since = since.map(SystemTime::from);
            if since.is_some_and(|since| found.modified().is_ok_and(|modified| modified < since)) {
                continue;
            }
            let name = entry.file_name().to_string_lossy().into_owned();
            files.extend(age(&name).map(|age| (age, entry.path(), found.ino())));
        }
        files
            .into_iter()
            .min()
            .map(|(_, path, inode)| (path, inode))
    }

    fn write(&self, line: &Line, out: &mut Vec<u8>) {
        let [namespace, pod, container] = &self.names;
        let line = json!({
            "time": line.time,
            "namespace": namespace,
            "pod": pod,
            "container": container,
            "stream": if line.stderr { "stderr" } else { "stdout" },
            "text": String::from_utf8_lossy(&line.text),
        });
        out.extend_from_slice(line.to_string().as_bytes());
        out.push(b'\n');
    }
}

/// Sorts `0.log.20260102-030405.000` before `0.log`, and this before `1.log`. `None` for other
/// files.
fn age(name: &str) -> Option<(u32, bool, String)> {
    let (attempt, rest) = name.split_once(".log")?;
    Some((attempt.parse().ok()?, rest.is_empty(), rest.to_owned()))
}

/// Seeks to shortly before the first record with a given timestamp.
fn seek(file: &mut File, since: Timestamp) -> io::Result<()> {
    const NEAR: u64 = 64 * 1024;
    let mut before = 0;
    let mut after = file.metadata()?.len();
    while after - before > NEAR {
        let middle = before + (after - before) / 2;
        file.seek(SeekFrom::Start(middle))?;
        let mut reader = BufReader::new(&mut *file).take(LINE_LEN_MAX as u64);
        let mut rest = Vec::new();
        let mut record = Vec::new();
        let skipped = reader.read_until(b'\n', &mut rest)? as u64;
        reader.read_until(b'\n', &mut record)?;
        match Record::parse(&record) {
            Some(found) if found.time < since => before = middle + skipped,
            _ => after = middle,
        }
    }
    file.seek(SeekFrom::Start(before)).map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use serde_json::Value;

    use super::*;

    fn filter() -> Filter {
        Filter {
            namespace: None,
            labels: Box::new(|_| true),
            since: None,
            pattern: None,
            follow: false,
        }
    }

    fn add(root: &Path, path: &str, seconds: impl IntoIterator<Item = i64>) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();
        for second in seconds {
            let time = Timestamp::from_second(second).unwrap();
            writeln!(file, "{time} stdout P line \n{time} stdout F {second}").unwrap();
        }
    }

    async fn texts(root: &Path, filter: Filter) -> Vec<String> {
        let (out, mut lines) = mpsc::channel(1);
        let root = root.to_owned();
        let pods = || {
            Labels::from([(
                "u".to_owned(),
                BTreeMap::from([("app".to_owned(), "a".to_owned())]),
            )])
        };
        let sent = tokio::task::spawn_blocking(move || send(&root, &filter, &pods, &out));
        let mut all = Vec::new();
        while let Some(chunk) = lines.recv().await {
            all.extend_from_slice(&chunk.unwrap());
        }
        sent.await.unwrap();
        let lines = all
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty());
        let values = lines.map(|line| serde_json::from_slice::<Value>(line).unwrap());
        values
            .map(|line| {
                format!(
                    "{} {}",
                    line["pod"].as_str().unwrap(),
                    line["text"].as_str().unwrap()
                )
            })
            .collect()
    }

    #[tokio::test]
    async fn lines_of_all_files_come_in_order() {
        let root = tempfile::tempdir().unwrap();
        add(root.path(), "n_a_u/main/0.log.20260101-000000.000", [1, 3]);
        add(root.path(), "n_a_u/main/0.log", [5]);
        add(root.path(), "n_a_u/main/1.log", [7]);
        add(root.path(), "m_b_v/main/0.log", [2, 4, 6]);
        let all = texts(root.path(), filter()).await;
        assert_eq!(
            all,
            [
                "a line 1", "b line 2", "a line 3", "b line 4", "a line 5", "b line 6", "a line 7"
            ]
        );
        let since = Some(Timestamp::from_second(4).unwrap());
        let one = Filter {
            namespace: Some("n".to_owned()),
            since,
            ..filter()
        };
        assert_eq!(texts(root.path(), one).await, ["a line 5", "a line 7"]);
        let labels = |labels: &BTreeMap<String, String>| labels.contains_key("app");
        let one = Filter {
            labels: Box::new(labels),
            pattern: Some(pattern("[37]$").unwrap()),
            ..filter()
        };
        assert_eq!(texts(root.path(), one).await, ["a line 3", "a line 7"]);
    }

    #[tokio::test]
    async fn the_last_line_needs_no_line_break() {
        let root = tempfile::tempdir().unwrap();
        add(root.path(), "n_a_u/main/0.log", []);
        fs::write(
            root.path().join("n_a_u/main/0.log"),
            "1970-01-01T00:00:01Z stdout P fatal\n",
        )
        .unwrap();
        assert_eq!(texts(root.path(), filter()).await, ["a fatal"]);
    }

    #[tokio::test]
    async fn a_time_is_found_in_a_long_file() {
        let root = tempfile::tempdir().unwrap();
        add(root.path(), "n_a_u/main/0.log", 0..10_000);
        let since = Some(Timestamp::from_second(9_998).unwrap());
        assert_eq!(
            texts(root.path(), Filter { since, ..filter() }).await,
            ["a line 9998", "a line 9999"]
        );
    }

    #[tokio::test]
    async fn new_lines_and_new_files_are_followed() {
        let root = tempfile::tempdir().unwrap();
        add(root.path(), "n_a_u/main/0.log", [1]);
        let (out, mut lines) = mpsc::channel(1);
        let dir = root.path().to_owned();
        let sent = tokio::task::spawn_blocking(move || {
            send(
                &dir,
                &Filter {
                    follow: true,
                    ..filter()
                },
                &Labels::new,
                &out,
            );
        });
        let mut until = async |text: &str| {
            let found = async {
                while !String::from_utf8_lossy(&lines.recv().await.unwrap().unwrap()).contains(text)
                {
                }
            };
            tokio::time::timeout(Duration::from_secs(60), found)
                .await
                .unwrap();
        };
        until("line 1").await;
        add(root.path(), "n_a_u/main/0.log", [2]);
        until("line 2").await;
        let log = root.path().join("n_a_u/main/0.log");
        fs::rename(&log, log.with_extension("log.20260101-000000.000")).unwrap();
        add(root.path(), "n_a_u/main/0.log", [3]);
        until("line 3").await;
        drop(lines);
        sent.await.unwrap();
    }
}
