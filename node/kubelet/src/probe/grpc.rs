//! The gRPC health check (`grpc.health.v1.Health/Check`), over plain HTTP/2.

use std::net::IpAddr;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tonic::Code;

use super::run::PROBE_OUTPUT_BYTES_MAX;

/// `HealthCheckResponse.ServingStatus.SERVING`
const SERVING: u8 = 1;

/// Checks the health of a service. The empty name stands for the whole server.
pub(super) async fn check(
    ip: IpAddr,
    port: u16,
    service: &str,
    timeout: Duration,
) -> Result<(), String> {
    let fail = |error: String| format!("error: health rpc probe failed: {error}");
    match tokio::time::timeout(timeout, exchange(ip, port, service)).await {
        Ok(Ok(SERVING)) => Ok(()),
        Ok(Ok(status)) => Err(format!(
            "service unhealthy (responded with status {status})"
        )),
        Ok(Err(error)) => Err(fail(error)),
        Err(_) => Err(fail(format!(
            "timeout: failed to answer within {timeout:?}"
        ))),
    }
}

async fn exchange(ip: IpAddr, port: u16, service: &str) -> Result<u8, String> {
    let stream = TcpStream::connect((ip, port))
        .await
        .map_err(|error| error.to_string())?;
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(crate::chain)?;
    let ask = async {
        let uri = format!(
            "http://{}/grpc.health.v1.Health/Check",
            std::net::SocketAddr::new(ip, port)
        );
        let request = http::Request::post(uri)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "kube-probe/1.37")
            .body(Full::new(encode(service)?))
            .map_err(|error| error.to_string())?;
        let answer = sender.send_request(request).await.map_err(crate::chain)?;
        let header = |name| answer.headers().get(name).map(http::HeaderValue::as_bytes);
        // The pod controls all headers, so the optional binary ones are not decoded.
        let code = header("grpc-status").map_or(Code::Ok, Code::from_bytes);
        if !matches!(code, Code::Ok | Code::Unimplemented) {
            let message = String::from_utf8_lossy(header("grpc-message").unwrap_or_default());
            return Err(format!("rpc error: code = {code:?} desc = {message}"));
        }
        let body = Limited::new(answer.into_body(), PROBE_OUTPUT_BYTES_MAX);
        let collected = body.collect().await.map_err(|error| error.to_string())?;
        decode(&collected.to_bytes())
    };
    super::http::drive(connection, ask).await
}

/// One uncompressed gRPC message with field 1, a string.
fn encode(service: &str) -> Result<Bytes, String> {
    let len = u8::try_from(service.len())
        .ok()
        .filter(|len| *len < 0x80)
        .ok_or("grpc.service is too long")?;
    let mut message = BytesMut::new();
    message.put_u8(0);
    if len == 0 {
        message.put_u32(0);
        return Ok(message.freeze());
    }
    message.put_u32(u32::from(len) + 2);
    message.put_u8(0x0a);
    message.put_u8(len);
    message.put_slice(service.as_bytes());
    Ok(message.freeze())
}

/// Field 1 of the response, an enum below 128. It is 0 if omitted.
fn decode(bytes: &[u8]) -> Result<u8, String> {
    match bytes {
        [0, 0, 0, 0, 0] => Ok(0),
        [0, 0, 0, 0, 2, 0x08, status] => Ok(*status),
        _ => Err("the server does not implement the grpc health protocol".to_owned()),
    }
}
