//! Forwards an upgraded connection.

use std::io;
use std::time::Duration;

use http::{HeaderMap, Response, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

/// The timeout for the remaining bytes after one side has closed.
const LAST_BYTES: Duration = Duration::from_secs(5);

/// Connects the client to a server that responded with 101, until one of them closes or `stop`.
/// Returns the response head for the client. Bytes flow once it is sent. `guard` is held until the
/// connection ends.
pub fn relay<G: Send + 'static>(
    client: OnUpgrade,
    mut answer: Response<Incoming>,
    stop: CancellationToken,
    guard: G,
) -> Response<()> {
    let server = hyper::upgrade::on(&mut answer);
    let mut head = Response::new(());
    *head.status_mut() = answer.status();
    *head.headers_mut() = response_headers(answer.headers());
    tokio::spawn(async move {
        let _guard = guard;
        let joined = async {
            let (client, server) = tokio::try_join!(client, server)?;
            pipe(TokioIo::new(client), TokioIo::new(server))
                .await
                .map_err(Error::Io)
        };
        let ended: Result<(), Error> = tokio::select! {
            ended = joined => ended,
            () = stop.cancelled() => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a relayed connection failed");
        }
    });
    head
}

/// Copies the response's headers, except those about framing.
fn response_headers(from: &HeaderMap) -> HeaderMap {
    let mut to = from.clone();
    to.remove(header::CONTENT_LENGTH);
    to.remove(header::TRANSFER_ENCODING);
    to
}

enum Error {
    Http(hyper::Error),
    Io(io::Error),
}

impl From<hyper::Error> for Error {
    fn from(error: hyper::Error) -> Self {
        Self::Http(error)
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Http(error) => error.fmt(f),
            Self::Io(error) => error.fmt(f),
        }
    }
}

/// Copies in both directions until one side closes, then closes both. Neither SPDY nor WebSocket
/// uses half-closed connections.
///
/// # Errors
/// The I/O error of the side that failed.
pub async fn pipe<A, B>(a: A, b: B) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let (mut a_read, mut a_write) = tokio::io::split(a);
    let (mut b_read, mut b_write) = tokio::io::split(b);
    let forth = async {
        let copied = tokio::io::copy(&mut a_read, &mut b_write).await;
        // The peer may already be gone.
        let _told = b_write.shutdown().await;
        copied.map(drop)
    };
    let back = async {
        let copied = tokio::io::copy(&mut b_read, &mut a_write).await;
        let _told = a_write.shutdown().await;
        copied.map(drop)
    };
    join_directions(forth, back).await
}

/// Runs both directions of a connection. When one has ended, the other gets a few seconds to
/// finish, because a process that does not read all of its input may still have written output.
/// Returns the result that came first.
pub async fn join_directions<T>(
    forth: impl Future<Output = T>,
    back: impl Future<Output = T>,
) -> T {
    let mut forth = std::pin::pin!(forth);
    let mut back = std::pin::pin!(back);
    tokio::select! {
        ended = &mut forth => {
            let _rest = tokio::time::timeout(LAST_BYTES, back).await;
            ended
        }
        ended = &mut back => {
            let _rest = tokio::time::timeout(LAST_BYTES, forth).await;
            ended
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn what_was_sent_before_the_end_arrives() {
        let (mut client, near) = tokio::io::duplex(1024);
        let (mut server, far) = tokio::io::duplex(1024);
        let piped = tokio::spawn(pipe(near, far));
        client.write_all(b"question").await.unwrap();
        let mut question = [0; 8];
        server.read_exact(&mut question).await.unwrap();
        assert_eq!(&question, b"question");
        let long = vec![7; 100_000];
        let answer = tokio::spawn(async move {
            server.write_all(&long).await.unwrap();
            drop(server);
        });
        let mut got = Vec::new();
        client.read_to_end(&mut got).await.unwrap();
        assert_eq!(got.len(), 100_000);
        answer.await.unwrap();
        drop(client);
        // The other direction fails, since nobody reads its output.
        let _ended = piped.await.unwrap();
    }
}
