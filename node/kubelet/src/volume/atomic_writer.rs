//! Writes all files of a volume atomically, like `AtomicWriter` in `pkg/volume/util`: each version
//! has its own directory, `..data` is a link to the current one, and the visible names are links
//! through `..data`.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use skep_cri::{remove_tree, walk_tree};

use super::make_dirs_in;
use super::payload::Payload;

const DATA: &str = "..data";

/// Makes `dir` hold exactly `payload`. Changes nothing if it already does. With a `group`, `dir`
/// must have it and the setgid bit, so that directories and links inherit it.
pub(crate) fn write(dir: &Path, payload: &Payload, group: Option<u32>) -> io::Result<()> {
    let current = fs::read_link(dir.join(DATA)).ok();
    if current
        .as_ref()
        .is_some_and(|current| holds(&dir.join(current), payload))
    {
        // The kubelet may have stopped before it created the links.
        return link_names(dir, payload);
    }
    let version = fresh_version(dir)?;
    if let Err(error) =
        write_files(&dir.join(&version), payload, group).and_then(|()| publish(dir, &version))
    {
        // Otherwise each attempt would leave another version behind.
        let _ = remove_tree(&dir.join(&version));
        return Err(error);
    }
    let linked = link_names(dir, payload);
    if let Some(old) = current.filter(|old| *old != version) {
        let _ = remove_tree(&dir.join(old));
    }
    linked
}

/// Points `..data` at a version.
fn publish(dir: &Path, version: &Path) -> io::Result<()> {
    let staged = dir.join("..data_tmp");
    // A `subPath` can create a directory with this name.
    remove_tree(&staged)?;
    symlink(version, &staged)?;
    fs::rename(&staged, dir.join(DATA))
}

fn write_files(version: &Path, payload: &Payload, group: Option<u32>) -> io::Result<()> {
    for (path, entry) in payload {
        let path = relative(path)?;
        if let Some(parent) = path.parent() {
            make_dirs_in(version, parent)?;
        }
        let path = version.join(path);
        fs::write(&path, &entry.bytes)?;
        let mode = if group.is_some() {
            entry.mode | 0o440
        } else {
            entry.mode
        };
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        if entry.user.is_some() || group.is_some() {
            std::os::unix::fs::chown(&path, entry.user, group)?;
        }
    }
    Ok(())
}

/// Checks that a payload's path stays inside the volume.
fn relative(path: &str) -> io::Result<&Path> {
    let path = Path::new(path);
    let plain = path
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if plain && path.components().next().is_some() {
        Ok(path)
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("path {} is outside its volume", path.display()),
        ))
    }
}

fn fresh_version(dir: &Path) -> io::Result<PathBuf> {
    let stamp = jiff::Timestamp::now()
        .strftime("%Y_%m_%d_%H_%M_%S.%9f")
        .to_string();
    let version = PathBuf::from(format!("..{stamp}"));
    make_dirs_in(dir, &version)?;
    Ok(version)
}

/// Whether a version directory has exactly these files.
fn holds(version: &Path, payload: &Payload) -> bool {
    let mut files = 0;
    let counted = walk_tree(version, |entry| {
        files += usize::from(!entry.metadata.is_dir());
        Ok(())
    });
    counted.is_ok()
        && files == payload.len()
        && payload.iter().all(|(path, entry)| {
            fs::read(version.join(path)).is_ok_and(|bytes| bytes == entry.bytes)
        })
}

/// Creates a link for the first component of each path, and removes links that are no longer
/// needed. Directories stay: they are mount points.
fn link_names(dir: &Path, payload: &Payload) -> io::Result<()> {
    let firsts: BTreeSet<&str> = payload
        .keys()
        .map(|path| path.split('/').next().unwrap_or(path))
        .collect();
    for first in &firsts {
        let link = dir.join(first);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA).join(first), &link)?;
        }
    }
    for entry in fs::read_dir(dir)?.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if !name.starts_with("..")
            && !firsts.contains(name.as_ref())
            && entry.file_type()?.is_symlink()
        {
            remove_file(&entry.path())?;
        }
    }
    Ok(())
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::payload::FileProjection;

    fn payload(files: &[(&str, &str)]) -> Payload {
        let entry = |text: &str| FileProjection {
            bytes: text.as_bytes().to_vec(),
            mode: 0o640,
            user: None,
        };
        files
            .iter()
            .map(|(path, text)| ((*path).to_owned(), entry(text)))
            .collect()
    }

    #[test]
    fn swaps_all_files_at_once() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), &payload(&[("a", "1"), ("deep/b", "2")]), None).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("deep/b")).unwrap(), "2");
        let first = fs::read_link(dir.path().join(DATA)).unwrap();
        write(dir.path(), &payload(&[("a", "1"), ("deep/b", "2")]), None).unwrap();
        assert_eq!(
            fs::read_link(dir.path().join(DATA)).unwrap(),
            first,
            "nothing changed"
        );
        fs::create_dir(dir.path().join("mount-point")).unwrap();
        write(dir.path(), &payload(&[("a", "3")]), None).unwrap();
        assert!(dir.path().join("mount-point").is_dir());
        assert_eq!(fs::read_to_string(dir.path().join("a")).unwrap(), "3");
        assert_eq!(
            fs::symlink_metadata(dir.path().join("deep"))
                .unwrap_err()
                .kind(),
            io::ErrorKind::NotFound
        );
        assert!(!dir.path().join(first).exists());
        assert_eq!(
            fs::metadata(dir.path().join("a"))
                .unwrap()
                .permissions()
                .mode()
                & 0o777,
            0o640
        );
    }

    #[test]
    fn repairs_what_it_finds() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("..data_tmp/sub")).unwrap();
        write(dir.path(), &payload(&[("a", "1")]), None).unwrap();
        symlink(fs::read_link(at(DATA)).unwrap(), at("..data_tmp")).unwrap();
        write(dir.path(), &payload(&[("a", "2")]), None).unwrap();
        fs::remove_file(at("a")).unwrap();
        write(dir.path(), &payload(&[("a", "2")]), None).unwrap();
        assert_eq!(fs::read_to_string(at("a")).unwrap(), "2");
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            3,
            "one version, and two links"
        );
    }

    #[test]
    fn refuses_paths_that_leave() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["../x", "/x", "a/../../x", ""] {
            let error = write(dir.path(), &payload(&[(path, "1")]), None)
                .unwrap_err()
                .to_string();
            assert!(error.contains("is outside its volume"), "{error}");
        }
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            0,
            "failed attempts leave nothing behind"
        );
    }
}
