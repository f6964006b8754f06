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
const HELLO_BYTES_MAX: usize = 80 << 10;

/// A connection after its handshake.
enum Started {
    Http(Socket),
    Https(Box<TlsStream<Socket>>),
    Terminated(Box<TlsStream<Socket>>, Matched<State>, Open<State>),
    /// With the bytes that were read.
    Passed(Socket, Matched<State>, Vec<u8>),
}

/// Accepts connections until it is dropped.
pub(crate) async fn accept(tcp: TcpListener, port: Arc<Port>) {
    loop {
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

async fn start(
    mut stream: Socket,
    connection: &mut Connection,
    has_tls: bool,
) -> io::Result<Started> {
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
        let open = table
            .listener(socket, &name)
            .ok_or_else(|| io::Error::other("no listener has the server name"))?;
        let unrouted = || io::Error::other("no TLSRoute has the server name");
        let matched = match open.listener().mode {
            Mode::Http => table.route_passthrough(open.listener(), &name),
            _ => Some(
                table
                    .route_connection(open.listener(), &name)
                    .ok_or_else(unrouted)?,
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
    let frontend = open
        .compiled
        .state
        .tls
        .frontend(open.validation())
        .ok_or_else(|| io::Error::other("invalid CA"))?;
    let certificate = certificate.or_else(|| {
        open.compiled
            .part
            .frontend
            .has_self_signed
            .then(|| SELF_SIGNED.clone())?
    });
    let config = frontend.config(certificate, matched.is_none());
    let stream = Box::new(
        StartHandshake::from_parts(accepted, stream)
            .into_stream(config)
            .await?,
    );
    connection.client_certificate = frontend.verify_client(stream.get_ref().1.peer_certificates());
    if !frontend.serves(connection.client_certificate.as_ref()) {
        return Err(io::Error::other(
            "the client's certificate is no longer valid",
        ));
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
    while header.starts_with(b"PROXY ")
        && !header.ends_with(b"\r\n")
        && header.len() < LINE_BYTES_MAX
    {
        header.push(stream.read_u8().await?);
    }
    if !header.is_ascii() || !header.ends_with(b"\r\n") {
        return Err(io::Error::other("expected a header of the PROXY protocol"));
    }
    Ok(
        match v1::Header::try_from(&header[..])
            .map_err(io::Error::other)?
            .addresses
        {
            v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
            v1::Addresses::Unknown => None,
        },
    )
}

/// Also returns the bytes that were read.
async fn read_hello(stream: &mut Socket) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::new();
    while bytes.len() < HELLO_BYTES_MAX {
        let mut buffer = [0; 2_048];
        let len = stream.read(&mut buffer).await?;
        let mut unread = &buffer[..len];
        bytes.extend_from_slice(unread);
        while acceptor.read_tls(&mut unread)? > 0 && !unread.is_empty() {}
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok((accepted, bytes)),
            Ok(None) if len > 0 => {}
            Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err((error, mut alert)) => {
                let mut record = Vec::new();
                alert.write_all(&mut record)?;
                stream.write_all(&record).await?;
                return Err(io::Error::other(error));
            }
        }
    }
    Err(io::Error::other("the ClientHello is too long"))
}

/// Applies the source ranges and limits of an Ingress to a connection that is passed through.
fn admit(policy: &Policy, route: &Route, exchange: &mut Exchange) -> io::Result<()> {
    // A trusted proxy names its clients in headers, which stay encrypted.
    let client = exchange.client;
    let is_unknown = exchange.connection.has_trusted_headers();
    let is_allowed = policy.allowed.is_empty()
        || policy
            .allowed
            .iter()
            .any(|it| !is_unknown && it.contains(&client));
    if !is_allowed
        || policy
            .denied
            .iter()
            .any(|it| is_unknown || it.contains(&client))
    {
        exchange.status = StatusCode::FORBIDDEN.as_u16();
        return Err(io::Error::other("the client's address is not allowed"));
    }
    exchange.limited = route
        .limiter
        .take(&policy.limits, client, Instant::now)
        .map_err(|_| {
            skep_https::count_refusal("ingress requests", "client");
            io::Error::other("the client has exceeded a limit")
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
    exchange.status = StatusCode::SERVICE_UNAVAILABLE.as_u16();
    matched
        .policy()
        .map_or(Ok(()), |policy| admit(policy, &state.route, &mut exchange))?;
    let _admission = proxy
        .admit(client_ip, &state.route)
        .map_err(|_| io::Error::other("too many connections"))?;
    let target = matched
        .target()
        .ok_or_else(|| io::Error::other("the backend is invalid"))?;
    let dial = terminated.map_or(Some(Dial::default()), |open| {
        Dial::of(target, matched.compiled(), &open.compiled.state)
    });
    let dial = dial.ok_or_else(|| io::Error::other("invalid CA"))?;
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
