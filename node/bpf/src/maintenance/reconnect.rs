//! Moves connected UDP sockets to another backend, where no `pod_egress` translates their packets:
//! on the host, and in pods of another CNI (ADR 298).
//!
//! The daemon duplicates the application's descriptor and connects it to its own peer. The hooks
//! show the service as that peer, and choose a new backend only if the socket needs one. For any
//! other socket, the call changes nothing.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::{fs, io};

use skep_abi::{
    Be16, CONFIG, ConfigFlags, Ip, NODE_ADDRS, NODE_OWN, PARKING_PORT, POD_NETNS, PROTO_UDP,
    SCOPE_EXTERNAL, SVC, SvcFlags, SvcKey, is_daemon_thread,
};
use skep_tables::fallback_keys;

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::sockets::{RemovedBackend, UdpSocketId, connected_udp};
use crate::kernel::probe;

impl Inspector {
    /// The UDP sockets in the calling thread's network namespace that may need a backend: their
    /// peer was removed, they are parked, or they connected before their service existed.
    ///
    /// # Errors
    /// The kernel does not list its sockets, or a map cannot be read.
    pub fn stale_udp_sockets(
        &self,
        gone: &HashSet<RemovedBackend>,
    ) -> Result<Vec<UdpSocketId>, Error> {
        let config = self.maps[CONFIG].get(&0)?.unwrap_or_default();
        let netns = probe::netns_cookie()?;

        // A detached datapath translates nothing, and `pod_egress` moves the flows of endpoints.
        if config.flags.contains(ConfigFlags::DETACHED)
            || self.maps[POD_NETNS].get(&netns)?.is_some()
        {
            return Ok(Vec::new());
        }

        let removed = gone
            .iter()
            .filter(|one| one.proto == PROTO_UDP)
            .map(|one| (one.addr, one.port));
        let parking = [config.node_v4, config.node_v6].map(|node| (node, PARKING_PORT));
        let dead: HashSet<(Ip, Be16)> = removed.chain(parking).collect();
        let mut stale = Vec::new();

        for (socket, peer) in connected_udp().context(|| "list UDP sockets".to_owned())? {
            // A removed backend with port 0 stands for all its ports.
            if dead.contains(&peer)
                || dead.contains(&(peer.0, Be16::new(0)))
                || self.is_udp_frontend(peer, netns != config.netns_cookie)?
            {
                stale.push(socket);
            }
        }
        Ok(stale)
    }

    fn is_udp_frontend(&self, (addr, port): (Ip, Be16), is_in_pod: bool) -> Result<bool, Error> {
        let key = SvcKey {
            addr,
            port,
            proto: PROTO_UDP,
            scope: SCOPE_EXTERNAL,
        };

        let service = |addr| self.maps[SVC].get(&SvcKey { addr, ..key });
        let is_node = self.maps[NODE_ADDRS].get(&addr)? == Some(NODE_OWN);
        let found = match service(addr)? {
            None if is_node => service(addr.any())?,
            found => found,
        };
        if let Some(frontend) = found {
            // A pod's socket that has waited for a wake is translated at its veth. With another
            // peer, it would miss the replies to the datagrams that waited.
            return Ok(!(is_in_pod && frontend.flags.contains(SvcFlags::SLEEPS)));
        }

        for (map, key) in fallback_keys(&key) {
            if self.maps.raw(map).contains(&key)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Reconnects sockets of any network namespace, and returns how many. Sockets that no visible
/// process holds are skipped. A failure is logged, and does not affect other sockets.
///
/// # Errors
/// Processes cannot be listed.
pub fn reconnect_udp_sockets(sockets: &[UdpSocketId]) -> Result<usize, Error> {
    rebind_udp_sockets(sockets, &HashSet::new())
}

/// As [`reconnect_udp_sockets`]. A socket with one of these source addresses gets a new address and
/// port, unless it was bound to them.
pub(crate) fn rebind_udp_sockets(
    sockets: &[UdpSocketId],
    sources: &HashSet<IpAddr>,
) -> Result<usize, Error> {
    let mut cookies: HashMap<u32, u64> = sockets
        .iter()
        .map(|socket| (socket.inode, socket.cookie))
        .collect();
    let mut reconnected = 0;
    for pid in numbered_entries("/proc").context(|| "list processes".to_owned())? {
        if cookies.is_empty() {
            break;
        }

        // External IPs do not apply to the daemon's sockets, but would to a call from this thread.
        if is_daemon(pid) {
            continue;
        }

        // The process may have ended.
        for fd in numbered_entries(&format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
        {
            let Some((inode, &cookie)) =
                socket_inode(pid, fd).and_then(|inode| Some((inode, cookies.get(&inode)?)))
            else {
                continue;
            };
            match reconnect(pid, fd, cookie, sources) {
                Ok(()) => reconnected += 1,
                // Another process may still hold the socket.
                Err(error) if is_socket_gone(&error) => continue,
                Err(error) => {
                    tracing::warn!(
                        pid,
                        fd,
                        %error,
                        "failed to reconnect a UDP socket; it keeps its peer"
                    );
                }
            }
            cookies.remove(&inode);
        }
    }
    Ok(reconnected)
}

fn is_daemon(pid: i32) -> bool {
    let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    is_daemon_thread(std::array::from_fn(|at| {
        name.trim_ascii_end().get(at).copied().unwrap_or(0)
    }))
}

/// The names in a directory that are numbers.
fn numbered_entries(dir: &str) -> io::Result<impl Iterator<Item = i32> + use<>> {
    Ok(fs::read_dir(dir)?
        .map_while(Result::ok)
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

fn socket_inode(pid: i32, fd: RawFd) -> Option<u32> {
    let target = fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?;
    target
        .to_str()?
        .strip_prefix("socket:[")?
        .strip_suffix(']')?
        .parse()
        .ok()
}

fn reconnect(pid: i32, fd: RawFd, cookie: u64, sources: &HashSet<IpAddr>) -> io::Result<()> {
    let socket = UdpSocket::from(duplicate(pid, fd)?);
    // The descriptor's number may have been reused.
    if probe::socket_option(&socket, libc::SO_COOKIE)? != cookie {
        return Err(io::Error::from_raw_os_error(libc::EBADF));
    }

    let peer = socket.peer_addr()?;
    if sources.contains(&socket.local_addr()?.ip().to_canonical()) {
        disconnect(&socket)?;
    }
    socket.connect(peer)
}

fn disconnect(socket: &UdpSocket) -> io::Result<()> {
    let nowhere = libc::sockaddr {
        sa_family: libc::AF_UNSPEC as libc::sa_family_t,
        sa_data: [0; 14],
    };
    let len = size_of_val(&nowhere) as libc::socklen_t;
    // SAFETY: the address has that length, and outlives the call.
    let result = unsafe { libc::connect(socket.as_raw_fd(), &raw const nowhere, len) };
    Ok(nix::Error::result(result).map(drop)?)
}

/// Whether the process has ended, or has closed or disconnected the socket.
fn is_socket_gone(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::ESRCH | libc::EBADF | libc::ENOTSOCK | libc::ENOTCONN)
    )
}

/// Duplicates a descriptor of another process.
fn duplicate(pid: i32, fd: RawFd) -> io::Result<OwnedFd> {
    let owned = |result: libc::c_long| {
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: both calls return a new descriptor, which nothing else owns.
        Ok(unsafe { OwnedFd::from_raw_fd(result as RawFd) })
    };
    // SAFETY: the call takes no pointer.
    let process = owned(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
    // SAFETY: as above.
    owned(unsafe { libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), fd, 0) })
}
