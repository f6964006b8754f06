//! Passes sockets to another process. Each group of one or two is attached to the byte [`GROUP`],
//! and a byte of the caller's choice ends them. They are never closed, so their queues lose
//! nothing.

use std::io::{self, IoSlice, IoSliceMut, Read, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The time for a DNS server or an ingress proxy to hand over to its successor. Then it is killed.
#[doc(alias = "limit")]
pub const TIMEOUT: Duration = Duration::from_secs(10);
const GROUP: u8 = b'S';
/// The size of the control message for one group.
const SPACE_BYTES: usize = rustix::cmsg_space!(ScmRights(2));

/// A stream whose reads fail once the handover has taken [`TIMEOUT`].
pub struct Deadline<'a> {
    stream: &'a UnixStream,
    started: Instant,
}

/// Sends groups of sockets, the byte `end`, and `state`. Blocks.
///
/// # Errors
/// The successor has exited, or hangs.
pub fn send_sockets<'a, const N: usize>(
    mut stream: &UnixStream,
    groups: impl Iterator<Item = [BorrowedFd<'a>; N]>,
    end: u8,
    state: &[u8],
) -> io::Result<()> {
    const { assert!(N <= 2) };
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    for group in groups {
        let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        attached.push(SendAncillaryMessage::ScmRights(&group));
        sendmsg(
            stream,
            &[IoSlice::new(&[GROUP])],
            &mut attached,
            SendFlags::NOSIGNAL,
        )?;
    }

    stream.write_all(&[end])?;
    stream.write_all(state)
}

/// Receives groups of sockets up to the byte `end`. Also returns the reader for the state. Blocks.
///
/// # Errors
/// The predecessor has exited, hangs, or sends something else.
pub fn receive_sockets<const N: usize>(
    stream: &UnixStream,
    end: u8,
) -> io::Result<(Vec<[OwnedFd; N]>, Deadline<'_>)> {
    let mut groups = Vec::new();
    let deadline = Deadline {
        stream,
        started: Instant::now(),
    };

    loop {
        // One byte at a time, so that nothing after `end` is consumed.
        let mut tag = [0];
        let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        recvmsg(
            deadline.limited()?,
            &mut [IoSliceMut::new(&mut tag)],
            &mut attached,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        match (tag, attached.drain().next()) {
            ([GROUP], Some(RecvAncillaryMessage::ScmRights(fds))) => {
                let group = Vec::from_iter(fds).try_into();
                groups.push(group.map_err(|_| io::ErrorKind::InvalidData)?);
            }
            _ if tag == [end] => return Ok((groups, deadline)),
            // Also the end of the stream, which leaves the tag at 0.
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

impl Deadline<'_> {
    /// The stream, with the remaining time as its read timeout.
    fn limited(&self) -> io::Result<&UnixStream> {
        let left = TIMEOUT
            .checked_sub(self.started.elapsed())
            .ok_or(io::ErrorKind::TimedOut)?;
        self.stream
            .set_read_timeout(Some(left))
            .map(|()| self.stream)
    }
}

impl Read for Deadline<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.limited()?.read(buffer)
    }
}
