//! Finds the sockets of the nodes that run on this machine.

use std::path::{Path, PathBuf};

const STATE_ROOT: &str = "/var/lib/skep";
const SOCKET: &str = "run/skep.sock";

/// The socket of the local node with this name, or its default path if there is none.
pub(crate) fn socket_of(name: &str) -> PathBuf {
    sockets()
        .into_iter()
        .find(|socket| node_of(socket).as_deref() == Some(name))
        .unwrap_or_else(|| Path::new(STATE_ROOT).join(name).join(SOCKET))
}

/// The socket of the only node on this machine, if the user may use it.
pub(crate) fn only_socket() -> Option<PathBuf> {
    let [socket] = <[PathBuf; 1]>::try_from(sockets()).ok()?;
    may_connect(&socket).then_some(socket)
}

#[cfg(unix)]
fn may_connect(socket: &Path) -> bool {
    let connected = std::os::unix::net::UnixStream::connect(socket);
    !connected.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

#[cfg(not(unix))]
fn may_connect(_: &Path) -> bool {
    false
}

/// Tells the user how to reach a node without the API server.
pub(crate) fn local_hint() -> String {
    let names: Vec<String> = sockets()
        .iter()
        .filter_map(|socket| node_of(socket))
        .collect();
    if names.is_empty() {
        return "run it as root on a node, or pass the node's socket with --socket".to_owned();
    }
    format!(
        "choose a node of this machine with --name {}",
        names.join(" or --name ")
    )
}

/// The node's name in STATE_ROOT/NAME/run/skep.sock.
pub(crate) fn node_of(socket: &Path) -> Option<String> {
    let name = socket.ancestors().nth(2)?.file_name()?;
    Some(name.to_string_lossy().into_owned())
}

/// Lists the sockets of all local nodes, including those nested in a cluster's directory.
pub fn sockets() -> Vec<PathBuf> {
    let inside = |dir: &Path| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };

    let dirs =
        inside(Path::new(STATE_ROOT)).flat_map(|dir| inside(&dir).chain([dir]).collect::<Vec<_>>());
    let mut sockets: Vec<PathBuf> = dirs
        .map(|dir| dir.join(SOCKET))
        .filter(|socket| socket.exists())
        .collect();
    sockets.sort();
    sockets
}
