//! The request target and the headers that a backend gets.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{Method, Version};
use skep_httproute::normalize;

use crate::connection::Connection;

/// The longest DNS name, with a final dot.
const HOST_BYTES_MAX: usize = 254;
/// The entries of `X-Forwarded-For` that are checked, from the end.
const HOPS_MAX: usize = 16;

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
static CLIENT_VERIFY: HeaderName = HeaderName::from_static("ssl-client-verify");
static CLIENT_SUBJECT: HeaderName = HeaderName::from_static("ssl-client-subject-dn");

/// A request's sender, as far as the proxy trusts its headers.
pub(crate) struct Sender {
    pub(crate) address: IpAddr,
    /// `http` or `https`.
    pub(crate) scheme: &'static str,
    pub(crate) port: u16,
}

pub(crate) fn address(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).expect("an address is ASCII")
}

/// Leaves only the normalized path and the query in the URI, and the authority in `Host`, which it
/// also returns. `None` if the request is ambiguous, or asks for a tunnel.
pub(crate) fn to_origin_form(head: &mut Parts) -> Option<Authority> {
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let authority = match (head.uri.authority(), hosts.next(), hosts.next()) {
        (Some(authority), _, None) => authority.clone(),
        (None, Some(host), None) => Authority::try_from(host.as_bytes()).ok()?,
        // As from the health checks of load balancers. Only rules without a host match.
        (None, None, _) if head.version == Version::HTTP_10 => Authority::from_static("_"),
        // A proxy and its backend could disagree about a missing or repeated `Host`.
        _ => return None,
    };

    if head.uri.authority().is_some() || !head.headers.contains_key(header::HOST) {
        head.headers
            .insert(header::HOST, authority.as_str().try_into().ok()?);
    }

    match (normalize(head.uri.path())?, head.uri.query()) {
        // The usual case: the URI is already normal, and in origin form.
        (Cow::Borrowed(_), _) if head.uri.authority().is_none() => {}
        (path, None) => head.uri = path.parse::<PathAndQuery>().ok()?.into(),
        (path, Some(query)) => {
            head.uri = format!("{path}?{query}")
                .parse::<PathAndQuery>()
                .ok()?
                .into();
        }
    }

    // `@` ends userinfo before the host.
    let is_host = authority.host().len() <= HOST_BYTES_MAX && !authority.as_str().contains('@');
    (head.method != Method::CONNECT && is_host).then_some(authority)
}

/// The host in the form that routes have.
pub(crate) fn host(authority: &Authority) -> Cow<'_, str> {
    let host = authority.host().trim_end_matches('.');
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_ascii_lowercase().into()
    } else {
        host.into()
    }
}

/// Whether the body has a transfer coding that hyper does not remove.
pub(crate) fn has_other_coding(headers: &HeaderMap) -> bool {
    words(headers, &header::TRANSFER_ENCODING)
        .enumerate()
        .any(|(at, it)| at > 0 || !it.eq_ignore_ascii_case("chunked"))
}

/// Removes what concerns only the client's connection, and joins what HTTP/2 has split.
pub(crate) fn clean(headers: &mut HeaderMap) {
    let has = |name, word| words(headers, name).any(|one| one.eq_ignore_ascii_case(word));
    // With another protocol, such as h2c, a client could send requests that no rule has seen.
    let is_websocket = has(&header::UPGRADE, "websocket") && has(&header::CONNECTION, "upgrade");
    let takes_trailers = has(&header::TE, "trailers");
    let host = headers.get(header::HOST).cloned();
    remove_hop_by_hop(headers);

    // hyper answers `Expect` itself, and the trailers of requests are dropped.
    headers.remove(header::EXPECT);
    headers.remove(header::TRAILER);
    if let Some(host) = host.filter(|_| !headers.contains_key(header::HOST)) {
        headers.insert(header::HOST, host);
    }

    if is_websocket {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }

    if takes_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    // HTTP/2 sends each cookie alone (RFC 9113, 8.2.3).
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<&[u8]> = headers
            .get_all(header::COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        if let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..])) {
            headers.insert(header::COOKIE, joined);
        }
    }
}

/// Sets the headers that tell the backend about the client. Incoming ones count only if they come
/// from a trusted proxy.
pub(crate) fn describe_sender(headers: &mut HeaderMap, connection: &Connection) -> Sender {
    let scheme = if connection.server_name.is_some() {
        "https"
    } else {
        "http"
    };

    let mut sender = Sender {
        address: connection.peer,
        scheme,
        port: connection.port.socket.port,
    };

    let mut chain = connection.peer_text.clone();
    let mut real_ip = connection.peer_text.clone();
    let mut port = connection.port.number.clone();
    if connection.has_trusted_headers() {
        chain = read_forwarded(headers, connection, &mut sender).unwrap_or(chain);
        real_ip = address(sender.address);
        port = sender.port.into();
    }

    // Even a trusted load balancer passes on the client's values of headers that it does not set.
    remove_if(headers, is_claim);
    headers.reserve(5);
    if let Some(host) = headers.get(header::HOST).cloned() {
        headers.insert(&FORWARDED_HOST, host);
    }

    headers.insert(&FORWARDED_FOR, chain);
    headers.insert(&REAL_IP, real_ip);
    headers.insert(&FORWARDED_PORT, port);
    headers.insert(&FORWARDED_PROTO, HeaderValue::from_static(sender.scheme));
    if let Some(certificate) = &connection.client_certificate {
        headers.insert(&CLIENT_VERIFY, certificate.verdict.clone());
        headers.extend(
            certificate
                .subject
                .clone()
                .map(|subject| (CLIENT_SUBJECT.clone(), subject)),
        );
    }
    sender
}

/// Whether a backend would trust a header as set by the proxy, or use it as `HTTP_PROXY`. CGI
/// does not tell `_` from `-`.
fn is_claim(name: &HeaderName) -> bool {
    let name = if name.as_str().contains('_') {
        Cow::Owned(name.as_str().replace('_', "-"))
    } else {
        name.as_str().into()
    };
    let forwarded = name.strip_prefix("x-forwarded-");
    matches!(
        forwarded,
        Some("for" | "host" | "port" | "proto" | "scheme")
    ) || matches!(&*name, "forwarded" | "x-real-ip" | "proxy")
        || name.starts_with("ssl-client-")
}

/// Reads a trusted proxy's headers. Returns the new value of `X-Forwarded-For`.
fn read_forwarded(
    headers: &HeaderMap,
    connection: &Connection,
    sender: &mut Sender,
) -> Option<HeaderValue> {
    let scheme = words(headers, &FORWARDED_PROTO).last();
    if let Some((scheme, port)) = [("http", 80), ("https", 443)]
        .into_iter()
        .find(|(known, _)| Some(*known) == scheme)
    {
        let reported_port = words(headers, &FORWARDED_PORT)
            .last()
            .and_then(|port| port.parse().ok());
        sender.scheme = scheme;
        sender.port = reported_port.unwrap_or(port);
    }

    // The client is the last address that is not a trusted proxy. The entries before it come from
    // the client, and may be forged.
    let lists = headers.get_all(&FORWARDED_FOR).iter().rev();
    let hops = lists
        .flat_map(|list| list.as_bytes().rsplit(|byte| *byte == b','))
        .take(HOPS_MAX);
    let mut chain = vec![connection.peer.to_string()];

    for hop in hops.map_while(|hop| parse_hop(std::str::from_utf8(hop.trim_ascii()).ok()?)) {
        sender.address = hop;
        chain.insert(0, hop.to_string());
        if !connection.is_trusted(hop) {
            break;
        }
    }
    chain.join(", ").try_into().ok()
}

/// Parses an entry of `X-Forwarded-For`. Some load balancers add the port.
fn parse_hop(text: &str) -> Option<IpAddr> {
    let with_port = || {
        text.parse::<std::net::SocketAddr>()
            .ok()
            .map(|address| address.ip())
    };
    text.parse()
        .ok()
        .or_else(with_port)
        .map(|address: IpAddr| address.to_canonical())
}

/// Removes the headers that apply to one connection (RFC 9110, 7.6.1).
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // Most messages have none of them, and then one pass over the names is all the work.
    let mut has_others = false;
    let mut has_connection = false;
    for name in headers.keys() {
        has_connection |= name == header::CONNECTION;
        has_others |= is_hop_by_hop(name);
    }

    if has_connection {
        let named = words(headers, &header::CONNECTION)
            .filter(|word| !word.eq_ignore_ascii_case("keep-alive"));
        for name in named
            .filter_map(|name| name.parse().ok())
            .collect::<Vec<HeaderName>>()
        {
            headers.remove(name);
        }
        headers.remove(header::CONNECTION);
    }

    if has_others {
        // The length of a chunked message is not in its header (RFC 9112, 6.3).
        if headers.contains_key(header::TRANSFER_ENCODING) {
            headers.remove(header::CONTENT_LENGTH);
        }
        remove_if(headers, is_hop_by_hop);
    }
}

fn is_hop_by_hop(name: &HeaderName) -> bool {
    static ALL: [HeaderName; 6] = [
        KEEP_ALIVE,
        PROXY_CONNECTION,
        header::PROXY_AUTHORIZATION,
        header::TE,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ];
    ALL.contains(name)
}

pub(crate) fn remove_if(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    for name in headers
        .keys()
        .filter(|name| is_removed(name))
        .cloned()
        .collect::<Vec<_>>()
    {
        headers.remove(name);
    }
}

/// The items of a header that is a list.
pub(crate) fn words<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    headers
        .get_all(name)
        .iter()
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','))
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn head(target: &str, headers: &[(&str, &str)]) -> Parts {
        let request = headers
            .iter()
            .fold(Request::get(target), |request, (name, value)| {
                request.header(*name, *value)
            });
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn a_request_has_one_host() {
        let mut absolute = head("http://a.test:81/x/../y?q", &[("host", "b.test")]);
        assert_eq!(to_origin_form(&mut absolute).unwrap(), "a.test:81");
        assert_eq!(
            (absolute.uri.to_string(), absolute.headers),
            (
                "/y?q".to_owned(),
                head("/", &[("host", "a.test:81")]).headers
            )
        );
        for hosts in [
            &[][..],
            &[("host", "a"), ("host", "b")],
            &[("host", "a@b")],
            &[("host", "a/b")],
        ] {
            assert_eq!(to_origin_form(&mut head("/", hosts)), None, "{hosts:?}");
        }
    }

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let sent = [
            ("host", "a.test"),
            ("connection", "Upgrade, X-Hop, Host"),
            ("upgrade", "h2c"),
            ("keep-alive", "timeout=5"),
            ("x-hop", "1"),
            ("cookie", "a=1"),
            ("cookie", "b=2"),
        ];
        let mut request = head("/", &sent);
        clean(&mut request.headers);
        assert_eq!(
            request.headers,
            head("/", &[("host", "a.test"), ("cookie", "a=1; b=2")]).headers
        );
    }
}
