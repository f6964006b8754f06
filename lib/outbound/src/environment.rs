//! The proxy variables of this process. They are read once, at the first use.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use parking_lot::RwLock;

use crate::no_proxy::NoProxy;
use crate::proxy::Proxy;

/// The variables that affect outgoing connections.
pub const VARIABLES: [&str; 8] = [
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "NO_PROXY",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

static PROCESS: LazyLock<RwLock<Environment>> =
    LazyLock::new(|| RwLock::new(Environment::read(|name| std::env::var(name).ok())));

/// Selects the variable that names the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// `HTTP_PROXY`.
    Http,
    /// `HTTPS_PROXY`, which also applies to gRPC without TLS.
    Https,
}

#[derive(Default)]
struct Environment {
    /// The [`VARIABLES`] that are not empty.
    variables: BTreeMap<String, String>,
    http: Option<Proxy>,
    https: Option<Proxy>,
    direct: NoProxy,
}

/// The proxy for a destination. `None` if it is reached directly.
#[must_use]
pub fn proxy_for(protocol: Protocol, host: &str, port: u16) -> Option<Proxy> {
    PROCESS.read().proxy_for(protocol, host, port)
}

/// Adds comma-separated entries to this process's `NO_PROXY`.
pub fn exempt(list: &str) {
    PROCESS.write().direct.add(list);
}

/// The values of [`VARIABLES`] for a child process. If there is a proxy, `direct` is appended to
/// `NO_PROXY`.
#[must_use]
pub fn variables_for_child(direct: &str) -> BTreeMap<String, String> {
    PROCESS.read().variables_for_child(direct)
}

impl Environment {
    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let value = |name: &str| {
            Some((
                name.to_owned(),
                variable(name).filter(|value| !value.is_empty())?,
            ))
        };
        let mut this = Self {
            variables: VARIABLES.into_iter().filter_map(value).collect(),
            ..Self::default()
        };
        [this.http, this.https] = ["HTTP_PROXY", "HTTPS_PROXY"].map(|name| {
            this.get(name)?
                .parse::<Proxy>()
                .inspect_err(|error| tracing::warn!(%error, "ignoring {name}"))
                .ok()
        });
        this.direct.add(&this.get("NO_PROXY").unwrap_or_default());
        this
    }

    /// The upper-case name takes precedence.
    fn get(&self, name: &str) -> Option<String> {
        self.variables
            .get(name)
            .or_else(|| self.variables.get(&name.to_lowercase()))
            .cloned()
    }

    fn proxy_for(&self, protocol: Protocol, host: &str, port: u16) -> Option<Proxy> {
        let proxy = if protocol == Protocol::Http {
            &self.http
        } else {
            &self.https
        };
        proxy
            .as_ref()
            .filter(|_| !self.direct.matches(host, port))
            .cloned()
    }

    fn variables_for_child(&self, direct: &str) -> BTreeMap<String, String> {
        let mut variables = self.variables.clone();
        if self.http.is_some() || self.https.is_some() {
            let list = self
                .get("NO_PROXY")
                .map_or_else(|| direct.to_owned(), |given| format!("{given},{direct}"));
            variables.extend(["NO_PROXY", "no_proxy"].map(|name| (name.to_owned(), list.clone())));
        }
        variables
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(line: &str) -> Environment {
        Environment::read(|name| {
            line.split(' ')
                .find_map(|word| word.strip_prefix(&format!("{name}=")))
                .map(Into::into)
        })
    }

    #[test]
    fn each_protocol_has_its_variable_and_upper_case_wins() {
        for (line, expected) in [
            ("HTTPS_PROXY=a:1 https_proxy=b:1", ["", "a:1"]),
            (
                "HTTPS_PROXY= https_proxy=socks5://b http_proxy=https://c/",
                ["c:443", "b:1080"],
            ),
            (
                "HTTP_PROXY=user:secret@[fd00::1] ALL_PROXY=b",
                ["[fd00::1]:80", ""],
            ),
            ("HTTP_PROXY=a HTTPS_PROXY=a no_proxy=test", ["", ""]),
            ("HTTPS_PROXY=http://a:port", ["", ""]),
        ] {
            let proxies = [Protocol::Http, Protocol::Https]
                .map(|it| environment(line).proxy_for(it, "x.test", 1));
            assert_eq!(
                proxies.map(|it| it.map(|it| it.to_string()).unwrap_or_default()),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_child_gets_exemptions_only_with_a_proxy() {
        assert!(
            environment("PATH=/bin")
                .variables_for_child(".svc")
                .is_empty()
        );
        assert_eq!(
            environment("https_proxy=a no_proxy=b").variables_for_child(".svc")["NO_PROXY"],
            "b,.svc"
        );
    }
}
