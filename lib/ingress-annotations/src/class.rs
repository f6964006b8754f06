//! The settings of an IngressClass for its Ingresses. They stand for those defaults of
//! ingress-nginx that restrict requests, so all are off unless they are set (ADR 338).

use std::collections::BTreeMap;

use crate::nginx::{Annotations, NGINX, Verdict};
use crate::own::get;
use crate::value::{Parsed, boolean, seconds, size, text};

/// The annotation for the `Strict-Transport-Security` header, and the value of ingress-nginx.
pub const HSTS: (&str, &str) = (
    "ingress.skep.io/hsts",
    "max-age=31536000; includeSubDomains",
);

struct Reader<'a> {
    all: &'a BTreeMap<String, String>,
    errors: Vec<String>,
}

impl Reader<'_> {
    fn get<T>(&mut self, name: &str, parse: fn(&str) -> Parsed<T>) -> Option<T> {
        get(self.all, name, |value| parse(value).map(Some))
            .map_err(|why| self.errors.push(why))
            .ok()?
    }
}

impl Annotations {
    /// Fills in what the Ingress leaves unset from the annotations of its class. Returns an error
    /// for each of those that is invalid.
    pub fn inherit(&mut self, class: &BTreeMap<String, String>) -> Vec<String> {
        let policy = &mut self.policy;
        let mut class = Reader {
            all: class,
            errors: Vec::new(),
        };
        policy.hsts = class.get("hsts", hsts);
        policy.drops_underscores =
            class.get("enable-underscores-in-headers", boolean) == Some(false);
        policy.connect_timeout = policy
            .connect_timeout
            .or(class.get("proxy-connect-timeout", seconds));
        policy.send_timeout = policy
            .send_timeout
            .or(class.get("proxy-send-timeout", seconds));
        policy.read_timeout = policy
            .read_timeout
            .or(class.get("proxy-read-timeout", seconds));
        // The policy does not tell the size 0 from a missing annotation.
        let own = format!("{NGINX}proxy-body-size");
        if !self
            .findings
            .iter()
            .any(|finding| finding.annotation == own && finding.verdict == Verdict::Served)
        {
            policy.body_bytes_max = class
                .get("proxy-body-size", size)
                .filter(|bytes| *bytes > 0);
        }
        class.errors
    }
}

fn hsts(value: &str) -> Parsed<String> {
    let age = value
        .strip_prefix("max-age=")
        .and_then(|rest| rest.split(';').next()?.parse::<u32>().ok());
    age.ok_or_else(|| format!("must be a value such as {:?}", HSTS.1))
        .and_then(|_| text(value))
}
