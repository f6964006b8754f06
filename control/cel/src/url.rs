//! URLs as Go's `net/url` parses them. Upstream uses it for the format `uri` and in rules.
//!
//! The `url` crate follows the WHATWG standard like browsers, and repairs URLs that Go rejects.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_decode_str, percent_encode,
};

/// Go ignores queries with more parameters.
const QUERY_PARAMETERS_MAX: usize = 10_000;

/// The characters that Go escapes in a path.
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// The parts of a URL.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Url {
    /// In lower case; empty for a path.
    pub scheme: String,
    /// The rest after a scheme without a `/`, as in `mailto:someone@example.com`. There is neither
    /// host nor path then.
    opaque: String,
    user: String,
    /// With its port, and with brackets around an IPv6 address.
    pub host: String,
    /// Escaped.
    pub path: String,
    /// Escaped; `None` without a `?`.
    query: Option<String>,
    fragment: String,
}

/// The parts of a URL that allow different characters.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    Host,
    /// The zone of an IPv6 address (RFC 6874).
    Zone,
    Other,
}

/// Go's `url.ParseRequestURI`. Accepts absolute URLs and absolute paths.
///
/// # Errors
/// Go's error text.
pub(crate) fn check(text: &str) -> Result<(), String> {
    parse(text, true)
        .map(drop)
        .map_err(|why| format!("parse {text:?}: {why}"))
}

impl Url {
    /// Parses a URL that [`check`] accepts. Only here are fragments recognized: upstream parses
    /// twice, too.
    pub(crate) fn new(text: &str) -> Result<Self, String> {
        check(text)?;
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = parse(rest, false).and_then(|url| {
            Ok(Self {
                fragment: unescape(fragment, Part::Other)?,
                ..url
            })
        });
        url.map_err(|why| format!("parse {text:?}: {why}"))
    }

    /// The host without brackets, and the port.
    pub(crate) fn host_and_port(&self) -> (&str, &str) {
        let (host, port) = match self.host.rsplit_once(':') {
            Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => (host, port),
            _ => (&*self.host, ""),
        };
        let address = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        (address.unwrap_or(host), port)
    }

    /// The values of the query by key. Go ignores malformed parameters.
    pub(crate) fn query(&self) -> BTreeMap<String, Vec<String>> {
        let mut values = BTreeMap::<_, Vec<_>>::new();
        let query = self.query.as_deref().unwrap_or_default();
        if query.matches('&').count() >= QUERY_PARAMETERS_MAX {
            return values;
        }
        let plain = |text: &str| unescape(&text.replace('+', " "), Part::Other);
        for pair in query
            .split('&')
            .filter(|pair| !pair.is_empty() && !pair.contains(';'))
        {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            if let (Ok(key), Ok(value)) = (plain(key), plain(value)) {
                values.entry(key).or_default().push(value);
            }
        }
        values
    }
}

/// If `request` is true, `//` without a scheme begins a path. Otherwise it begins a host.
fn parse(text: &str, request: bool) -> Result<Url, String> {
    if text.bytes().any(|byte| byte.is_ascii_control()) {
        return Err("net/url: invalid control character in URL".to_owned());
    }
    if text.is_empty() {
        return Err("empty url".to_owned());
    }
    if text == "*" {
        return Ok(Url {
            path: text.to_owned(),
            ..Url::default()
        });
    }
    let (scheme, rest) = split_scheme(text)?;
    let (rest, query) = rest
        .split_once('?')
        .map_or((rest, None), |(rest, query)| (rest, Some(query.to_owned())));
    if !rest.starts_with('/') {
        return match scheme.is_empty() {
            true => Err("invalid URI for request".to_owned()),
            false => Ok(Url {
                scheme,
                opaque: rest.to_owned(),
                query,
                ..Url::default()
            }),
        };
    }
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) if !scheme.is_empty() || !(request || rest.starts_with('/')) => {
            rest.split_at(rest.find('/').unwrap_or(rest.len()))
        }
        _ => ("", rest),
    };
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let host = parse_host(&scheme, host)?;
    let in_user = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&byte);
    if !user.bytes().all(in_user) {
        return Err("net/url: invalid userinfo".to_owned());
    }
    unescape(user, Part::Other)?;
    Ok(Url {
        scheme,
        user: user.to_owned(),
        host,
        path: escape_path(path)?,
        query,
        ..Url::default()
    })
}

fn split_scheme(text: &str) -> Result<(String, &str), String> {
    let in_scheme = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.');
    match text.split_once(':') {
        Some(("", _)) => Err("missing protocol scheme".to_owned()),
        Some((scheme, rest))
            if scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme.chars().all(in_scheme) =>
        {
            Ok((scheme.to_ascii_lowercase(), rest))
        }
        _ => Ok((String::new(), text)),
    }
}

fn parse_host(scheme: &str, text: &str) -> Result<String, String> {
    let check_port = |port: &str| match port.strip_prefix(':') {
        Some(digits) if digits.bytes().all(|byte| byte.is_ascii_digit()) => Ok(()),
        None if port.is_empty() => Ok(()),
        _ => Err(format!("invalid port {port:?} after host")),
    };
    let Some(open) = text.rfind('[') else {
        // Go allows more colons in the host of other schemes.
        let strict = matches!(scheme, "http" | "https");
        let colon = if strict {
            text.find(':')
        } else {
            text.rfind(':')
        };
        check_port(
            colon
                .and_then(|colon| text.get(colon..))
                .unwrap_or_default(),
        )?;
        return unescape(text, Part::Host);
    };
    if open > 0 {
        return Err("invalid IP-literal".to_owned());
    }
    let Some((address, port)) = text
        .strip_prefix('[')
        .and_then(|rest| rest.rsplit_once(']'))
    else {
        return Err("missing ']' in host".to_owned());
    };
    check_port(port)?;
    let (address, zone) = address.split_at(address.find("%25").unwrap_or(address.len()));
    let address = unescape(address, Part::Host)?;
    let zone = unescape(zone, Part::Zone)?;
    if address.parse::<Ipv6Addr>().is_err() || zone == "%" {
        return Err(format!(
            "invalid host: ParseAddr({:?}): unable to parse IP",
            address + &zone
        ));
    }
    Ok(format!("[{address}{zone}]{port}"))
}

/// Go's `EscapedPath`: the path stays as it is unless it has characters that must be escaped.
fn escape_path(path: &str) -> Result<String, String> {
    unescape(path, Part::Other)?;
    let in_path =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~/!$&'()*+,;=:@[]%".contains(&byte);
    if path.bytes().all(in_path) {
        return Ok(path.to_owned());
    }
    let plain: Vec<u8> = percent_decode_str(path).collect();
    Ok(percent_encode(&plain, ESCAPED_IN_PATH).to_string())
}

/// Decodes escapes such as `%20`.
fn unescape(text: &str, part: Part) -> Result<String, String> {
    let in_host =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~!$&'()*+,;=:[]<>\"".contains(&byte);
    for (at, _) in text.match_indices('%') {
        let escape = text
            .as_bytes()
            .get(at..text.len().min(at + 3))
            .unwrap_or_default();
        let mut plain = percent_decode(escape);
        let is_allowed = match (plain.next(), plain.next()) {
            // A malformed escape decodes to itself, which is more than one byte.
            (_, Some(_)) => false,
            (Some(byte), None) => match part {
                _ if escape == b"%25" => true,
                Part::Host => !byte.is_ascii(),
                Part::Zone => byte == b' ' || in_host(byte),
                Part::Other => escape.len() == 3,
            },
            (None, None) => false,
        };
        if !is_allowed {
            return Err(format!(
                "invalid URL escape {:?}",
                String::from_utf8_lossy(escape)
            ));
        }
    }
    let odd =
        |byte: &u8| part != Part::Other && byte.is_ascii() && *byte != b'%' && !in_host(*byte);
    if let Some(byte) = text.bytes().find(odd) {
        return Err(format!(
            "invalid character {:?} in host name",
            char::from(byte).to_string()
        ));
    }
    Ok(percent_decode_str(text).decode_utf8_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn urls_that_go_accepts() {
        for text in [
            "http://foo.com",
            "http://foo.com/path with spaces",
            "https://user:pass@example.com:80/path?query=val#fragment",
            "http://j@ne:p%3Fssword@google.com",
            "mailto:someone@example.com",
            "/",
            "*",
            "//not.a.user@not.a.host/just/a/path",
            "file:///etc/hosts",
            "http://[fe80::1%25en0]:8080/",
            "http://[fe80::1%25%65%6e%301-._~]/",
            "mysql://a,b,c/bar",
            "mongodb://a:1,b:2/",
            "scheme://!$&'()*+,;=hello!:1/path",
            "http://hello.世界.com/foo",
            "http://192.168.0.2:/foo",
        ] {
            assert_eq!(check(text), Ok(()), "{text}");
        }
    }

    #[test]
    fn urls_that_go_refuses() {
        for (text, why) in [
            ("", "empty url"),
            ("foo.html", "invalid URI for request"),
            ("../dir/", "invalid URI for request"),
            (" http://foo.com", "invalid URI for request"),
            (":a", "missing protocol scheme"),
            (
                "http://a\u{7f}/",
                "net/url: invalid control character in URL",
            ),
            ("http://#%blah$#@", "net/url: invalid userinfo"),
            ("http://a b/", "invalid character \" \" in host name"),
            ("http://192.168.0.%31/", "invalid URL escape \"%31\""),
            ("http://a/%zz", "invalid URL escape \"%zz\""),
            ("http://a/%f", "invalid URL escape \"%f\""),
            ("https://a:b:c/", "invalid port \":b:c\" after host"),
            ("http://[::1]a/", "invalid port \"a\" after host"),
            ("http://[::1/", "missing ']' in host"),
            ("http://a[::1]/", "invalid IP-literal"),
            ("http://[fe80::1%en0]/", "invalid URL escape \"%en\""),
            (
                "http://[10.0.0.1]/",
                "invalid host: ParseAddr(\"10.0.0.1\"): unable to parse IP",
            ),
        ] {
            assert_eq!(check(text), Err(format!("parse {text:?}: {why}")));
        }
    }

    #[test]
    fn parts_match_go() {
        for (text, [scheme, host, name, port, path]) in [
            (
                "HTTPS://example.com:80/a%2fb?c#d",
                ["https", "example.com:80", "example.com", "80", "/a%2fb"],
            ),
            (
                "https://[::1]:80/with space/%2F",
                ["https", "[::1]:80", "::1", "80", "/with%20space//"],
            ),
            ("https://[::1]", ["https", "[::1]", "::1", "", ""]),
            ("http://a%e4%b8%96/[x]", ["http", "a世", "a世", "", "/[x]"]),
            ("//host/path", ["", "host", "host", "", "/path"]),
            ("///path", ["", "", "", "", "///path"]),
            ("mailto:someone@example.com", ["mailto", "", "", "", ""]),
        ] {
            let url = Url::new(text).unwrap();
            let (found_name, found_port) = url.host_and_port();
            assert_eq!(
                [&*url.scheme, &*url.host, found_name, found_port, &*url.path],
                [scheme, host, name, port, path]
            );
        }
        // `isURL` accepts the first one, because Go treats the fragment as part of the query there.
        assert_eq!(check("/a?b#%zz"), Ok(()));
        let error = Url::new("/a?b#%zz").map(drop).unwrap_err();
        assert!(error.contains("invalid URL escape"), "{error}");
        let error = Url::new("//a b/").map(drop).unwrap_err();
        assert!(error.contains("in host name"), "{error}");
    }

    #[test]
    fn queries_are_decoded_without_malformed_parameters() {
        let url = Url::new("/?k1=a&k2=b+c&k2=%26&&x;y=1&%zz=1&key with=#k1=z").unwrap();
        let values = |values: &[&str]| values.iter().map(ToString::to_string).collect::<Vec<_>>();
        let expected = [
            ("k1", values(&["a"])),
            ("k2", values(&["b c", "&"])),
            ("key with", values(&[""])),
        ];
        assert_eq!(
            url.query(),
            BTreeMap::from(expected.map(|(key, values)| (key.to_owned(), values)))
        );
        assert!(
            Url::new(&format!("/?{}", "a&".repeat(QUERY_PARAMETERS_MAX)))
                .unwrap()
                .query()
                .is_empty()
        );
    }

    proptest! {
        #[test]
        fn any_text_parses_without_panic(text in "(http:)?/{0,3}[a1%5:@\\[\\]äé/?#&;=+ .-]{0,30}") {
            if let Ok(url) = Url::new(&text) {
                let _ = (url.host_and_port(), url.query());
            }
        }
    }
}
