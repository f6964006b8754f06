//! The user of a page, from a token in a cookie or the connection's client certificate. There is no
//! session state, which servers would have to share.
//!
//! Browsers send both with requests that other sites cause. So a request that changes something
//! must come from a page of this site ([`is_own`]).

use http::{HeaderMap, HeaderValue, Uri, header};
use skep_apiserver::Caller;

/// The cookie's name. Long tokens need several cookies, which end with a number.
const COOKIE: &str = "skep-token";

/// Browsers accept cookies up to 4096 bytes, with their names and attributes.
const PART_LEN_MAX: usize = 3_800;
const PARTS_MAX: usize = 4;

const ATTRIBUTES: &str = "Path=/ui; Secure; HttpOnly; SameSite=Strict";

/// The user that the request has signed in as. `None` if it has neither token nor certificate.
pub(crate) fn caller(headers: &HeaderMap, connection: Caller) -> Option<Caller> {
    match token(headers) {
        Some(token) => connection.with_token(&token),
        None => connection.has_certificate().then_some(connection),
    }
}

/// Whether the token comes from a cookie: only then can the user sign out.
pub(crate) fn has_token(headers: &HeaderMap) -> bool {
    token(headers).is_some()
}

fn token(headers: &HeaderMap) -> Option<String> {
    let lines = headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|line| line.to_str().ok());
    let cookies: Vec<(&str, &str)> = lines
        .flat_map(|line| line.split(';'))
        .filter_map(|pair| pair.trim().split_once('='))
        .collect();
    let part = |number: usize| {
        let name = format!("{COOKIE}-{number}");
        cookies
            .iter()
            .find(|(known, value)| *known == name && !value.is_empty())
            .map(|(_, value)| *value)
    };
    let token: String = (0..PARTS_MAX).map_while(part).collect();
    (!token.is_empty()).then_some(token)
}

/// The session cookies that store a token. An empty token removes them. `None` if the token is too
/// long, or if cookies cannot hold its characters.
pub(crate) fn cookies(token: &str) -> Option<Vec<HeaderValue>> {
    let plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b',' | b';' | b'\\');
    if !token.bytes().all(plain) || token.len() > PART_LEN_MAX * PARTS_MAX {
        return None;
    }
    let cookie = |number| {
        let part = token.get(number * PART_LEN_MAX..).unwrap_or_default();
        let part = &part[..part.len().min(PART_LEN_MAX)];
        let gone = if part.is_empty() { "; Max-Age=0" } else { "" };
        HeaderValue::from_str(&format!("{COOKIE}-{number}={part}; {ATTRIBUTES}{gone}")).ok()
    };
    (0..PARTS_MAX).map(cookie).collect()
}

/// Whether a page of this site caused the request. All browsers say so, in one of two headers.
pub(crate) fn is_own(headers: &HeaderMap, uri: &Uri) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(site) = text("sec-fetch-site") {
        return site == "same-origin";
    }
    // HTTP/2 has the host in the URI.
    let host = uri
        .authority()
        .map(http::uri::Authority::as_str)
        .or_else(|| text("host"));
    let origin = text("origin").and_then(|origin| origin.strip_prefix("https://"));
    origin.is_some() && origin == host
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn a_long_token_comes_back_whole() {
        for len in [1, PART_LEN_MAX, PART_LEN_MAX + 1, PART_LEN_MAX * PARTS_MAX] {
            let given: String = ('a'..='z').cycle().take(len).collect();
            let set = cookies(&given).unwrap();
            let sent: Vec<&str> = set
                .iter()
                .map(|cookie| cookie.to_str().unwrap().split(';').next().unwrap())
                .collect();
            assert_eq!(
                token(&headers(&[("cookie", &sent.join("; "))])),
                Some(given)
            );
        }
        assert_eq!(cookies(&"x".repeat(PART_LEN_MAX * PARTS_MAX + 1)), None);
        assert_eq!(cookies("a; Path=/"), None);
        let gone = cookies("").unwrap();
        assert!(
            gone.iter()
                .all(|cookie| cookie.to_str().unwrap().ends_with("Max-Age=0"))
        );
    }

    #[test]
    fn other_sites_are_told_apart() {
        let uri: Uri = "/ui/pods".parse().unwrap();
        let own = |pairs: &[(&'static str, &str)]| is_own(&headers(pairs), &uri);
        assert!(own(&[("sec-fetch-site", "same-origin")]));
        assert!(own(&[("origin", "https://a:6443"), ("host", "a:6443")]));
        // Another port of the host is the same site, but may belong to a pod.
        assert!(!own(&[
            ("sec-fetch-site", "same-site"),
            ("origin", "https://a:6443"),
            ("host", "a:6443")
        ]));
        assert!(!own(&[("origin", "https://a:30443"), ("host", "a:6443")]));
        assert!(!own(&[("origin", "null"), ("host", "a:6443")]));
        assert!(!own(&[("host", "a:6443")]));
        let http2 = headers(&[("origin", "https://a:6443")]);
        assert!(is_own(&http2, &"https://a:6443/ui/pods".parse().unwrap()));
    }
}
