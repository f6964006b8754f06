//! The syntax of `NO_PROXY` (`golang.org/x/net/http/httpproxy`).

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

/// Destinations that are reached directly, each on one port or on all.
#[derive(Default)]
pub(crate) struct NoProxy(BTreeSet<(Hosts, Option<u16>)>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Hosts {
    All,
    Range(IpNet),
    /// A name and its subdomains.
    Domain(String),
    Subdomains(String),
}

impl NoProxy {
    /// Adds comma-separated entries, and ignores invalid ones.
    pub(crate) fn add(&mut self, list: &str) {
        self.0
            .extend(list.split(',').filter_map(|entry| parse(entry.trim())));
    }

    /// Loopback always matches. Names are not resolved, so they never match a range.
    pub(crate) fn matches(&self, host: &str, port: u16) -> bool {
        let address = parse_address(host);
        let name = host.to_ascii_lowercase();
        let is_below = |domain: &str| {
            name.strip_suffix(domain)
                .is_some_and(|rest| rest.ends_with('.'))
        };
        let has_host = |hosts: &Hosts| match (hosts, address) {
            (Hosts::All, _) => true,
            (Hosts::Range(range), Some(address)) => range.contains(&address),
            (Hosts::Domain(domain), None) => name == *domain || is_below(domain),
            (Hosts::Subdomains(domain), None) => is_below(domain),
            _ => false,
        };
        name == "localhost"
            || address.is_some_and(|address| address.is_loopback())
            || self
                .0
                .iter()
                .any(|(hosts, only)| only.is_none_or(|only| only == port) && has_host(hosts))
    }
}

fn parse(entry: &str) -> Option<(Hosts, Option<u16>)> {
    if entry == "*" {
        return Some((Hosts::All, None));
    }
    if let Some(range) = entry
        .parse()
        .ok()
        .or_else(|| parse_address(entry).map(IpNet::from))
    {
        return Some((Hosts::Range(range), None));
    }
    let (host, port) = match entry.rsplit_once(':') {
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (entry, None),
    };
    let ascii = |name| url::Host::parse(name).ok().map(|host| host.to_string());
    let hosts = match (
        parse_address(host),
        host.strip_prefix("*.").or(host.strip_prefix('.')),
    ) {
        (Some(address), _) => Hosts::Range(address.into()),
        (None, Some(domain)) => Hosts::Subdomains(ascii(domain)?),
        (None, None) => Hosts::Domain(ascii(host)?),
    };
    Some((hosts, port))
}

fn parse_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']'])
        .parse()
        .ok()
        .map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_match_as_in_go() {
        for (list, direct, proxied) in [
            ("", "localhost 127.0.0.2 [::1]", "a.test 192.0.2.1"),
            ("b.test,*", "a.test 192.0.2.1", ""),
            (" A.test ,,", "a.test x.A.test", "xa.test a.test.x"),
            (".a.test,*.b.test", "x.a.test x.y.b.test", "a.test b.test"),
            ("a.test:443,b.test:80", "a.test", "b.test"),
            (
                "10.1.2.3/8,fd00::/8",
                "10.9.9.9 [fd00::1] ::ffff:10.0.0.1",
                "11.0.0.1 [fe00::1] a.test",
            ),
            (
                "192.0.2.1,192.0.2.2:80,fd00::1,[fd00::2]:443",
                "192.0.2.1 fd00::1 [fd00::2]",
                "192.0.2.2 192.0.2.10",
            ),
            (
                ":443,10.0.0.0/33,.,10.*,a.test",
                "a.test",
                "10.0.0.1 b.test",
            ),
            ("bücher.test", "xn--bcher-kva.test", ""),
        ] {
            let mut no_proxy = NoProxy::default();
            no_proxy.add(list);
            direct
                .split_whitespace()
                .for_each(|host| assert!(no_proxy.matches(host, 443), "{list}: {host}"));
            proxied
                .split_whitespace()
                .for_each(|host| assert!(!no_proxy.matches(host, 443), "{list}: {host}"));
        }
    }
}
