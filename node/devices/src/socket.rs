//! Connections of gRPC clients that are written in Go.
//!
//! Most device plugins send the socket's path as `:authority`. That is not a valid authority, so
//! the HTTP/2 library would reject their requests. The value is replaced first.

use std::io;

use futures::Stream;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::{UnixListener, UnixStream};

const BUFFER_BYTES: usize = 16 << 10;
/// RFC 9113, section 3.4.
const PREFACE_BYTES: usize = 24;
/// The largest frame that a server allows by default.
const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
/// Flags of a frame with more in it than its header fields.
const PADDED_OR_PRIORITY: u8 = 0x08 | 0x20;
/// The index of `:authority` in the static table of RFC 7541.
const AUTHORITY: usize = 1;
/// A string of one letter. The server's table of header fields then fills no faster than the
/// client's, so it still has each entry that the client refers to.
const REPLACEMENT: [u8; 2] = [1, b'x'];

/// The connections to a socket, for a gRPC server that does not care about the authority.
pub fn incoming(listener: UnixListener) -> impl Stream<Item = io::Result<DuplexStream>> {
    futures::stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await.map(|(client, _)| {
            let (ours, servers) = tokio::io::duplex(BUFFER_BYTES);
            tokio::spawn(relay(client, ours));
            servers
        });
        Some((accepted, listener))
    })
}

async fn relay(mut client: UnixStream, server: DuplexStream) {
    let (from_client, mut to_client) = client.split();
    let (mut from_server, to_server) = tokio::io::split(server);
    // When either side closes the connection, the other side sees EOF.
    tokio::select! {
        _ = copy_frames(from_client, to_server) => {}
        _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
    }
}

async fn copy_frames(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        let mut head = [0; 9];
        from.read_exact(&mut head).await?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        if head[3] == HEADERS
            && head[4] & PADDED_OR_PRIORITY == 0
            && let Some(value) = find_authority(&payload)
        {
            payload.splice(value, REPLACEMENT);
            head[..3].copy_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        }
        to.write_all(&head).await?;
        to.write_all(&payload).await?;
    }
}

/// Finds the literal value of `:authority` in a header block (RFC 7541, section 6).
fn find_authority(block: &[u8]) -> Option<std::ops::Range<usize>> {
    let mut at = 0;
    loop {
        let (prefix_bits, is_literal) = match block.get(at)?.leading_zeros() {
            0 => (7, false),
            1 => (6, true),
            2 => (5, false),
            _ => (4, true),
        };
        let name = integer(block, &mut at, prefix_bits)?;
        if !is_literal {
            continue;
        }
        if name == 0 {
            skip_string(block, &mut at)?;
        }
        let start = at;
        let length = skip_string(block, &mut at)?;
        if name == AUTHORITY && length > 0 {
            return Some(start..at);
        }
    }
}

/// Returns the length of the string.
fn skip_string(block: &[u8], at: &mut usize) -> Option<usize> {
    let length = integer(block, at, 7)?;
    *at += length;
    (*at <= block.len()).then_some(length)
}

/// RFC 7541, section 5.1.
fn integer(block: &[u8], at: &mut usize, prefix_bits: u32) -> Option<usize> {
    let mut next = || {
        *at += 1;
        block.get(*at - 1).copied().map(usize::from)
    };
    let mask = (1 << prefix_bits) - 1;
    let mut value = next()? & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(block: &[u8]) -> Vec<u8> {
        [
            &[
                0,
                0,
                u8::try_from(block.len()).unwrap(),
                HEADERS,
                4,
                0,
                0,
                0,
                1,
            ],
            block,
        ]
        .concat()
    }

    #[tokio::test]
    async fn a_path_as_the_authority_is_replaced() {
        let block = |authority: &[u8]| {
            let length = [u8::try_from(authority.len()).unwrap()];
            [
                b"\x83\x86\x44\x02/a\x40\x02te\x01t\x41",
                &length[..],
                authority,
                b"\xbe",
            ]
            .concat()
        };
        let stream = |authority| {
            [
                vec![b'p'; PREFACE_BYTES],
                headers(&block(authority)),
                headers(b"\x83\xbe"),
            ]
            .concat()
        };
        let mut copied = Vec::new();
        let ended = copy_frames(
            &stream(b"/var/lib/kubelet/device-plugins/kubelet.sock")[..],
            &mut copied,
        )
        .await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(copied, stream(b"x"));
        let whole = block(b"/a/b");
        assert!((0..whole.len() - 1).all(|length| find_authority(&whole[..length]).is_none()));
    }
}
