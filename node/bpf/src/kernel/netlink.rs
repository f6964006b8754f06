//! The subset of netlink that the datapath needs.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

pub(crate) const NLMSG_ERROR: u16 = 2;
pub(crate) const NLMSG_DONE: u16 = 3;
const REQUEST: u16 = 1;
pub(crate) const ACK: u16 = 4;
pub(crate) const DUMP: u16 = 0x300;

const HEADER_LEN: usize = 16;
const ATTRIBUTE_LEN: usize = 4;

/// Opens a netlink socket of a protocol.
pub(crate) fn open(protocol: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointer.
    let fd = unsafe { libc::socket(libc::AF_NETLINK, libc::SOCK_RAW | libc::SOCK_CLOEXEC, protocol) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// A netlink message around a payload.
pub(crate) fn message(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_LEN + payload.len());
    bytes.extend(((HEADER_LEN + payload.len()) as u32).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((REQUEST | flags).to_ne_bytes());
    bytes.extend([0; 8]);
    bytes.extend(payload);
    bytes
}

/// An attribute, padded to whole words.
pub(crate) fn attribute(kind: u16, payload: &[u8]) -> Vec<u8> {
    let len = (ATTRIBUTE_LEN + payload.len()) as u16;
    [len.to_ne_bytes().as_slice(), &kind.to_ne_bytes(), payload, &[0; 3][..payload.len().wrapping_neg() % 4]].concat()
}

/// The payload of the first attribute of a kind.
pub(crate) fn find_attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    /// Flags of a kind: nested, or in network order.
    const FLAGS: u16 = 0xc000;
    loop {
        let len = u16::from_ne_bytes(*attributes.first_chunk()?) as usize;
        let kind = u16::from_ne_bytes(attributes.get(2..4)?.try_into().ok()?);
        let payload = attributes.get(ATTRIBUTE_LEN..len)?;
        if kind & !FLAGS == wanted {
            return Some(payload);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}

pub(crate) fn send(netlink: &OwnedFd, bytes: &[u8]) -> io::Result<()> {
    // SAFETY: the buffer is valid for its length; an unconnected netlink socket sends to the
    // kernel.
    let sent = unsafe { libc::send(netlink.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), 0) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub(crate) fn receive(netlink: &OwnedFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the buffer is valid for its length.
    let len = unsafe { libc::recv(netlink.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len(), 0) };
    if len < 0 { Err(io::Error::last_os_error()) } else { Ok(len as usize) }
}

/// The error in a reply; 0 is success.
pub(crate) fn error_of(payload: &[u8]) -> io::Error {
    let code = payload.first_chunk().map_or(-libc::EBADMSG, |bytes| i32::from_ne_bytes(*bytes));
    io::Error::from_raw_os_error(-code)
}

/// The messages in a buffer, as type and payload.
pub(crate) struct Messages<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Messages<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let len = u32::from_ne_bytes(*self.0.first_chunk()?) as usize;
        let kind = u16::from_ne_bytes(self.0.get(4..6)?.try_into().ok()?);
        let payload = self.0.get(HEADER_LEN..len)?;
        self.0 = self.0.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, payload))
    }
}

/// Id of the network namespace of a veth's other end, plus 1; 0 if it is the calling thread's own.
pub(crate) fn peer_netns(ifindex: u32) -> io::Result<u32> {
    const GET_LINK: u16 = 18;
    const NEW_LINK: u16 = 16;
    const NETNS_ID: u16 = 37;
    /// `ifinfomsg`
    const LINK_LEN: usize = 16;
    let netlink = open(libc::NETLINK_ROUTE)?;
    let mut link = [0; LINK_LEN];
    link[4..8].copy_from_slice(&ifindex.to_ne_bytes());
    send(&netlink, &message(GET_LINK, 0, &link))?;
    let mut buffer = vec![0; 65_536];
    let len = receive(&netlink, &mut buffer)?;
    match Messages(&buffer[..len]).next() {
        Some((NEW_LINK, payload)) => {
            let id = payload.get(LINK_LEN..).and_then(|attributes| find_attribute(attributes, NETNS_ID));
            Ok(id.and_then(|id| id.first_chunk()).map_or(0, |id| u32::from_ne_bytes(*id).wrapping_add(1)))
        }
        Some((NLMSG_ERROR, payload)) => Err(error_of(payload)),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_end_where_the_kernel_says() {
        let two = [message(NLMSG_DONE, 0, &[1, 2, 3, 4]), message(NLMSG_ERROR, ACK, &(-2i32).to_ne_bytes())].concat();
        let found: Vec<(u16, &[u8])> = Messages(&two).collect();
        assert_eq!(found[0], (NLMSG_DONE, &[1, 2, 3, 4][..]));
        assert_eq!(error_of(found[1].1).raw_os_error(), Some(libc::ENOENT));
        assert_eq!(Messages(&two[..10]).count(), 0);
    }
}
