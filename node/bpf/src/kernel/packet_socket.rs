//! Packet sockets that only run a filter (packet(7)).

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

/// Runs `program` for each packet that an interface of the calling thread's network namespace sends
/// or receives, until the result is closed. The index 0 stands for all interfaces. The program gets
/// the packet from its network header on.
pub(crate) fn tap(ifindex: u32, program: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // Without a protocol, the socket receives nothing before it has its filter.
    let flags = SockFlag::SOCK_CLOEXEC;
    let tap = socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;

    let program = program.as_raw_fd();
    // SAFETY: the value is valid for its length.
    Errno::result(unsafe {
        libc::setsockopt(
            tap.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_BPF,
            (&raw const program).cast(),
            size_of_val(&program) as u32,
        )
    })?;

    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: ifindex.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let len = size_of_val(&address) as u32;
    // SAFETY: the address is valid for its length.
    Errno::result(unsafe { libc::bind(tap.as_raw_fd(), (&raw const address).cast(), len) })?;
    Ok(tap)
}
