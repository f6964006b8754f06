//! The downward API: fields of the pod and resources of its containers, as text.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceFieldSelector, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use regex_syntax::hir::{Class, Hir, HirKind};

use super::Error;
use crate::config::HUGE_PAGES;
use crate::quantity;

/// The properties of the node that pods can read.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    /// The primary address first.
    pub(crate) ips: Vec<IpAddr>,
    /// Used in place of limits that a container does not set.
    pub(crate) allocatable: BTreeMap<String, Quantity>,
}

/// The value of a `fieldRef`, for an environment variable or a downward API file.
pub(crate) fn field(pod: &Pod, node: &NodeInfo, path: &str) -> Result<String, Error> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    let status = pod.status.as_ref();
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    if let Some((map, key)) = path
        .strip_suffix("']")
        .and_then(|path| path.split_once("['"))
    {
        let map = match map {
            "metadata.labels" => &meta.labels,
            "metadata.annotations" => &meta.annotations,
            _ => return Err(Error::Field(path.to_owned())),
        };
        return Ok(map
            .as_ref()
            .and_then(|map| map.get(key))
            .cloned()
            .unwrap_or_default());
    }
    let ips = || -> Vec<String> {
        status
            .and_then(|status| status.pod_ips.as_ref())
            .into_iter()
            .flatten()
            .map(|ip| ip.ip.clone())
            .collect()
    };
    Ok(match path {
        "metadata.name" => text(&meta.name),
        "metadata.namespace" => text(&meta.namespace),
        "metadata.uid" => text(&meta.uid),
        "metadata.labels" => format_map(meta.labels.as_ref()),
        "metadata.annotations" => format_map(meta.annotations.as_ref()),
        "spec.nodeName" => spec
            .and_then(|spec| spec.node_name.clone())
            .unwrap_or_default(),
        "spec.serviceAccountName" => spec
            .and_then(|spec| spec.service_account_name.clone())
            .unwrap_or_default(),
        "status.hostIP" => node
            .ips
            .first()
            .map(ToString::to_string)
            .unwrap_or_default(),
        "status.hostIPs" => node
            .ips
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(","),
        "status.podIP" => ips().into_iter().next().unwrap_or_default(),
        "status.podIPs" => ips().join(","),
        _ => return Err(Error::Field(path.to_owned())),
    })
}

/// Formats labels or annotations as lines of `key="value"`.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<String> = map
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", quote(value)))
        .collect();
    lines.join("\n")
}

/// Quotes text as Go's `strconv.Quote`, whose escapes readers of these files expect.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' | '\n' | '\r' | '\t' => quoted.extend(c.escape_default()),
            '\x07' => quoted.push_str("\\a"),
            '\x08' => quoted.push_str("\\b"),
            '\x0b' => quoted.push_str("\\v"),
            '\x0c' => quoted.push_str("\\f"),
            _ if c.is_ascii_control() => quoted.push_str(&format!("\\x{:02x}", u32::from(c))),
            _ if c.is_ascii() || is_printable(c) => quoted.push(c),
            ..='\u{ffff}' => quoted.push_str(&format!("\\u{:04x}", u32::from(c))),
            _ => quoted.push_str(&format!("\\U{:08x}", u32::from(c))),
        }
    }
    quoted.push('"');
    quoted
}

/// Go's `unicode.IsPrint`, apart from the space. What Rust escapes changes with its releases.
fn is_printable(c: char) -> bool {
    static PRINTABLE: LazyLock<Hir> = LazyLock::new(|| {
        regex_syntax::parse(r"[\pL\pM\pN\pP\pS]").expect("these are general categories")
    });
    let HirKind::Class(Class::Unicode(class)) = PRINTABLE.kind() else {
        return false;
    };
    let ranges = class.ranges();
    let next = ranges.get(ranges.partition_point(|range| range.end() < c));
    next.is_some_and(|range| range.start() <= c)
}

/// The value of a `resourceFieldRef`, divided by its divisor and rounded up.
pub(crate) fn resource(
    pod: &Pod,
    own: &Container,
    node: &NodeInfo,
    reference: &ResourceFieldSelector,
) -> Result<String, Error> {
    let spec = pod.spec.as_ref();
    let all = spec.map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    });
    let container = match reference
        .container_name
        .as_deref()
        .filter(|name| !name.is_empty())
    {
        None => own,
        Some(name) => all
            .into_iter()
            .flatten()
            .find(|container| container.name == name)
            .ok_or_else(|| Error::Container(name.to_owned()))?,
    };
    let unsupported = || Error::Resource(reference.resource.clone());
    let (kind, name) = reference.resource.split_once('.').ok_or_else(unsupported)?;
    // Only this resource is copied: a pod can have thousands, and as many references.
    let only = |all: &ResourceRequirements| {
        let only = |list: &Option<BTreeMap<String, Quantity>>| {
            Some([(name.to_owned(), list.as_ref()?.get(name)?.clone())].into())
        };
        ResourceRequirements {
            limits: only(&all.limits),
            requests: only(&all.requests),
            claims: None,
        }
    };
    let of_pod = spec.and_then(|spec| spec.resources.as_ref()).map(only);
    let own = container.resources.as_ref().map(only);
    let resources = crate::config::inherit(of_pod.as_ref(), own.as_ref());
    let value = match kind {
        "limits" => {
            let own = resources.limits.and_then(|map| map.get(name).cloned());
            // Without a limit, a container gets no huge pages.
            let of_node = || {
                node.allocatable
                    .get(name)
                    .filter(|_| !name.starts_with(HUGE_PAGES))
                    .cloned()
            };
            own.filter(|limit| quantity::milli(limit) != Some(0))
                .or_else(of_node)
        }
        "requests" => resources.requests.and_then(|map| map.get(name).cloned()),
        _ => return Err(unsupported()),
    };
    let value = value.unwrap_or_else(|| Quantity("0".to_owned()));
    let divisor = reference
        .divisor
        .clone()
        .filter(|divisor| quantity::milli(divisor) != Some(0));
    let divisor = divisor.unwrap_or_else(|| Quantity("1".to_owned()));
    let (value, divisor) = if name == "cpu" {
        (quantity::milli(&value), quantity::milli(&divisor))
    } else {
        (quantity::whole(&value), quantity::whole(&divisor))
    };
    match (value, divisor) {
        (Some(value), Some(divisor)) if divisor > 0 => {
            Ok((value / divisor + i64::from(value % divisor != 0)).to_string())
        }
        _ => Err(unsupported()),
    }
}
