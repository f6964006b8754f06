//! `/var/lib/kubelet`: pods that mount it get this kubelet's root directory instead.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

pub(crate) const KUBELET_DIR: &str = "/var/lib/kubelet";
/// The longest path that fits into `sockaddr_un`.
const SOCKET_PATH_LEN_MAX: usize = 107;

/// Resolves driver sockets. A path that fits below `/var/lib/kubelet` may be too long below the
/// root directory, so that directory is kept open and reached by its descriptor.
pub(crate) struct Sockets {
    root_dir: PathBuf,
    opened: File,
}

impl Sockets {
    pub(crate) fn open(root_dir: &Path) -> io::Result<Self> {
        Ok(Self {
            root_dir: root_dir.to_owned(),
            opened: File::open(root_dir)?,
        })
    }

    /// Where this process can connect to a socket, given its path in a pod or on the node.
    pub(crate) fn path(&self, socket: &Path) -> PathBuf {
        let on_node = if socket.starts_with(&self.root_dir) {
            socket.to_owned()
        } else {
            to_node(&self.root_dir, socket)
        };
        if on_node.as_os_str().len() <= SOCKET_PATH_LEN_MAX {
            return on_node;
        }
        replace(
            &on_node,
            &self.root_dir,
            Path::new(&format!("/proc/self/fd/{}", self.opened.as_raw_fd())),
        )
    }
}

/// Whether a path is in `/var/lib/kubelet`.
pub(crate) fn contains(path: &Path) -> bool {
    path.starts_with(KUBELET_DIR)
}

/// The path on the node for a path that a pod's manifest names.
pub(crate) fn to_node(root_dir: &Path, path: &Path) -> PathBuf {
    replace(path, Path::new(KUBELET_DIR), root_dir)
}

/// Translates a node path for a pod that mounts `/var/lib/kubelet`.
pub(crate) fn to_pod(root_dir: &Path, path: &Path) -> PathBuf {
    replace(path, root_dir, Path::new(KUBELET_DIR))
}

/// The path with its prefix `from` replaced. Unchanged if it has another.
pub(crate) fn replace(path: &Path, from: &Path, to: &Path) -> PathBuf {
    match path.strip_prefix(from) {
        // Joining an empty path would add a slash.
        Ok(rest) if rest.as_os_str().is_empty() => to.to_owned(),
        Ok(rest) => to.join(rest),
        Err(_) => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn a_socket_is_reached_below_a_long_directory() {
        let dir = tempfile::tempdir().unwrap();
        let short = dir.path().join("s");
        let long = dir.path().join("l".repeat(SOCKET_PATH_LEN_MAX));
        std::fs::create_dir(&short).unwrap();
        let _listener = UnixListener::bind(short.join("a.sock")).unwrap();
        std::fs::rename(short, &long).unwrap();
        let sockets = Sockets::open(&long).unwrap();
        for socket in [long.join("a.sock"), "/var/lib/kubelet/a.sock".into()] {
            UnixStream::connect(sockets.path(&socket)).unwrap();
        }
    }

    #[test]
    fn only_the_kubelets_directory_is_replaced() {
        let root = Path::new("/state");
        for (pod, node) in [
            ("/var/lib/kubelet", "/state"),
            ("/var/lib/kubelet/plugins/x.sock", "/state/plugins/x.sock"),
            ("/var/lib/kubelet2", "/var/lib/kubelet2"),
            ("/var/lib", "/var/lib"),
        ] {
            assert_eq!(to_node(root, Path::new(pod)).to_str(), Some(node));
            assert_eq!(to_pod(root, Path::new(node)).to_str(), Some(pod));
        }
    }
}
