//! The streams of a remote command. The client sends WebSocket messages of `v5.channel.k8s.io`,
//! whose first byte is the channel. The runtime gets SPDY streams of `v4.channel.k8s.io`. The
//! content is the same.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use bytes::{BufMut, Bytes, BytesMut};
use futures::{Sink, SinkExt, Stream, StreamExt};
use skep_streaming::Message;
use skep_streaming::spdy::{Decoder, Encoder, Frame};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::{Rejection, bad};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// A message on this channel closes the channel in its only byte.
const CLOSE: u8 = 255;

/// The size of a read.
const CHUNK: usize = 32 * 1024;
/// The maximum number of pending pings. Further pings get no reply.
const PINGS_MAX: usize = 4;

/// The streams that a client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Streams {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) tty: bool,
}

impl Streams {
    /// Reads the streams from a query, as upstream does.
    pub(super) fn of(query: &[(String, String)]) -> Result<Self, Rejection> {
        let flag = |name: &str| query.iter().any(|(key, value)| key == name && value == "1");
        let mut streams = Self {
            stdin: flag("input"),
            stdout: flag("output"),
            stderr: flag("error"),
            tty: flag("tty"),
        };
        // A terminal has only one output.
        streams.stderr &= !streams.tty;
        if !streams.stdin && !streams.stdout && !streams.stderr {
            return Err(bad(
                "you must specify at least 1 of stdin, stdout, stderr".to_owned()
            ));
        }
        Ok(streams)
    }
}

/// The SPDY stream of each channel in use. This end opens them, so their ids are odd.
fn spdy_streams(wanted: Streams) -> Vec<(u8, &'static str, u32)> {
    let channels = [
        (ERROR, "error", true),
        (STDIN, "stdin", wanted.stdin),
        (STDOUT, "stdout", wanted.stdout),
        (STDERR, "stderr", wanted.stderr),
        (RESIZE, "resize", wanted.tty),
    ];
    let used = channels.into_iter().filter(|(_, _, used)| *used);
    used.zip((1..).step_by(2))
        .map(|((channel, name, _), id)| (channel, name, id))
        .collect()
}

/// Copies in both directions until the command has ended or the client has gone.
pub(super) async fn bridge<C, E>(
    client: C,
    runtime: impl AsyncRead + AsyncWrite,
    wanted: Streams,
) -> anyhow::Result<()>
where
    C: Stream<Item = Result<Message, E>> + Sink<Message>,
    E: std::error::Error + Send + Sync + 'static,
    <C as Sink<Message>>::Error: std::error::Error + Send + Sync + 'static,
{
    let streams = spdy_streams(wanted);
    let (mut sink, messages) = client.split();
    let (read, write) = tokio::io::split(runtime);
    let (pings, pinged) = mpsc::channel(PINGS_MAX);
    let runtime_to_client = async {
        let ended = runtime_to_client(&mut sink, read, &streams, &pings).await;
        skep_streaming::close(&mut sink).await;
        ended
    };
    skep_streaming::join_directions(
        client_to_runtime(messages, write, &streams, pinged),
        runtime_to_client,
    )
    .await
}

async fn client_to_runtime<E: std::error::Error + Send + Sync + 'static>(
    mut messages: impl Stream<Item = Result<Message, E>> + Unpin,
    mut write: impl AsyncWrite + Unpin,
    streams: &[(u8, &'static str, u32)],
    mut pinged: mpsc::Receiver<u32>,
) -> anyhow::Result<()> {
    let mut encoder = Encoder::default();
    let mut out = BytesMut::new();
    for (_, name, stream) in streams {
        let headers = vec![("streamtype".to_owned(), (*name).to_owned())];
        encoder.encode(
            &Frame::SynStream {
                stream: *stream,
                headers,
                fin: false,
            },
            &mut out,
        );
    }
    loop {
        write.write_all(&out).await?;
        write.flush().await?;
        out.clear();
        let frame = tokio::select! {
            message = messages.next() => match message.transpose()? {
                None | Some(Message::Close(_)) => break,
                // Some clients send text messages, which mean the same.
                Some(message @ (Message::Binary(_) | Message::Text(_))) => frame(message.into_data(), streams),
                Some(_) => None,
            },
            Some(id) = pinged.recv() => Some(Frame::Ping { id }),
        };
        if let Some(frame) = frame {
            encoder.encode(&frame, &mut out);
        }
    }
    write.shutdown().await?;
    Ok(())
}

/// Converts a client's message for the runtime. `None` for channels that the client may not write
/// to.
fn frame(mut message: Bytes, streams: &[(u8, &'static str, u32)]) -> Option<Frame> {
    let channel = *message.first()?;
    let bytes = message.split_off(1);
    let id = |wanted: u8| {
        streams
            .iter()
            .find(|(channel, _, _)| *channel == wanted)
            .map(|(_, _, id)| *id)
    };
    match channel {
        STDIN | RESIZE => Some(Frame::Data {
            stream: id(channel)?,
            bytes,
            fin: false,
        }),
        CLOSE if bytes[..] == [STDIN] => Some(Frame::Data {
            stream: id(STDIN)?,
            bytes: Bytes::new(),
            fin: true,
        }),
        _ => None,
    }
}

async fn runtime_to_client<S>(
    sink: &mut S,
    mut read: impl AsyncRead + Unpin,
    streams: &[(u8, &'static str, u32)],
    pings: &mpsc::Sender<u32>,
) -> anyhow::Result<()>
where
    S: Sink<Message> + Unpin,
    S::Error: std::error::Error + Send + Sync + 'static,
{
    let written = |channel: &u8| matches!(*channel, STDOUT | STDERR | ERROR);
    let mut open: Vec<(u8, u32)> = streams
        .iter()
        .filter(|(channel, ..)| written(channel))
        .map(|(channel, _, id)| (*channel, *id))
        .collect();
    // An empty message on the first channel says that the streams are ready.
    if let Some((channel, _)) = open.iter().min() {
        sink.send(message(*channel, &[])).await?;
    }
    let mut decoder = Decoder::default();
    let mut received = BytesMut::with_capacity(CHUNK);
    let mut status = Vec::new();
    loop {
        while let Some(frame) = decoder.decode(&mut received)? {
            let ended = match frame {
                Frame::Data { stream, bytes, fin } => {
                    let channel = open
                        .iter()
                        .find(|(_, id)| *id == stream)
                        .map(|(channel, _)| *channel);
                    if let Some(channel) = channel.filter(|_| !bytes.is_empty()) {
                        sink.send(message(channel, &bytes)).await?;
                    }
                    // The status is the last message. A stream that is still open is input that
                    // nobody reads.
                    if channel == Some(ERROR) {
                        status.extend_from_slice(&bytes);
                        if serde_json::from_slice::<serde_json::Value>(&status).is_ok() {
                            return Ok(());
                        }
                    }
                    fin.then_some(stream)
                }
                Frame::SynReply { stream, fin, .. } | Frame::Headers { stream, fin, .. } => {
                    fin.then_some(stream)
                }
                Frame::Reset { stream, .. } => Some(stream),
                Frame::Ping { id } => {
                    // The runtime may not read while it writes, so the reply to a ping must not
                    // block here.
                    let _surplus = pings.try_send(id);
                    None
                }
                Frame::SynStream { .. } | Frame::GoAway { .. } | Frame::Other { .. } => None,
            };
            open.retain(|(_, id)| Some(*id) != ended);
            if open.is_empty() {
                return Ok(());
            }
        }
        received.reserve(CHUNK);
        if read.read_buf(&mut received).await? == 0 {
            return Ok(());
        }
    }
}

fn message(channel: u8, bytes: &[u8]) -> Message {
    let mut message = BytesMut::with_capacity(1 + bytes.len());
    message.put_u8(channel);
    message.put_slice(bytes);
    Message::Binary(message.freeze())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::DuplexStream;

    use super::*;

    /// The client's end of a connection, in memory.
    struct Client {
        incoming: mpsc::UnboundedReceiver<Message>,
        outgoing: mpsc::UnboundedSender<Message>,
    }

    impl Stream for Client {
        type Item = Result<Message, Infallible>;

        fn poll_next(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Self::Item>> {
            self.incoming
                .poll_recv(context)
                .map(|message| message.map(Ok))
        }
    }

    impl Sink<Message> for Client {
        type Error = Infallible;

        fn poll_ready(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn start_send(self: Pin<&mut Self>, message: Message) -> Result<(), Infallible> {
            self.outgoing.send(message).unwrap_or(());
            Ok(())
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }
    }

    struct Runtime {
        stream: DuplexStream,
        received: BytesMut,
        decoder: Decoder,
        encoder: Encoder,
    }

    impl Runtime {
        async fn next(&mut self) -> Option<Frame> {
            loop {
                if let Some(frame) = self.decoder.decode(&mut self.received).unwrap() {
                    return Some(frame);
                }
                if self.stream.read_buf(&mut self.received).await.unwrap() == 0 {
                    return None;
                }
            }
        }

        async fn send(&mut self, frame: Frame) {
            let mut out = BytesMut::new();
            self.encoder.encode(&frame, &mut out);
            self.stream.write_all(&out).await.unwrap();
        }
    }

    fn data(stream: u32, bytes: &'static [u8], fin: bool) -> Frame {
        Frame::Data {
            stream,
            bytes: Bytes::from_static(bytes),
            fin,
        }
    }

    #[test]
    fn streams_are_parsed_as_upstream() {
        let query = |pairs: &[&str]| {
            pairs
                .iter()
                .map(|key| ((*key).to_owned(), "1".to_owned()))
                .collect::<Vec<_>>()
        };
        let streams = Streams::of(&query(&["input", "output", "error", "tty"])).unwrap();
        assert_eq!(
            streams,
            Streams {
                stdin: true,
                stdout: true,
                stderr: false,
                tty: true
            }
        );
        let (code, text) = Streams::of(&query(&["tty", "error"])).unwrap_err();
        assert_eq!(
            (code.as_u16(), text.as_str()),
            (400, "you must specify at least 1 of stdin, stdout, stderr")
        );
    }

    #[tokio::test]
    async fn a_command_from_its_first_key_to_its_status() {
        let (to, incoming) = mpsc::unbounded_channel();
        let (outgoing, mut from) = mpsc::unbounded_channel();
        let (near, stream) = tokio::io::duplex(64);
        let wanted = Streams {
            stdin: true,
            stdout: true,
            stderr: false,
            tty: true,
        };
        let carried = tokio::spawn(bridge(Client { incoming, outgoing }, near, wanted));
        let mut runtime = Runtime {
            stream,
            received: BytesMut::new(),
            decoder: Decoder::default(),
            encoder: Encoder::default(),
        };

        for (name, id) in [("error", 1), ("stdin", 3), ("stdout", 5), ("resize", 7)] {
            let headers = vec![("streamtype".to_owned(), name.to_owned())];
            assert_eq!(
                runtime.next().await,
                Some(Frame::SynStream {
                    stream: id,
                    headers,
                    fin: false
                })
            );
        }
        let send =
            |bytes: &'static [u8]| to.send(Message::Binary(Bytes::from_static(bytes))).unwrap();
        send(b"\x00keys");
        assert_eq!(runtime.next().await, Some(data(3, b"keys", false)));
        to.send(Message::Text("\0typed".into())).unwrap();
        assert_eq!(runtime.next().await, Some(data(3, b"typed", false)));
        send(b"\x04{}");
        assert_eq!(runtime.next().await, Some(data(7, b"{}", false)));
        // Channels of the server, and channels that were not requested.
        send(b"\x01no");
        send(b"\x02no");
        send(b"");
        send(b"\xff\x00");
        assert_eq!(runtime.next().await, Some(data(3, b"", true)));
        runtime.send(Frame::Ping { id: 2 }).await;
        assert_eq!(runtime.next().await, Some(Frame::Ping { id: 2 }));

        runtime.send(data(5, b"output", true)).await;
        runtime.send(data(1, b"{\"status\":", false)).await;
        runtime.send(data(1, b"\"Success\"}", false)).await;
        let mut got = Vec::new();
        while let Some(message) = from.recv().await {
            let Message::Binary(bytes) = message else {
                break;
            };
            got.push(bytes);
        }
        assert_eq!(
            got,
            [
                &b"\x01"[..],
                b"\x01output",
                b"\x03{\"status\":",
                b"\x03\"Success\"}"
            ]
        );
        drop(to);
        carried.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_client_that_leaves_ends_the_connection() {
        let (to, incoming) = mpsc::unbounded_channel();
        let (outgoing, _from) = mpsc::unbounded_channel();
        let (near, stream) = tokio::io::duplex(1024);
        let wanted = Streams {
            stdin: false,
            stdout: true,
            stderr: true,
            tty: false,
        };
        let carried = tokio::spawn(bridge(Client { incoming, outgoing }, near, wanted));
        let mut runtime = Runtime {
            stream,
            received: BytesMut::new(),
            decoder: Decoder::default(),
            encoder: Encoder::default(),
        };
        drop(to);
        for _ in 0..3 {
            assert!(matches!(
                runtime.next().await,
                Some(Frame::SynStream { .. })
            ));
        }
        assert_eq!(runtime.next().await, None);
        drop(runtime);
        carried.await.unwrap().unwrap();
    }
}
