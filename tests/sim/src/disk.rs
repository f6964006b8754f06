//! The state of a member's disk after a crash.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

/// Copies a member's directory as it would be after a power failure. Data that the member has not
/// synced is still in its memory, and not in the files.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    loop {
        // The database may replace files in the background. A copy counts if no file came or went.
        let before = sizes(from)?;
        match copy_once(from, to) {
            Ok(()) if sizes(from)? == before => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => fs::remove_dir_all(to)?,
        }
    }
}

fn copy_once(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_once(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// The sizes of a directory's files, by path.
fn sizes(dir: &Path) -> io::Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        match entry.metadata() {
            Ok(found) if found.is_dir() => {
                sizes.extend(
                    self::sizes(&entry.path())?
                        .into_iter()
                        .map(|(path, size)| (format!("{name}/{path}"), size)),
                );
            }
            Ok(found) => {
                sizes.insert(name, found.len());
            }
            // A file that is gone is missing in the next comparison, too.
            Err(_) => {}
        }
    }
    Ok(sizes)
}

/// Replaces the function of the C library, with which each database reserves several MiB when it is
/// opened. On a file system in memory, that took a fifth of a simulation's time.
#[unsafe(no_mangle)]
extern "C" fn fallocate(_file: i32, _mode: i32, _offset: i64, _len: i64) -> i32 {
    0
}
