//! `subPath`: a file or directory inside a volume. It is opened so that no link leads out of the
//! volume, and kept in place by a bind mount.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, mkdirat};

use super::make_private_dirs;

/// Bind-mounts `volume/sub_path` at `target`. Missing directories are created with the mode of the
/// volume.
pub(crate) fn bind(volume: &Path, sub_path: &str, target: &Path) -> io::Result<()> {
    let relative = Path::new(sub_path);
    if relative
        .components()
        .any(|part| !matches!(part, Component::Normal(_) | Component::CurDir))
    {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("subPath {sub_path} must not leave the volume"),
        ));
    }
    // With `O_PATH`, a FIFO does not block.
    let root = File::from(open(
        volume,
        OFlag::O_PATH | OFlag::O_CLOEXEC,
        Mode::empty(),
    )?);
    let opened = open_below(&root, relative)?;
    let source = format!("/proc/self/fd/{}", opened.as_raw_fd());
    let is_dir = fs::metadata(&source)?.is_dir();
    // An earlier start may have left its mount.
    skep_cri::remove_tree(target)?;
    match target.parent() {
        Some(parent) if !is_dir => {
            make_private_dirs(parent)?;
            File::create(target)?;
        }
        _ => make_private_dirs(target)?,
    }
    mount(
        Some(source.as_str()),
        target,
        None::<&str>,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        None::<&str>,
    )?;
    // Otherwise unmounting it would also unmount what the node has mounted in the volume.
    mount(
        None::<&str>,
        target,
        None::<&str>,
        MsFlags::MS_SLAVE | MsFlags::MS_REC,
        None::<&str>,
    )?;
    Ok(())
}

/// Opens a path below `root`, one component at a time. The kernel refuses links that lead out of
/// `root`.
fn open_below(root: &File, relative: &Path) -> io::Result<File> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(resolve);
    let mut below = std::path::PathBuf::from(".");
    let mut opened = File::from(openat2(root, &below, how)?);
    for part in relative.components() {
        let Component::Normal(name) = part else {
            continue;
        };
        below.push(name);
        let next = match openat2(root, &below, how) {
            Err(Errno::ENOENT) => {
                make_dir(&opened, Path::new(name), root.metadata()?.permissions())?;
                openat2(root, &below, how)?
            }
            Err(Errno::EXDEV) => {
                return Err(io::Error::other(
                    "a symlink is absolute or leads out of the volume",
                ));
            }
            other => other?,
        };
        opened = File::from(next);
    }
    Ok(opened)
}

/// Creates a directory with exactly this mode: `mkdir(2)` applies the umask and ignores setgid.
fn make_dir(parent: &File, name: &Path, mode: fs::Permissions) -> io::Result<()> {
    match mkdirat(parent, name, Mode::from_bits_truncate(mode.mode())) {
        // Another pod uses the same volume.
        Err(Errno::EEXIST) => return Ok(()),
        made => made?,
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let how = OpenHow::new()
        .flags(flags)
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    File::from(openat2(parent, name, how)?).set_permissions(mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_what_is_inside_and_refuses_what_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir_all(volume.join("..data")).unwrap();
        fs::write(volume.join("..data/key"), "value").unwrap();
        std::os::unix::fs::symlink("..data/key", volume.join("key")).unwrap();
        std::os::unix::fs::symlink("/etc", volume.join("out")).unwrap();
        bind(&volume, "key", &dir.path().join("sub/0")).unwrap();
        assert_eq!(
            fs::read_to_string(dir.path().join("sub/0")).unwrap(),
            "value"
        );
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o3777)).unwrap();
        bind(&volume, "new/dir", &dir.path().join("sub/1")).unwrap();
        let mode = |path: &str| {
            fs::metadata(volume.join(path))
                .unwrap()
                .permissions()
                .mode()
        };
        assert_eq!(
            [mode("new"), mode("new/dir")],
            [0o43_777; 2],
            "directories with the mode of the volume"
        );
        for (path, expected) in [
            ("out", "a symlink"),
            ("out/passwd", "a symlink"),
            ("../x", "must not leave"),
            ("/etc", "must not leave"),
        ] {
            let error = bind(&volume, path, &dir.path().join("sub/2"))
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
        let refusal = bind(&volume, "out", &dir.path().join("sub/2")).unwrap_err();
        skep_cri::remove_tree(&dir.path().join("sub")).unwrap();
        assert!(
            refusal.to_string().ends_with("leads out of the volume"),
            "{refusal}"
        );
    }

    #[test]
    fn mounts_of_the_node_stay() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let inner = volume.join("sub/inner");
        let tmpfs = |path: &Path| {
            fs::create_dir_all(path).unwrap();
            mount(
                Some("tmpfs"),
                path,
                Some("tmpfs"),
                MsFlags::empty(),
                None::<&str>,
            )
            .unwrap();
        };
        tmpfs(&volume);
        mount(
            None::<&str>,
            &volume,
            None::<&str>,
            MsFlags::MS_SHARED,
            None::<&str>,
        )
        .unwrap();
        tmpfs(&inner);
        fs::write(inner.join("file"), "").unwrap();
        let target = dir.path().join("target");
        bind(&volume, "sub", &target).unwrap();
        assert!(target.join("inner/file").exists());
        skep_cri::remove_tree(&target).unwrap();
        let stays = inner.join("file").exists();
        skep_cri::remove_tree(&volume).unwrap();
        assert!(stays);
    }
}
