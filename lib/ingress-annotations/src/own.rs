//! Skep's own annotations.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::policy::Limits;
use crate::value::{Parsed, boolean, number, ranges};

const PREFIX: &str = "ingress.skep.io/";

/// The settings of a Gateway's ports, or those of all Ingresses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Edge {
    /// Peers whose statements about the client are believed.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether those peers send the PROXY protocol, instead of `X-Forwarded-For`.
    pub proxy_protocol: bool,
    /// Whether each request is logged.
    pub access_log: bool,
}

pub(crate) fn get<T: Default>(
    all: &BTreeMap<String, String>,
    name: &str,
    parse: impl Fn(&str) -> Parsed<T>,
) -> Parsed<T> {
    let parsed = all
        .get(&format!("{PREFIX}{name}"))
        .map(|value| parse(value.trim()))
        .transpose();
    parsed
        .map(Option::unwrap_or_default)
        .map_err(|why| format!("metadata.annotations[{PREFIX}{name}]: {why}"))
}

impl Edge {
    /// Parses the annotations of a Gateway or an IngressClass.
    ///
    /// # Errors
    /// One is invalid. The message names it.
    pub fn parse(all: &BTreeMap<String, String>) -> Parsed<Self> {
        let trusted_proxies = get(all, "trusted-proxies", ranges)?;
        let proxy_protocol = get(all, "proxy-protocol", |value| match boolean(value)? {
            true if trusted_proxies.is_empty() => Err(format!("needs {PREFIX}trusted-proxies")),
            is_on => Ok(is_on),
        })?;
        Ok(Self {
            trusted_proxies,
            proxy_protocol,
            access_log: get(all, "access-log", boolean)?,
        })
    }
}

impl Limits {
    /// Parses the annotations of an HTTPRoute or a GRPCRoute.
    ///
    /// # Errors
    /// One is invalid. The message names it.
    pub fn parse(all: &BTreeMap<String, String>) -> Parsed<Self> {
        let per_second = get(all, "limit-rps", number(0..=1_000_000))?;
        let concurrent = get(all, "limit-connections", number(0..=1_000_000))?;
        if per_second == 0 && concurrent == 0 {
            return Ok(Self::default());
        }
        Ok(Self {
            per_second,
            concurrent,
            burst_multiplier: 5,
            status: 429,
            ..Self::default()
        })
    }
}
