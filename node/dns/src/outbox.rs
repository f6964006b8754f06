//! Batches answers.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Answers to the queries in a socket's queue. Answers of the same length to the same client are
/// sent as one packet, which the kernel splits only at the client's socket (UDP segmentation
/// offload). This saves most of the cost of an answer.
#[derive(Default)]
pub(crate) struct Outbox(Vec<Group>);

struct Group {
    client: SocketAddr,
    /// The length of each answer.
    len: usize,
    answers: Vec<u8>,
}

impl Outbox {
    pub(crate) fn add(&mut self, client: SocketAddr, answer: &[u8]) {
        let fits = |group: &&mut Group| group.client == client && group.len == answer.len();
        match self.0.iter_mut().find(fits) {
            Some(group) => group.answers.extend_from_slice(answer),
            None => self.0.push(Group {
                client,
                len: answer.len(),
                answers: answer.to_vec(),
            }),
        }
    }

    /// Sends all answers.
    pub(crate) async fn send(&mut self, socket: &UdpSocket) {
        for group in self.0.drain(..) {
            let has_several = group.answers.len() > group.len;
            if has_several && group.send_as_one(socket).is_ok() {
                continue;
            }
            // A failed batch has sent nothing, so no answer is sent twice.
            for answer in group.answers.chunks(group.len.max(1)) {
                send(socket, answer, group.client).await;
            }
        }
    }
}

impl Group {
    /// # Errors
    /// The interface lacks segmentation offload, or the socket's queue is full. Nothing was sent.
    fn send_as_one(&self, socket: &UdpSocket) -> io::Result<()> {
        let len = u16::try_from(self.len).map_err(io::Error::other)?;
        let answers = [IoSlice::new(&self.answers)];
        let segment_size = [ControlMessage::UdpGsoSegments(&len)];
        let client = SockaddrStorage::from(self.client);
        let send = || {
            Ok(sendmsg(
                socket.as_raw_fd(),
                &answers,
                &segment_size,
                MsgFlags::empty(),
                Some(&client),
            )?)
        };
        socket.try_io(Interest::WRITABLE, send).map(|_| ())
    }
}

/// Sends one answer.
pub(crate) async fn send(socket: &UdpSocket, answer: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(answer, to).await {
        tracing::debug!(%error, client = %to, "failed to send an answer");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_client_gets_its_answers_one_by_one() {
        let open = || UdpSocket::bind("127.0.0.1:0");
        let server = open().await.unwrap();
        let clients = [open().await.unwrap(), open().await.unwrap()];
        let mut outbox = Outbox::default();
        let mut expected = [Vec::new(), Vec::new()];
        for number in 0..40_u8 {
            let answer = vec![number; 20 + usize::from(number % 3)];
            let client = usize::from(number % 2);
            outbox.add(clients[client].local_addr().unwrap(), &answer);
            expected[client].push(answer);
        }
        outbox.send(&server).await;
        for (client, expected) in clients.iter().zip(&mut expected) {
            let mut received = Vec::new();
            for _ in 0..expected.len() {
                let mut buffer = [0; 99];
                let len = client.recv(&mut buffer).await.unwrap();
                received.push(buffer[..len].to_vec());
            }
            received.sort();
            expected.sort();
            assert_eq!(received, *expected);
        }
    }
}
