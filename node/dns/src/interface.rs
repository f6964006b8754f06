//! The DNS server on one interface: loopback, or a pod's.
//!
//! Each pod has its own sockets, so that it can neither fill another pod's queue nor starve it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, setsockopt, socket, sockopt,
};
use skep_fair::FairPool;
use skep_https::{Connections, Socket, within_file_limit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::message::{Decoded, Reply, Request, Transport, decode, encode};
use crate::outbox::{Outbox, send};
use crate::query_log::{Exchange, PodLog};
use crate::resolver::Resolver;
use crate::{PORT, metrics};

/// The longest query over UDP.
const QUERY_LEN_MAX: usize = 4_096;
/// The number of queries answered on one interface before yielding to others.
const TURN_LEN_MAX: usize = 32;
/// How long a node's DNS server answers one client without a break. After a longer turn, the client
/// waits behind the other slow ones, where namespaces take turns.
#[doc(alias = "limit")]
const TURN_TIME_MAX: Duration = Duration::from_millis(1);
/// The number of queries per interface that may wait for upstream servers. More fail at once.
const WAITING_MAX: usize = 64;
/// TCP connections to a node's DNS server, and at most 1/32 of the limit of open files. A new one
/// beyond this closes the oldest one of the source that has the most.
#[doc(alias = "limit")]
const CONNECTIONS_MAX: usize = 1_024;
/// The idle timeout of a TCP connection (RFC 7766).
const IDLE_MAX: Duration = Duration::from_secs(10);
const BACKLOG: u32 = 64;

/// The sockets on an interface, for one address of the server.
pub(crate) struct Sockets {
    pub(crate) udp: UdpSocket,
    pub(crate) tcp: TcpListener,
}

/// The client on an interface.
struct Client {
    resolver: Arc<Resolver>,
    search: Vec<Name>,
    waiting: Semaphore,
    log: Arc<PodLog>,
}

impl Sockets {
    /// Opens the sockets. Only packets that come in on the interface reach them.
    ///
    /// # Errors
    /// The interface or the address does not exist, or another process uses the port.
    pub(crate) fn open(interface: &str, address: IpAddr) -> io::Result<Self> {
        let address = SocketAddr::from((address, PORT));
        Ok(Self {
            udp: UdpSocket::from_std(bind_udp(Some(interface), address)?.into())?,
            tcp: bind_tcp(interface, address)?,
        })
    }

    /// Adopts the sockets that another server has opened. Also returns their interface and address.
    ///
    /// # Errors
    /// The interface no longer exists.
    pub(crate) fn adopt([udp, tcp]: [OwnedFd; 2]) -> io::Result<((String, IpAddr), Self)> {
        let udp = UdpSocket::from_std(udp.into())?;
        let tcp = TcpListener::from_std(tcp.into())?;
        let interface = String::from_utf8_lossy(&udp.device()?.unwrap_or_default()).into_owned();
        Ok(((interface, udp.local_addr()?.ip()), Self { udp, tcp }))
    }
}

/// Answers until `stop`. Then finishes the queries that it has read, and the open connections.
pub(crate) async fn serve(
    sockets: Arc<Sockets>,
    resolver: Arc<Resolver>,
    search: Vec<Name>,
    log: Arc<PodLog>,
    stop: CancellationToken,
) {
    let client = Arc::new(Client {
        resolver,
        search,
        waiting: Semaphore::new(WAITING_MAX),
        log,
    });
    tokio::join!(
        serve_udp(&sockets, &client, &stop),
        serve_tcp(&sockets.tcp, &client, &stop)
    );
}

/// A fallback socket at a server address, for queries on interfaces without their own socket. It
/// is never read. Clients then retry, instead of failing at once.
///
/// # Errors
/// The address does not exist, or another process uses the port.
pub fn reserve(address: IpAddr) -> io::Result<OwnedFd> {
    bind_udp(None, (address, PORT).into())
}

fn bind_udp(interface: Option<&str>, address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(family, SockType::Datagram, flags, None)?;
    if let Some(interface) = interface {
        setsockopt(&socket, sockopt::BindToDevice, &interface.into())?;
    }
    // Several sockets share the address, and another DNS server on the node may use the port on all
    // addresses. The kernel prefers the socket that is bound to the packet's interface.
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    Ok(socket)
}

fn bind_tcp(interface: &str, address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.bind_device(Some(interface.as_bytes()))?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn serve_udp(sockets: &Arc<Sockets>, client: &Arc<Client>, stop: &CancellationToken) {
    let socket = &sockets.udp;
    let mut buffer = vec![0; QUERY_LEN_MAX];
    let mut stopped = pin!(stop.cancelled());
    let mut outbox = Outbox::default();
    let mut waiting = JoinSet::new();
    // Whether several queries were queued last time. If not, the answer is not batched.
    let mut is_busy = false;

    loop {
        // Finished tasks hold memory until they are joined.
        while waiting.try_join_next().is_some() {}
        let mut received = tokio::select! {
            // After a handover, queued queries are left to the new server.
            biased;
            () = &mut stopped => break,
            received = socket.recv_from(&mut buffer) => received,
        };

        let mut answered = 0;
        let began = Instant::now();
        while let Ok((len, from)) = received {
            let query = buffer.get(..len).unwrap_or_default();
            let (step, exchange) = client.answer(query, Transport::Udp, began);
            match step {
                Step::Send(answer) if is_busy => outbox.add(from, &answer),
                Step::Send(answer) => send(socket, &answer, from).await,
                Step::Nothing => {}
                // In its own task, so that the pod's other queries do not wait for it.
                Step::Forward(request) => {
                    let sockets = Arc::clone(sockets);
                    let client = Arc::clone(client);
                    waiting.spawn(async move {
                        if let Some(answer) = client.resolve(&request, from.ip(), exchange).await {
                            send(&sockets.udp, &answer, from).await;
                        }
                    });
                }
            }

            answered += 1;
            if answered == TURN_LEN_MAX || exchange.took > TURN_TIME_MAX {
                break;
            }
            received = socket.try_recv_from(&mut buffer);
        }

        outbox.send(socket).await;
        is_busy = answered > 1;
        client.end_turn(began).await;
        match received {
            // More queries may be queued. Yield to other interfaces first.
            Ok(_) => tokio::task::yield_now().await,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                // The client of an earlier answer has closed its socket, or the interface is about
                // to go.
                tracing::debug!(%error, "failed to receive a query");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    while waiting.join_next().await.is_some() {}
}

async fn serve_tcp(listener: &TcpListener, client: &Arc<Client>, stop: &CancellationToken) {
    static LIMIT: LazyLock<Connections> = LazyLock::new(|| {
        Connections::public(
            "DNS connections",
            within_file_limit(CONNECTIONS_MAX, 32),
            &CancellationToken::new(),
        )
    });

    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            stream = LIMIT.accept(listener) => {
                let client = Arc::clone(client);
                let closing = stream.connection().closing();
                connections.spawn(closing.run_until_cancelled_owned(async move {
                    if let Err(error) = serve_connection(stream, &client).await {
                        tracing::debug!(%error, "DNS client's TCP connection closed");
                    }
                }));
            }
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            () = stop.cancelled() => break,
        }
    }

    while connections.join_next().await.is_some() {}
}

/// Answers queries in sequence. Each message has a length prefix.
async fn serve_connection(mut stream: Socket, client: &Client) -> io::Result<()> {
    loop {
        let read = async {
            let mut question = vec![0; usize::from(stream.read_u16().await?)];
            stream.read_exact(&mut question).await?;
            io::Result::Ok(question)
        };
        let question = tokio::time::timeout(IDLE_MAX, read).await??;

        let (step, exchange) = client.answer(&question, Transport::Tcp, Instant::now());
        client.end_turn(exchange.began).await;
        let answer = match step {
            Step::Send(answer) => Some(answer),
            Step::Forward(request) => {
                let peer = stream.connection().peer().ip();
                client.resolve(&request, peer, exchange).await
            }
            Step::Nothing => None,
        };
        // Without an answer, the client would wait for its timeout. Closing ends that.
        let Some(answer) = answer else { return Ok(()) };

        let len = u16::try_from(answer.len()).map_err(io::Error::other)?;
        let write = async {
            let message = [&len.to_be_bytes()[..], &answer].concat();
            stream.write_all(&message).await?;
            stream.flush().await
        };
        tokio::time::timeout(IDLE_MAX, write).await??;
    }
}

/// The next step for a message.
enum Step {
    Send(Vec<u8>),
    /// The query must be forwarded to upstream servers.
    Forward(Request),
    Nothing,
}

impl Client {
    /// After a long turn, waits so that only one slow client continues per round of the event loop.
    async fn end_turn(&self, began: Instant) {
        static SLOW: LazyLock<FairPool> =
            LazyLock::new(|| FairPool::new(skep_shares::SLOW_DNS_CLIENTS));
        if began.elapsed() > TURN_TIME_MAX {
            let _permit = SLOW.acquire(&self.resolver.namespace).await;
            tokio::task::yield_now().await;
        }
    }

    fn answer(&self, message: &[u8], transport: Transport, began: Instant) -> (Step, Exchange) {
        // This only reads the zone, and each entry of the cache is written in one step.
        let step =
            skep_supervisor::catch(|| self.look_up(message, transport)).unwrap_or(Step::Nothing);

        let exchange = Exchange {
            transport,
            forwarded: false,
            began,
            took: began.elapsed(),
        };
        match &step {
            Step::Send(answer) => self.log.record(answer, exchange),
            Step::Nothing => metrics::count(&metrics::IGNORED),
            // `resolve` records it, once it has the answer.
            Step::Forward(_) => {}
        }
        (step, exchange)
    }

    fn look_up(&self, message: &[u8], transport: Transport) -> Step {
        let (version, cache) = self.resolver.answer_cache();
        // An answer that was cached for UDP may be truncated.
        if transport == Transport::Udp
            && let Some(answer) = cache.get(message, version)
        {
            return Step::Send(answer);
        }
        // The lock is taken again below, to insert.
        drop(cache);

        let request = match decode(message, transport) {
            Decoded::Request(request) => request,
            Decoded::Refusal(answer) => return Step::Send(answer),
            Decoded::Nothing => return Step::Nothing,
        };

        let Some(reply) = self.resolver.answer(&request.query, &self.search) else {
            return Step::Forward(request);
        };

        // A missing name may exist for a pod with another search list. Multiple records are
        // rotated.
        let is_constant = reply.code == ResponseCode::NoError && reply.answers.len() < 2;
        let Some(answer) = encode(&request, reply) else {
            return Step::Nothing;
        };
        if transport == Transport::Udp && is_constant {
            let (_, mut cache) = self.resolver.answer_cache();
            cache.insert(message, &answer, version);
        }
        Step::Send(answer)
    }

    async fn resolve(
        &self,
        request: &Request,
        from: IpAddr,
        mut exchange: Exchange,
    ) -> Option<Vec<u8>> {
        let reply = match self.waiting.try_acquire() {
            Ok(_permit) => {
                let mut reply = pin!(self.resolver.resolve(&request.query, &self.search));
                // Only upstream servers make it wait.
                std::future::poll_fn(|context| {
                    let poll = reply.as_mut().poll(context);
                    exchange.forwarded |= poll.is_pending();
                    poll
                })
                .await
            }
            // A failure would end musl's search, though the zone may have the name that it wants.
            Err(_) => {
                metrics::count(&metrics::REJECTS);
                self.resolver
                    .answer(&request.query, &[])
                    .unwrap_or_else(|| Reply::empty(ResponseCode::ServFail))
            }
        };

        // The kernel must allow the addresses before the pod can connect to them.
        if let Some(policy) = &self.resolver.policy {
            policy.record(from, &reply);
        }

        let answer = encode(request, reply)?;
        exchange.took = exchange.began.elapsed();
        self.log.record(&answer, exchange);
        Some(answer)
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, Query};
    use hickory_proto::rr::RecordType;

    use super::*;
    use crate::zone::Zone;

    fn client(search: Vec<Name>, waiting_max: usize) -> Arc<Client> {
        let mut zone = Zone::new("cluster.local.".parse().unwrap(), Vec::new());
        zone.apply(crate::Change::complete());
        let resolver = Arc::new(Resolver::new(
            Arc::new(parking_lot::RwLock::new(zone)),
            Vec::new(),
        ));
        Arc::new(Client {
            resolver,
            search,
            waiting: Semaphore::new(waiting_max),
            log: Arc::default(),
        })
    }

    #[tokio::test]
    async fn a_client_with_too_many_waiting_queries_searches_by_itself() {
        let client = client(vec!["a.svc.cluster.local.".parse().unwrap()], 0);
        for (name, code) in [
            ("web.b.a.svc.cluster.local.", ResponseCode::NXDomain),
            ("b.", ResponseCode::ServFail),
        ] {
            let mut question = Message::query();
            question.add_query(Query::query(name.parse().unwrap(), RecordType::A));
            let (Step::Forward(request), exchange) =
                client.answer(&question.to_vec().unwrap(), Transport::Udp, Instant::now())
            else {
                panic!()
            };
            assert_eq!(
                Message::from_vec(
                    &client
                        .resolve(&request, [0; 4].into(), exchange)
                        .await
                        .unwrap()
                )
                .unwrap()
                .response_code,
                code
            );
        }
    }

    #[tokio::test]
    async fn idle_connections_do_not_keep_a_new_one_out() {
        let client = client(Vec::new(), WAITING_MAX);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move { serve_tcp(&listener, &client, &CancellationToken::new()).await });
        let mut question = Message::query();
        question.add_query(Query::query(
            "a.b.svc.cluster.local.".parse().unwrap(),
            RecordType::A,
        ));
        let question = question.to_vec().unwrap();
        let framed = [
            &u16::try_from(question.len()).unwrap().to_be_bytes()[..],
            &question,
        ]
        .concat();
        let mut current = Vec::new();
        for _ in 0..=within_file_limit(CONNECTIONS_MAX, 32) {
            let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
            stream.write_all(&framed).await.unwrap();
            let mut answer = vec![0; usize::from(stream.read_u16().await.unwrap())];
            stream.read_exact(&mut answer).await.unwrap();
            current.push(stream);
        }
        let _closed = current[0].write_all(&framed).await;
        let kind = current[0].read_u16().await.unwrap_err().kind();
        assert!(
            matches!(
                kind,
                io::ErrorKind::UnexpectedEof
                    | io::ErrorKind::ConnectionReset
                    | io::ErrorKind::BrokenPipe
            ),
            "the oldest connection made room"
        );
    }
}
