//! Watches and logs over a WebSocket, for clients that cannot read other streams.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{SinkExt, StreamExt};
use http::{Response, StatusCode};
use http_body_util::BodyDataStream;
use hyper::upgrade::OnUpgrade;
use skep_streaming::{Message, WebSocketOffer};
use tokio_util::sync::CancellationToken;

use super::status::ApiError;
use crate::response::{self, Body, BoxError};

/// How a stream is divided into messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    /// A text message for each event of a watch.
    Documents,
    /// Binary messages.
    Bytes,
    /// Text messages in base64.
    Base64,
}

/// A client that asked for a stream over a WebSocket.
pub(crate) struct Client {
    pub offer: WebSocketOffer,
    pub connection: OnUpgrade,
}

/// Selects the subprotocol and the framing, which differ between watches and logs.
fn negotiate(offer: &WebSocketOffer, watch: bool) -> Result<(Option<&str>, Framing), ApiError> {
    if watch {
        // The subprotocol has no effect. Clients that offer one expect it in the response.
        let only = Some(offer.protocols())
            .filter(|all| all.len() == 1)
            .and_then(<[String]>::first);
        return Ok((only.map(String::as_str), Framing::Documents));
    }
    if offer.protocols().is_empty() {
        return Ok((None, Framing::Bytes));
    }
    let known = offer
        .protocols()
        .iter()
        .find_map(|protocol| match protocol.as_str() {
            "binary.k8s.io" => Some((Some(protocol.as_str()), Framing::Bytes)),
            "base64.binary.k8s.io" => Some((Some(protocol.as_str()), Framing::Base64)),
            _ => None,
        });
    known.ok_or_else(|| {
        let offered = offer.protocols().join(" ");
        let supported = "base64.binary.k8s.io binary.k8s.io";
        ApiError::bad_request(format!(
            "requested protocol(s) are not supported: [{offered}]; supports [{supported}]"
        ))
    })
}

/// Sends a streamed response as messages. Errors are returned unchanged.
pub(crate) fn serve(
    answer: Response<Body>,
    client: Client,
    watch: bool,
    stop: CancellationToken,
) -> Result<Response<Body>, ApiError> {
    if answer.status() != StatusCode::OK {
        return Ok(answer);
    }
    let (protocol, framing) = negotiate(&client.offer, watch)?;
    let head = client.offer.accept(protocol).map(|()| response::full(""));
    let messages = BodyDataStream::new(answer.into_body());
    tokio::spawn(async move {
        let ended = tokio::select! {
            ended = send(client, messages, framing) => ended,
            () = stop.cancelled() => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(error, "WebSocket failed");
        }
    });
    Ok(head)
}

async fn send(
    client: Client,
    mut stream: BodyDataStream<Body>,
    framing: Framing,
) -> Result<(), BoxError> {
    let (mut sink, mut messages) = client.offer.open(client.connection).await?.split();
    // Messages from the client are ignored. This only detects that it has disconnected.
    let gone = async { while let Some(Ok(_)) = messages.next().await {} };
    let sent = async {
        while let Some(chunk) = stream.next().await {
            let chunk = chunk?;
            sink.send(match framing {
                Framing::Documents => Message::text(String::from_utf8(chunk.to_vec())?),
                Framing::Bytes => Message::Binary(chunk),
                Framing::Base64 => Message::text(STANDARD.encode(&chunk)),
            })
            .await?;
        }
        skep_streaming::close(&mut sink).await;
        Ok::<_, BoxError>(())
    };
    tokio::select! {
        sent = sent => sent,
        () = gone => Ok(()),
    }
}
