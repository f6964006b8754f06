//! The server side of a WebSocket connection (RFC 6455).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{Sink, SinkExt as _};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig};

use crate::request::{is_upgrade, protocols};

/// A larger message ends the connection. Kubernetes' clients send at most 32 KiB at once.
const MESSAGE_LEN_MAX: usize = 4 << 20;

/// The limit for the write buffer.
const WRITE_LEN_MAX: usize = 8 << 20;

/// The timeout for sending the close message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A WebSocket connection.
pub type WebSocket = WebSocketStream<TokioIo<Upgraded>>;

/// A client's request for a WebSocket.
#[derive(Clone, Debug)]
pub struct WebSocketOffer {
    key: String,
    protocols: Vec<String>,
}

impl WebSocketOffer {
    /// `None` if the request does not ask for WebSocket.
    #[must_use]
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let text = |name| {
            headers
                .get(name)
                .and_then(|value: &HeaderValue| value.to_str().ok())
        };
        let websocket = text(header::UPGRADE)
            .is_some_and(|protocol| protocol.eq_ignore_ascii_case("websocket"));
        let key = text(header::SEC_WEBSOCKET_KEY)
            .filter(|key| STANDARD.decode(key).is_ok_and(|raw| raw.len() == 16));
        let version = text(header::SEC_WEBSOCKET_VERSION) == Some("13");
        let key = key.filter(|_| websocket && version && is_upgrade(headers))?;
        Some(Self {
            key: key.to_owned(),
            protocols: protocols(headers),
        })
    }

    /// The client's subprotocols, in its order of preference.
    #[must_use]
    pub fn protocols(&self) -> &[String] {
        &self.protocols
    }

    /// The response head that opens the connection with one of the offered subprotocols.
    #[must_use]
    pub fn accept(&self, protocol: Option<&str>) -> Response<()> {
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
        if let Ok(value) = HeaderValue::from_str(&derive_accept_key(self.key.as_bytes())) {
            headers.insert(header::SEC_WEBSOCKET_ACCEPT, value);
        }
        if let Some(Ok(value)) = protocol.map(HeaderValue::from_str) {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, value);
        }
        response
    }

    /// The connection, once the response is sent.
    ///
    /// # Errors
    /// The client closed the connection before the upgrade.
    pub async fn open(self, connection: OnUpgrade) -> Result<WebSocket, hyper::Error> {
        let config = WebSocketConfig::default()
            .max_message_size(Some(MESSAGE_LEN_MAX))
            .max_frame_size(Some(MESSAGE_LEN_MAX))
            .max_write_buffer_size(WRITE_LEN_MAX);
        let stream = TokioIo::new(connection.await?);
        Ok(WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await)
    }
}

/// Closes the connection normally. Ignores errors, because the client may be gone.
pub async fn close(socket: &mut (impl Sink<Message> + Unpin)) {
    let frame = CloseFrame {
        code: CloseCode::Normal,
        reason: "".into(),
    };
    let _sent = tokio::time::timeout(CLOSE_TIMEOUT, socket.send(Message::Close(Some(frame)))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_matches_the_rfc_example() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "Upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            ("sec-websocket-version", "13"),
            ("sec-websocket-protocol", "chat, superchat"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let offer = WebSocketOffer::of(&headers).unwrap();
        assert_eq!(offer.protocols(), ["chat", "superchat"]);
        let answer = offer.accept(Some("chat"));
        assert_eq!(
            answer.headers()["sec-websocket-accept"],
            "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        );
        assert_eq!(answer.headers()["sec-websocket-protocol"], "chat");
        headers.insert("sec-websocket-version", HeaderValue::from_static("8"));
        assert!(WebSocketOffer::of(&headers).is_none());
    }
}
