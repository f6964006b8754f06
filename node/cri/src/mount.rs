//! Mount points, as the kernel lists them.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};

/// The mount points at `dir` and below it, newest first, because one mount may cover another. `dir`
/// must not contain symlinks.
///
/// # Errors
/// `/proc` is not readable.
pub fn mounts_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mountinfo = fs::read("/proc/self/mountinfo")?;
    let points = mountinfo
        .split(|byte| *byte == b'\n')
        .rev()
        .filter_map(point);
    Ok(points.filter(|point| point.starts_with(dir)).collect())
}

/// The mount point in a line of mountinfo.
fn point(line: &[u8]) -> Option<PathBuf> {
    let field = line.split(|byte| *byte == b' ').nth(4)?;
    Some(PathBuf::from(OsStr::from_bytes(&decode_octal(field))))
}

/// Makes a directory a shared mount, for `mountPropagation: Bidirectional`. On most hosts all
/// mounts are already shared.
///
/// # Errors
/// The directory cannot be mounted on itself, or something is mounted in it already.
pub fn make_shared(dir: &Path) -> io::Result<()> {
    let dir = fs::canonicalize(dir)?;
    if receives_mounts(&dir)? {
        return Ok(());
    }
    match mounts_below(&dir)?.as_slice() {
        [] => mount(
            Some(&dir),
            &dir,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )?,
        // It was mounted on itself before, or is a file system of its own.
        mounts if mounts.contains(&dir) => {}
        _ => return Err(io::Error::other("something is mounted in it already")),
    }
    mount(
        None::<&str>,
        &dir,
        None::<&str>,
        MsFlags::MS_SHARED,
        None::<&str>,
    )?;
    Ok(())
}

/// Whether the mount that holds this path receives mounts from the host: whether it is shared or a
/// slave. `path` must not contain symlinks.
///
/// # Errors
/// `/proc` is not readable.
pub fn receives_mounts(path: &Path) -> io::Result<bool> {
    Ok(is_shared_or_slave(&fs::read("/proc/self/mountinfo")?, path))
}

/// The fields before a `-` are the propagation, see `proc_pid_mountinfo(5)`.
fn is_shared_or_slave(mountinfo: &[u8], path: &Path) -> bool {
    let mounts = mountinfo.split(|byte| *byte == b'\n').filter_map(|line| {
        let fields: Vec<_> = line.split(|byte| *byte == b' ').collect();
        let point = decode_octal(fields.get(4)?);
        let mut propagation = fields.iter().skip(6).take_while(|field| **field != b"-");
        let receives =
            propagation.any(|field| field.starts_with(b"shared:") || field.starts_with(b"master:"));
        path.starts_with(OsStr::from_bytes(&point))
            .then_some((point.len(), receives))
    });
    // Of several mounts at one point, the last covers the others.
    mounts
        .max_by_key(|(len, _)| *len)
        .is_some_and(|(_, receives)| receives)
}

/// mountinfo escapes space, tab, newline and backslash as `\` and three octal digits.
fn decode_octal(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, after)) = rest.split_first() {
        let digits = after
            .get(..3)
            .filter(|digits| digits.iter().all(|digit| (b'0'..=b'7').contains(digit)));
        match digits {
            Some(digits) if byte == b'\\' => {
                out.push(
                    digits
                        .iter()
                        .fold(0u8, |value, digit| (value << 3) | (digit - b'0')),
                );
                rest = &after[3..];
            }
            _ => {
                out.push(byte);
                rest = after;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_says_whether_it_receives_others() {
        let mountinfo = b"28 0 254:0 / / rw - ext4 /dev/vda rw\n\
            29 28 0:5 / /run rw,nosuid shared:5 - tmpfs none rw\n\
            30 29 0:6 / /run/user rw - tmpfs none rw\n\
            31 30 0:7 / /run/user rw master:5 propagate_from:2 - tmpfs none rw\n";
        for (path, expected) in [
            ("/", false),
            ("/runs", false),
            ("/run/x", true),
            ("/run/user/0", true),
        ] {
            assert_eq!(
                is_shared_or_slave(mountinfo, Path::new(path)),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn mount_points_are_unescaped() {
        assert_eq!(decode_octal(b"/a\\040b/c\\134d"), b"/a b/c\\d");
        assert_eq!(decode_octal(b"/a\\9"), b"/a\\9");
    }
}
