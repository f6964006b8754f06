//! The lookups of `skep net explain` above the datapath: DNS names and HTTP routes.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hickory_proto::op::{Edns, Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use nix::sched::{CloneFlags, setns};
use skep_httproute::{Trace, TraceRequest};
use skep_inspect::Resolution;
use skep_resolvconf::{NodeDns, ResolvConf};
use tokio::sync::{Semaphore, watch};
use tonic::Status;

use crate::nouns::{Query, json};

/// The names that a node resolves for `skep net explain` at a time. Further requests get 429.
#[doc(alias = "limit")]
const RESOLUTIONS_MAX: usize = 16;
/// As in glibc and musl.
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
const DNS_PORT: u16 = 53;
const RESPONSE_BYTES_MAX: u16 = 4_096;

static RESOLUTIONS: Semaphore = Semaphore::const_new(RESOLUTIONS_MAX);

/// Asks the node's ingress proxy. The answer is `None` if it does not listen on the port.
pub type TraceRoute =
    Box<dyn Fn(TraceRequest) -> BoxFuture<'static, io::Result<Option<Trace>>> + Send + Sync>;

/// The parts of a node that know names and routes.
pub struct Lookups {
    /// The kubelet's DNS settings.
    pub dns: NodeDns,
    /// The ingress proxy.
    pub route: TraceRoute,
}

impl Lookups {
    /// For a daemon under another kubelet, whose cluster DNS settings the client must add. Its pod
    /// has the node's `resolv.conf`, and there is no ingress proxy.
    #[must_use]
    pub fn of_other_kubelet() -> Self {
        let host = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        Self {
            dns: NodeDns {
                host: ResolvConf::parse(&host),
                ..NodeDns::default()
            },
            route: Box::new(|_| Box::pin(std::future::ready(Ok(None)))),
        }
    }
}

/// Empty until the node has reached the API server.
#[derive(Clone, Default)]
pub(crate) struct SharedLookups(watch::Sender<Option<Arc<Lookups>>>);

impl SharedLookups {
    pub(crate) fn set(&self, lookups: Lookups) {
        self.0.send_replace(Some(Arc::new(lookups)));
    }

    /// Answers the nouns `resolver` and `http-route`.
    pub(crate) async fn get(&self, noun: &str, query: &Query) -> Result<String, Status> {
        let lookups = self.0.borrow().clone();
        let starting = || Status::unavailable("the node has not reached the API server yet");
        let lookups = lookups.ok_or_else(starting)?;
        let text = match noun {
            "resolver" => json(&lookups.dns),
            _ => {
                let port = field(query, "port")?;
                let client = field(query, "client")?;
                let url = field(query, "url")?;
                let trace = (lookups.route)(TraceRequest { port, client, url }).await;
                json(&trace.map_err(|error| {
                    Status::unavailable(format!("ask the ingress proxy: {error}"))
                })?)
            }
        };
        Ok(text.unwrap_or_default())
    }
}

fn field<T: FromStr>(query: &Query, name: &str) -> Result<T, Status> {
    let value = query.get(name).and_then(|text| text.parse().ok());
    value.ok_or_else(|| Status::invalid_argument(format!("{name} is missing or invalid")))
}

/// Asks `server` for `name`. If the client is a local pod, the queries come from its network
/// namespace, so that its policies apply, and those with domain names learn the addresses.
pub(crate) async fn resolve(query: &Query, netns: Option<PathBuf>) -> Result<Resolution, Status> {
    let server: IpAddr = field(query, "server")?;
    let name: String = field(query, "name")?;
    // A search domain may make the name too long.
    let Ok(name) = Name::from_ascii(format!("{name}.")) else {
        return Ok(Resolution::default());
    };

    let permit = RESOLUTIONS
        .try_acquire()
        .map_err(|_| Status::resource_exhausted("too many names are being resolved"))?;
    let (sender, answer) = tokio::sync::oneshot::channel();

    // A new thread, because one of the blocking pool would stay in the pod's namespace.
    std::thread::Builder::new().spawn(move || {
        let _canceled = sender.send(exchange(netns.as_deref(), server, &name));
        drop(permit);
    })?;
    let answer = answer
        .await
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(answer.unwrap_or_else(|error| {
        // An expired read timeout is reported as `WouldBlock`.
        let text = if error.kind() == io::ErrorKind::WouldBlock {
            "no response".to_owned()
        } else {
            error.to_string()
        };
        Resolution {
            error: Some(text),
            ..Resolution::default()
        }
    }))
}

/// Queries A and AAAA records. Moves the calling thread into `netns`.
fn exchange(netns: Option<&Path>, server: IpAddr, name: &Name) -> io::Result<Resolution> {
    if let Some(netns) = netns {
        setns(File::open(netns)?, CloneFlags::CLONE_NEWNET)?;
    }
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };

    let mut found = Resolution::default();
    let mut buffer = vec![0; RESPONSE_BYTES_MAX.into()];
    for kind in [RecordType::A, RecordType::AAAA] {
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((server, DNS_PORT))?;
        socket.set_read_timeout(Some(DNS_TIMEOUT))?;
        let mut message = Message::query();
        let mut edns = Edns::new();
        edns.set_max_payload(RESPONSE_BYTES_MAX);
        message.metadata.recursion_desired = true;
        message
            .add_query(hickory_proto::op::Query::query(name.clone(), kind))
            .set_edns(edns);
        socket.send(&message.to_vec().map_err(io::Error::other)?)?;
        let len = socket.recv(&mut buffer)?;
        let reply = Message::from_vec(&buffer[..len]).map_err(io::Error::other)?;
        let aliases = reply
            .answers
            .iter()
            .filter_map(|record| match &record.data {
                RData::CNAME(target) => Some(target.0.to_ascii().trim_end_matches('.').to_owned()),
                _ => None,
            });
        // Both replies have the same chain of aliases.
        if found.aliases.is_empty() {
            found.aliases.extend(aliases);
        }
        found.addresses.extend(
            reply
                .answers
                .iter()
                .filter_map(|record| record.data.ip_addr()),
        );
        match reply.metadata.response_code {
            // One family's addresses are enough for a client.
            _ if !found.addresses.is_empty() => {}
            _ if reply.metadata.truncation => {
                return Err(io::Error::other("the response is too long for UDP"));
            }
            ResponseCode::NoError => {}
            // The name does not exist, for any record type.
            ResponseCode::NXDomain => break,
            code => {
                return Ok(Resolution {
                    error: Some(format!("{code:?}").to_uppercase()),
                    ..found
                });
            }
        }
    }

    found.addresses.sort_unstable();
    Ok(found)
}
