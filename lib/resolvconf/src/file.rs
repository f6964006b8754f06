//! The format and the search rules of resolv.conf(5).

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Resolvers reduce larger values to this.
const NDOTS_MAX: usize = 15;

/// The content of a `resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvConf {
    /// The DNS servers, as written.
    pub servers: Vec<String>,
    /// The search list.
    pub searches: Vec<String>,
    /// Options, such as `ndots:5`.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Parses a file, and skips unknown lines.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut conf = Self::default();
        for line in text.lines() {
            let mut words = line
                .split(['#', ';'])
                .next()
                .unwrap_or_default()
                .split_whitespace();
            match words.next() {
                Some("nameserver") => conf.servers.extend(words.next().map(str::to_owned)),
                Some("search") => {
                    // systemd-resolved writes `search .` for an empty list.
                    let domains = words.map(|domain| domain.trim_end_matches('.'));
                    conf.searches = domains
                        .filter(|domain| !domain.is_empty())
                        .map(str::to_owned)
                        .collect();
                }
                Some("options") => conf.options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }
        conf
    }

    /// The servers' addresses, except those with a zone, such as `fe80::1%eth0`.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.servers
            .iter()
            .filter_map(|server| server.parse().ok())
            .collect()
    }

    /// A name with this many dots is tried before the search list.
    #[must_use]
    pub fn ndots(&self) -> usize {
        let last = self
            .options
            .iter()
            .rev()
            .find_map(|option| option.strip_prefix("ndots:")?.parse::<usize>().ok());
        last.unwrap_or(1).min(NDOTS_MAX)
    }

    /// The full names that glibc and Go try for a name, in order and without the final dot.
    #[must_use]
    pub fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let below = |domain: &String| format!("{name}.{domain}").trim_end_matches('.').to_owned();
        let mut all: Vec<String> = self.searches.iter().map(below).collect();
        all.insert(
            if name.matches('.').count() >= self.ndots() {
                0
            } else {
                all.len()
            },
            name.to_owned(),
        );
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_skipped_and_the_last_search_list_wins() {
        let conf = ResolvConf::parse(
            "# nameserver 192.0.2.9\nnameserver 192.0.2.1\nnameserver fe80::1%eth0\n\tnameserver  2001:db8::1 # x\n\
             search a\nsearch b. c ; d",
        );
        assert_eq!(
            format!("{:?}", conf.addresses()),
            "[192.0.2.1, 2001:db8::1]"
        );
        assert_eq!(conf.searches, ["b", "c"]);
    }

    #[test]
    fn ndots_orders_the_candidates() {
        let conf = ResolvConf::parse("search x y\noptions ndots:5 ndots:2");
        assert_eq!(conf.candidates("a.b"), ["a.b.x", "a.b.y", "a.b"]);
        assert_eq!(conf.candidates("a.b.c"), ["a.b.c", "a.b.c.x", "a.b.c.y"]);
        assert_eq!(conf.candidates("a."), ["a"]);
    }
}
