//! Reads the kernel's small files. A scrape reads thousands, so they share one buffer, and are
//! opened relative to their directory.

use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use nix::unistd::read;

/// What is read of a list of processes or network interfaces, for stats. The rest is not counted.
#[doc(alias = "limit")]
const STATS_FILE_BYTES_MAX: usize = 1 << 20;

/// An open directory.
pub(super) struct Dir(OwnedFd);

/// The buffer for the content of one file at a time.
pub(super) struct Files(Vec<u8>);

/// The lines `KEY NUMBER` of a file.
pub(super) struct Stat<'a>(&'a str);

impl Dir {
    pub(super) fn open(path: impl AsRef<Path>) -> Option<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        open(path.as_ref(), flags, Mode::empty()).ok().map(Self)
    }

    fn file(&self, name: &CStr) -> Option<OwnedFd> {
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        openat(&self.0, name, flags, Mode::empty()).ok()
    }
}

impl Files {
    pub(super) fn new() -> Self {
        Self(vec![0; STATS_FILE_BYTES_MAX])
    }

    /// A file that the kernel returns in one read, as it does with all but lists.
    pub(super) fn text(&mut self, dir: &Dir, name: &CStr) -> Option<&str> {
        let len = read(dir.file(name)?, &mut self.0).ok()?;
        str::from_utf8(&self.0[..len]).ok()
    }

    /// A file with one number. `None` also for `max` and -1, which mean no limit.
    pub(super) fn number(&mut self, dir: &Dir, name: &CStr) -> Option<u64> {
        self.text(dir, name)?.trim_ascii_end().parse().ok()
    }

    /// A file with lines `KEY NUMBER`.
    pub(super) fn stat(&mut self, dir: &Dir, name: &CStr) -> Option<Stat<'_>> {
        self.text(dir, name).map(Stat)
    }

    /// A file that the kernel returns a page at a time. Lines that are not UTF-8 are left out.
    pub(super) fn lines(&mut self, dir: &Dir, name: &CStr) -> Option<Vec<&str>> {
        let file = dir.file(name)?;
        let mut len = 0;
        while len < self.0.len() {
            match read(&file, &mut self.0[len..]).ok()? {
                0 => break,
                more => len += more,
            }
        }

        let bytes = &self.0[..len];
        let mut start = 0;
        let lines = memchr::memchr_iter(b'\n', bytes).filter_map(|end| {
            let line = &bytes[start..end];
            start = end + 1;
            str::from_utf8(line).ok()
        });
        Some(lines.collect())
    }
}

impl Stat<'_> {
    /// The number after a key, or 0 if the kernel does not count it.
    pub(super) fn get(&self, key: &str) -> u64 {
        let bytes = self.0.as_bytes();
        let number = memchr::memmem::find_iter(bytes, key).find_map(|start| {
            let end = start + key.len();
            let starts_line = start == 0 || bytes[start - 1] == b'\n';
            if !starts_line || bytes.get(end) != Some(&b' ') {
                return None;
            }
            let rest = &self.0[end + 1..];
            let len = memchr::memchr(b'\n', rest.as_bytes()).unwrap_or(rest.len());
            rest[..len].parse().ok()
        });
        number.unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_matched_whole() {
        let text = "inactive_file 1\nfile_mapped 2\nfile 3\nlast 4";
        assert_eq!(
            ["file", "active_file", "inactive_file", "last"].map(|key| Stat(text).get(key)),
            [3, 0, 1, 4]
        );
    }
}
