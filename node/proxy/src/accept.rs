//! New connections: the PROXY protocol, the TLS handshake, and connections that are not HTTP.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use rustls::server::{Accepted, Acceptor};
use skep_httproute::{Matched, Mode, Open};
use skep_https::Socket;
use skep_ingress_annotations::Policy;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::server::{StartHandshake, TlsStream};

use crate::connection::{self, Connection};
use crate::exchange::Exchange;
use crate::joined::Joined;
use crate::sockets::Port;
use crate::state::{Route, State};
use crate::tls::SELF_SIGNED;
use crate::upstream::Dial;

/// The timeout of an ingress proxy for the PROXY protocol's header and the TLS handshake. Then the
/// connection is closed.
#[doc(alias = "limit")]
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a worker with more connections than others waits before it accepts another.
const YIELD_TIME: Duration = Duration::from_millis(1);
/// The longest header of version 1 of the PROXY protocol.
const LINE_BYTES_MAX: usize = 107;
/// The longest ClientHello that is buffered.
const HELLO_BYTES_MAX: usize = 80 << 10;

/// A connection after its handshake.
enum Started {
    Http(Socket),
    Https(Box<TlsStream<Socket>>),
    /// A TLSRoute whose listener terminates TLS.
    Terminated(Box<TlsStream<Socket>>, Matched<State>, Open<State>),
    /// TLS passthrough, with the bytes of the ClientHello, which the backend must get first.
    Passed(Socket, Matched<State>, Vec<u8>),
}

/// Why the proxy closes a connection before it has read a request.
#[derive(Debug, thiserror::Error)]
enum Rejected {
    #[error("expected a header of the PROXY protocol")]
    NoProxyHeader,
    #[error("the ClientHello is too long")]
    HelloTooLong,
    #[error("no listener has the server name")]
    NoListener,
    #[error("no TLSRoute has the server name")]
    NoRoute,
    #[error("invalid CA")]
    InvalidCa,
    #[error("the client's certificate is no longer valid")]
    ClientCertificate,
    #[error("the client's address is not allowed")]
    SourceDenied,
    #[error("the client has exceeded a limit")]
    RateLimited,
    #[error("too many connections")]
    Overloaded,
    #[error("the backend is invalid")]
    InvalidBackend,
}

impl From<Rejected> for io::Error {
    fn from(rejected: Rejected) -> Self {
        Self::other(rejected)
    }
}

/// Accepts connections until it is dropped.
pub(crate) async fn accept(tcp: TcpListener, port: Arc<Port>) {
    loop {
        // All workers accept from the same socket, so a busy one gives the others a head start.
        if port.worker.is_ahead_of(&port.proxy.workers) {
            tokio::time::sleep(YIELD_TIME).await;
        }
        let stream = port.proxy.connections.accept(&tcp).await;
        let settings =
            |open: &Open<State>| (open.listener().tls, Arc::clone(&open.compiled.state.edge));
        let Some((has_tls, edge)) = port
            .proxy
            .tables
            .read()
            .any_listener(&port.socket)
            .map(settings)
        else {
            // The listener was removed from the table, and its socket is about to close.
            continue;
        };
        let connection = Connection::new(Arc::clone(&port), stream.connection().clone(), edge);
        tokio::spawn(async move {
            let peer = connection.handle.peer();
            if let Err(error) = serve(stream, connection, has_tls).await {
                tracing::debug!(%peer, %error, "connection failed");
            }
        });
    }
}

async fn serve(stream: Socket, mut connection: Connection, has_tls: bool) -> io::Result<()> {
    // The futures are boxed, so that a connection has the memory of only one.
    let started = tokio::time::timeout(
        HANDSHAKE_TIMEOUT,
        Box::pin(start(stream, &mut connection, has_tls)),
    )
    .await??;
    let connection = Arc::new(connection);
    match started {
        Started::Http(stream) => Box::pin(connection::serve(Joined(stream), connection)).await,
        Started::Https(stream) => Box::pin(connection::serve(stream, connection)).await,
        Started::Terminated(stream, matched, open) => {
            Box::pin(relay(stream, connection, matched, Some(open), Vec::new())).await
        }
        Started::Passed(stream, matched, hello) => {
            Box::pin(relay(stream, connection, matched, None, hello)).await
        }
    }
}

/// Reads the PROXY protocol's header and performs the TLS handshake, if the listener has them.
async fn start(
    mut stream: Socket,
    connection: &mut Connection,
    has_tls: bool,
) -> io::Result<Started> {
    // The header is accepted only from trusted proxies. Any other peer could forge its address.
    if connection.edge.proxy_protocol
        && connection.is_trusted(connection.peer)
        && let Some(client) = read_proxy_header(&mut stream).await?
    {
        connection.set_peer(client);
    }

    if !has_tls {
        return Ok(Started::Http(stream));
    }
    let (accepted, bytes) = read_hello(&mut stream).await?;
    let name = accepted
        .client_hello()
        .server_name()
        .unwrap_or_default()
        .trim_end_matches('.')
        .to_owned();
    let (open, certificate, matched) = {
        let table = connection.port.proxy.tables.read();
        let socket = &connection.port.socket;
        let open = table.listener(socket, &name).ok_or(Rejected::NoListener)?;
        let matched = match open.listener().mode {
            // An HTTPS listener has a route for the connection only with `ssl-passthrough`.
            Mode::Http => table.route_passthrough(open.listener(), &name),
            _ => Some(
                table
                    .route_connection(open.listener(), &name)
                    .ok_or(Rejected::NoRoute)?,
            ),
        };
        (
            open.clone(),
            table.certificate(socket, &accepted.client_hello()),
            matched,
        )
    };

    connection.server_name = Some(name);
    let matched = match matched {
        Some(matched) if open.listener().mode != Mode::Terminate => {
            return Ok(Started::Passed(stream, matched, bytes));
        }
        other => other,
    };

    let configs = &open.compiled.state.tls;
    let frontend = configs
        .frontend(open.validation())
        .ok_or(Rejected::InvalidCa)?;
    let has_self_signed = open.compiled.part.frontend.has_self_signed;
    let certificate = certificate.or_else(|| has_self_signed.then(|| SELF_SIGNED.clone())?);
    let config = frontend.config(certificate, matched.is_none());
    let handshake = StartHandshake::from_parts(accepted, stream).into_stream(config);
    let stream = Box::new(handshake.await?);

    connection.client_certificate = frontend.verify_client(stream.get_ref().1.peer_certificates());
    if !frontend.serves(connection.client_certificate.as_ref()) {
        return Err(Rejected::ClientCertificate.into());
    }

    Ok(match matched {
        Some(matched) => Started::Terminated(stream, matched, open),
        None => Started::Https(stream),
    })
}

/// Reads exactly the header. `None` if it names no client, as for a health check.
async fn read_proxy_header(stream: &mut Socket) -> io::Result<Option<IpAddr>> {
    use ppp::{v1, v2};

    // The shortest header has 15 bytes.
    let mut header = vec![0; 15];
    stream.read_exact(&mut header).await?;
    if header.starts_with(v2::PROTOCOL_PREFIX) {
        header.push(stream.read_u8().await?);
        let len = u16::from_be_bytes([header[14], header[15]]);
        stream.take(len.into()).read_to_end(&mut header).await?;
        let header = v2::Header::try_from(&header[..]).map_err(io::Error::other)?;
        return Ok(match (header.command, header.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => {
                Some(addresses.source_address.into())
            }
            (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => {
                Some(addresses.source_address.into())
            }
            _ => None,
        });
    }

    // Version 1 has no length field. Reading byte by byte leaves the request in the socket.
    while header.starts_with(b"PROXY ")
        && !header.ends_with(b"\r\n")
        && header.len() < LINE_BYTES_MAX
    {
        header.push(stream.read_u8().await?);
    }

    if !header.is_ascii() || !header.ends_with(b"\r\n") {
        return Err(Rejected::NoProxyHeader.into());
    }
    let header = v1::Header::try_from(&header[..]).map_err(io::Error::other)?;
    Ok(match header.addresses {
        v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Unknown => None,
    })
}

/// Reads the ClientHello. Also returns its raw bytes, for passthrough.
async fn read_hello(stream: &mut Socket) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::new();
    while bytes.len() < HELLO_BYTES_MAX {
        let mut buffer = [0; 2_048];
        let len = stream.read(&mut buffer).await?;
        let mut unread = &buffer[..len];
        bytes.extend_from_slice(unread);
        // One call may take only a part of the bytes.
        while acceptor.read_tls(&mut unread)? > 0 && !unread.is_empty() {}
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok((accepted, bytes)),
            Ok(None) if len > 0 => {}
            Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
            // The alert tells the client why its handshake failed.
            Err((error, mut alert)) => {
                let mut record = Vec::new();
                alert.write_all(&mut record)?;
                stream.write_all(&record).await?;
                return Err(io::Error::other(error));
            }
        }
    }
    Err(Rejected::HelloTooLong.into())
}

/// Applies the source ranges and limits of an Ingress to a connection that is passed through.
fn admit(policy: &Policy, route: &Route, exchange: &mut Exchange) -> io::Result<()> {
    // A trusted proxy reports the client IP in headers, which stay encrypted. An unknown client is
    // in no allowed range, and in every denied one.
    let client = exchange.client;
    let is_unknown = exchange.connection.has_trusted_headers();
    let is_allowed = policy.allowed.is_empty()
        || policy
            .allowed
            .iter()
            .any(|it| !is_unknown && it.contains(&client));
    let is_denied = policy
        .denied
        .iter()
        .any(|it| is_unknown || it.contains(&client));
    if !is_allowed || is_denied {
        exchange.status = StatusCode::FORBIDDEN.as_u16();
        return Err(Rejected::SourceDenied.into());
    }

    exchange.limited = route
        .limiter
        .take(&policy.limits, client, Instant::now)
        .map_err(|_| {
            skep_https::count_refusal("ingress requests", "client");
            Rejected::RateLimited
        })?;
    Ok(())
}

/// Forwards a connection of a TLSRoute, or of an Ingress with `ssl-passthrough`. `terminated` is
/// its listener, if the proxy has decrypted it.
async fn relay(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    connection: Arc<Connection>,
    matched: Matched<State>,
    terminated: Option<Open<State>>,
    hello: Vec<u8>,
) -> io::Result<()> {
    let proxy = connection.port.proxy;
    let closing = connection.handle.closing();
    let client_ip = connection.peer;
    let mut exchange = Exchange::of_connection(connection);
    let state = &matched.compiled().state;
    exchange.set_route(&state.route);

    // The status is only for the access log and the metrics. It stays 503 until a backend accepts.
    exchange.status = StatusCode::SERVICE_UNAVAILABLE.as_u16();

    if let Some(policy) = matched.policy() {
        admit(policy, &state.route, &mut exchange)?;
    }
    let _admission = proxy
        .admit(client_ip, &state.route)
        .map_err(|_| Rejected::Overloaded)?;

    let target = matched.target().ok_or(Rejected::InvalidBackend)?;
    // With passthrough, the client does the TLS handshake with the backend.
    let dial = terminated.map_or(Some(Dial::default()), |open| {
        Dial::of(target, matched.compiled(), &open.compiled.state)
    });
    let dial = dial.ok_or(Rejected::InvalidCa)?;
    let endpoints = proxy.endpoints.get(target);
    let (mut backend, endpoint) = dial.connect_any(&endpoints.next(None)).await?;
    exchange.set_endpoint(endpoint);
    exchange.status = StatusCode::OK.as_u16();
    backend.write_all(&hello).await?;

    // The connection may outlive many versions of its route.
    drop((matched, hello));
    let copied = closing
        .run_until_cancelled(tokio::io::copy_bidirectional(&mut client, &mut backend))
        .await;
    exchange.bytes = copied.transpose()?.unwrap_or_default().1;
    Ok(())
}
