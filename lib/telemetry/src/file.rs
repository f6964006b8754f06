//! A file of lines, with rotation by size, number and age.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};

/// The upper bound for a file's age.
const DAYS_MAX: u64 = 100_000;
/// The timestamp in a rotated file's name, e.g. `audit-2026-01-02T15-04-05.000.log`.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// A log file that is rotated.
#[derive(Clone, Debug)]
pub struct LogFileOptions {
    /// The file. `-` means standard output.
    pub path: PathBuf,
    /// The size at which the file is rotated, in megabytes.
    pub size_max_mb: u64,
    /// How many old files are kept. 0 means all.
    pub backups_max: usize,
    /// How long old files are kept, in days. 0 means forever.
    pub age_max_days: u64,
}

/// An open log file, which only its owner can read.
#[derive(Debug)]
pub struct LogFile {
    options: LogFileOptions,
    /// `None` for standard output.
    file: Option<File>,
    len: u64,
}

impl LogFile {
    /// Opens the file to append to it, or creates it.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(options: &LogFileOptions) -> io::Result<Self> {
        let mut new = Self {
            options: options.clone(),
            file: None,
            len: 0,
        };
        if options.path != Path::new("-") {
            new.reopen()?;
        }
        Ok(new)
    }

    fn reopen(&mut self) -> io::Result<()> {
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.create(true).append(true).open(&self.options.path)?;
        self.len = file.metadata()?.len();
        self.file = Some(file);
        Ok(())
    }

    /// Appends events, each on a line.
    ///
    /// # Errors
    /// The file cannot be written or rotated.
    pub fn write(&mut self, events: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let mut text =
            Vec::with_capacity(events.iter().map(|event| event.as_ref().len() + 1).sum());
        for event in events {
            text.extend_from_slice(event.as_ref());
            text.push(b'\n');
        }
        if self.file.is_none() {
            return io::stdout().lock().write_all(&text);
        }
        let len = u64::try_from(text.len()).unwrap_or(u64::MAX);
        if self.len > 0 && self.len.saturating_add(len) > self.options.size_max_mb << 20 {
            fs::rename(
                &self.options.path,
                self.backup(&Timestamp::now().strftime(TIME_FORMAT).to_string()),
            )?;
            self.reopen()?;
            self.remove_old()?;
        }
        if let Some(file) = &mut self.file {
            file.write_all(&text)?;
        }
        self.len = self.len.saturating_add(len);
        Ok(())
    }

    fn backup(&self, time: &str) -> PathBuf {
        let (start, end) = self.name_around_time();
        self.options
            .path
            .with_file_name(format!("{start}{time}{end}"))
    }

    fn name_around_time(&self) -> (String, String) {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.unwrap_or_default().to_string_lossy().into_owned()
        };
        let extension = text(self.options.path.extension());
        let end = if extension.is_empty() {
            extension
        } else {
            format!(".{extension}")
        };
        (format!("{}-", text(self.options.path.file_stem())), end)
    }

    fn remove_old(&self) -> io::Result<()> {
        let (start, end) = self.name_around_time();
        let dir = self
            .options
            .path
            .parent()
            .filter(|dir| !dir.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let mut times = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let time = name
                .strip_prefix(&start)
                .and_then(|rest| rest.strip_suffix(&end));
            let parsed =
                time.and_then(|time| jiff::civil::DateTime::strptime(TIME_FORMAT, time).ok());
            times.extend(time.map(str::to_owned).zip(parsed));
        }
        times.sort_by_key(|(_, time)| std::cmp::Reverse(*time));
        let days = i64::try_from(self.options.age_max_days.min(DAYS_MAX)).unwrap_or_default();
        let now = Timestamp::now()
            .to_zoned(jiff::tz::TimeZone::UTC)
            .datetime();
        let oldest = now.saturating_sub(SignedDuration::from_hours(days * 24));
        for (number, (name, time)) in times.iter().enumerate() {
            let surplus = self.options.backups_max > 0 && number >= self.options.backups_max;
            if surplus || (days > 0 && *time < oldest) {
                fs::remove_file(self.backup(name))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_files_are_renamed_and_the_oldest_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        fs::write(dir.path().join("audit-2020-01-02T15-04-05.000.log"), "old").unwrap();
        fs::write(dir.path().join("audit-other.log"), "not a log").unwrap();
        let options = LogFileOptions {
            path: path.clone(),
            size_max_mb: 1,
            backups_max: 2,
            age_max_days: 30,
        };
        let mut log = LogFile::open(&options).unwrap();
        let event = vec![b'x'; 700 << 10];
        for files in [1, 2, 3, 3] {
            log.write(std::slice::from_ref(&event)).unwrap();
            let names = fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let mut names: Vec<String> = names.filter(|name| !name.contains("other")).collect();
            names.sort();
            // The first write finds the file empty, and leaves the old one.
            assert_eq!(names.len(), if files == 1 { 2 } else { files }, "{names:?}");
            assert_eq!(
                names.iter().any(|name| name.contains("2020")),
                files == 1,
                "{names:?}"
            );
            // Names have milliseconds.
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        assert!(dir.path().join("audit-other.log").exists());
        assert_eq!(fs::metadata(path).unwrap().len(), (700 << 10) + 1);
    }
}
