//! The destination of a proxied request: what `[scheme:]name[:port]` means for each kind of object.

use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::extension::system_text;
use crate::resource::Context;
use crate::resource::kubelet::Kubelet;
use crate::response::status::ApiError;
use crate::response::{Body, BoxError};
use crate::storage::Target;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) enum Location<'a> {
    /// An address, by HTTP, or by HTTPS without verifying the certificate.
    Plain {
        address: IpAddr,
        port: Option<String>,
        tls: bool,
    },
    /// A node's kubelet API.
    Kubelet(Kubelet<'a>),
}

impl<'a> Location<'a> {
    pub(super) async fn of(
        context: &Context<'a>,
        target: &Target,
    ) -> Result<Location<'a>, ApiError> {
        let singular = &*target.served.singular;
        let invalid =
            || ApiError::bad_request(format!("invalid {singular} request {:?}", target.name));
        let requested = SchemeNamePort::parse(&target.name).ok_or_else(invalid)?;
        let named = Target {
            name: requested.name.to_owned(),
            ..target.clone()
        };
        match singular {
            "pod" => pod(context, &named, &requested).await,
            "service" => service(context, &named, &requested, &target.name).await,
            _ => node(context, &requested).await,
        }
    }

    /// The value for a `Host` header.
    pub(super) fn host(&self) -> String {
        match self {
            Self::Kubelet(node) => node.address().to_string(),
            Self::Plain { address, port, .. } => {
                let host = match address {
                    IpAddr::V4(v4) => v4.to_string(),
                    IpAddr::V6(v6) => format!("[{v6}]"),
                };
                match port {
                    Some(port) => format!("{host}:{port}"),
                    None => host,
                }
            }
        }
    }

    pub(super) async fn send(
        &self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, BoxError> {
        let (address, port, tls) = match self {
            Self::Kubelet(node) => return node.send(request).await,
            Self::Plain { address, port, tls } => (*address, port.as_deref(), *tls),
        };
        let default = if tls { "443" } else { "80" };
        let text = port.unwrap_or(default);
        let port = text
            .parse()
            .map_err(|_| format!("dial tcp: lookup tcp/{text}: unknown port"))?;
        let address = SocketAddr::new(address, port);
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        let stream = connected
            .map_err(|_| format!("dial tcp {address}: i/o timeout"))?
            .map_err(|error| format!("dial tcp {address}: connect: {}", system_text(&error)))?;
        skep_streaming::prepare(&stream);
        if !tls {
            return Ok(skep_streaming::send(stream, request).await?);
        }
        let stream = connector()
            .connect(ServerName::from(address.ip()), stream)
            .await?;
        Ok(skep_streaming::send(stream, request).await?)
    }
}

/// `name`, `name:port` or `scheme:name:port`.
#[derive(Debug, PartialEq, Eq)]
struct SchemeNamePort<'a> {
    name: &'a str,
    /// Empty if not given.
    port: &'a str,
    tls: bool,
}

impl<'a> SchemeNamePort<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts.as_slice() {
            [name] => ("", *name, ""),
            [name, port] => ("", *name, *port),
            [scheme, name, port] => (*scheme, *name, *port),
            _ => return None,
        };
        let known = matches!(scheme, "" | "http" | "https");
        (known && !name.is_empty()).then_some(Self {
            name,
            port,
            tls: scheme == "https",
        })
    }
}

async fn pod<'a>(
    context: &Context<'a>,
    target: &Target,
    requested: &SchemeNamePort<'_>,
) -> Result<Location<'a>, ApiError> {
    let pod = context.writer.storage.current(target).await?.value();
    let port = match requested.port {
        "" => first_port(&pod),
        port => Some(port.to_owned()),
    };
    let address = ips(&pod).next().filter(is_global_unicast);
    let address = address.ok_or_else(|| ApiError::bad_request("address not allowed"))?;
    Ok(Location::Plain {
        address,
        port,
        tls: requested.tls,
    })
}

fn first_port(pod: &Value) -> Option<String> {
    let containers = pod.pointer("/spec/containers").and_then(Value::as_array)?;
    let port = containers
        .iter()
        .find_map(|c| c.pointer("/ports/0/containerPort"))?;
    port.as_u64().map(|port| port.to_string())
}

fn ips(pod: &Value) -> impl Iterator<Item = IpAddr> + '_ {
    let ips = pod
        .pointer("/status/podIPs")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    ips.filter_map(|ip| ip.get("ip")?.as_str()?.parse().ok())
}

/// As Go defines it: not multicast, loopback, link-local or unspecified.
fn is_global_unicast(address: &IpAddr) -> bool {
    let address = address.to_canonical();
    let link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !link_local && !address.is_multicast() && !address.is_loopback() && !address.is_unspecified()
}

async fn service<'a>(
    context: &Context<'a>,
    target: &Target,
    requested: &SchemeNamePort<'_>,
    id: &str,
) -> Result<Location<'a>, ApiError> {
    let none =
        |name: &str| ApiError::unavailable(format!("no endpoints available for service {name:?}"));
    let (Some(endpoints), Some(pods)) = (context.endpoints, context.pods) else {
        return Err(none(id));
    };
    // A numeric port selects a port of the Service. Endpoints list ports by name.
    let port = match requested.port.parse::<i64>() {
        Err(_) => requested.port.to_owned(),
        Ok(number) => {
            let service = context.writer.storage.current(target).await?.value();
            let ports = service
                .pointer("/spec/ports")
                .and_then(Value::as_array)
                .cloned()
                .unwrap_or_default();
            let port = ports
                .iter()
                .find(|port| port.get("port").and_then(Value::as_i64) == Some(number));
            let port = port.ok_or_else(|| {
                let name = requested.name;
                ApiError::unavailable(format!(
                    "no service port {number} found for service {name:?}"
                ))
            })?;
            port.get("name")
                .and_then(Value::as_str)
                .unwrap_or_default()
                .to_owned()
        }
    };
    let target = Target {
        served: endpoints.clone(),
        ..target.clone()
    };
    let endpoints = context.writer.storage.current(&target).await?.value();
    let subsets = endpoints
        .get("subsets")
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default();
    if subsets.is_empty() {
        return Err(none(requested.name));
    }
    let mut candidates = Vec::new();
    for subset in subsets {
        let list = |field: &str| {
            subset
                .get(field)
                .and_then(Value::as_array)
                .map(Vec::as_slice)
                .unwrap_or_default()
        };
        let named =
            |it: &&Value| it.get("name").and_then(Value::as_str).unwrap_or_default() == port;
        let Some(number) = list("ports")
            .iter()
            .find(named)
            .and_then(|port| port.get("port")?.as_u64())
        else {
            continue;
        };
        candidates.extend(
            list("addresses")
                .iter()
                .map(|address| (address.clone(), number)),
        );
    }
    // Starts at a random endpoint to distribute requests.
    let start = rand::random::<u32>() as usize % candidates.len().max(1);
    candidates.rotate_left(start);
    for (address, number) in candidates {
        if let Some(address) = verified(context, pods, &address).await {
            return Ok(Location::Plain {
                address,
                port: Some(number.to_string()),
                tls: requested.tls,
            });
        }
    }
    Err(none(id))
}

/// The endpoint's address, if its pod really has it. Users can write endpoints, and those must not
/// give access to other addresses.
async fn verified(
    context: &Context<'_>,
    pods: &crate::object::Served,
    endpoint: &Value,
) -> Option<IpAddr> {
    let address = endpoint.get("ip")?.as_str()?.parse().ok()?;
    let text = |field: &str| endpoint.pointer(field).and_then(Value::as_str);
    if text("/targetRef/kind") != Some("Pod") {
        return None;
    }
    let namespace = text("/targetRef/namespace").map(str::to_owned);
    let target = Target {
        served: pods.clone(),
        namespace,
        name: text("/targetRef/name")?.to_owned(),
    };
    let pod = context.writer.storage.current(&target).await.ok()?.value();
    ips(&pod).any(|ip| ip == address).then_some(address)
}

async fn node<'a>(
    context: &Context<'a>,
    requested: &SchemeNamePort<'_>,
) -> Result<Location<'a>, ApiError> {
    let node = Kubelet::of_node(context, requested.name).await?;
    let address = node.address();
    if requested.port.is_empty() || requested.port == address.port().to_string() {
        return Ok(Location::Kubelet(node));
    }
    if !is_global_unicast(&address.ip()) {
        return Err(ApiError::bad_request("address not allowed"));
    }
    Ok(Location::Plain {
        address: address.ip(),
        port: Some(requested.port.to_owned()),
        tls: requested.tls,
    })
}

fn connector() -> &'static TlsConnector {
    static CONNECTOR: LazyLock<TlsConnector> =
        LazyLock::new(|| TlsConnector::from(skep_https::insecure_client()));
    &CONNECTOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_have_a_port_and_a_scheme() {
        assert_eq!(
            SchemeNamePort::parse("a"),
            Some(SchemeNamePort {
                name: "a",
                port: "",
                tls: false
            })
        );
        assert_eq!(
            SchemeNamePort::parse("a:http"),
            Some(SchemeNamePort {
                name: "a",
                port: "http",
                tls: false
            })
        );
        assert_eq!(
            SchemeNamePort::parse("https:a:"),
            Some(SchemeNamePort {
                name: "a",
                port: "",
                tls: true
            })
        );
        for bad in ["", ":80", "ftp:a:1", "a:b:c:d"] {
            assert_eq!(SchemeNamePort::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn local_addresses_are_not_proxied() {
        for (text, allowed) in [
            ("10.0.0.1", true),
            ("127.0.0.1", false),
            ("169.254.169.254", false),
            ("::1", false),
            ("fe80::1", false),
            ("::ffff:0.0.0.0", false),
            ("fd00::1", true),
        ] {
            assert_eq!(
                text.parse().ok().as_ref().map(is_global_unicast),
                Some(allowed),
                "{text}"
            );
        }
    }
}
