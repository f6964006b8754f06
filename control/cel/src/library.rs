//! The functions that Kubernetes adds to CEL: quantities, addresses, URLs, versions and formats.

use std::cmp::Ordering;
use std::net::IpAddr;
use std::rc::Rc;

use ipnet::IpNet;
use semver::Version;
use skep_kubernetes::Quantity;

use crate::eval::{Evaluation, Result, error, no_overload};
use crate::url::Url;
use crate::value::Val;
use crate::{format, url};

/// Parses an address. IPv4 addresses in IPv6 form are refused.
pub(super) fn address(text: &str) -> Result<IpAddr> {
    match text.parse() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => error(format!(
            "IPv4-mapped IPv6 address \"{text}\" is not allowed"
        )),
        Ok(address) => Ok(address),
        Err(_) => error(format!(
            "IP Address \"{text}\" parse error during conversion from string"
        )),
    }
}

fn cidr(text: &str) -> Option<IpNet> {
    let (network, bits) = text.split_once('/')?;
    let is_plain = bits.len() < 2 || bits.starts_with(|c: char| ('1'..='9').contains(&c));
    IpNet::new(
        address(network).ok()?,
        bits.parse().ok().filter(|_| is_plain)?,
    )
    .ok()
}

/// A version without `v` and leading zeros, and with three numbers.
fn normalized(text: &str) -> String {
    let parts = text.strip_prefix('v').unwrap_or(text).splitn(3, '.');
    let mut parts: Vec<String> = parts
        .map(|part| match part.trim_start_matches('0') {
            _ if part.len() < 2 => part.to_owned(),
            rest if rest.starts_with(|c: char| c.is_ascii_digit()) => rest.to_owned(),
            rest => format!("0{rest}"),
        })
        .collect();
    parts.resize(parts.len().max(3), "0".to_owned());
    parts.join(".")
}

pub(super) fn function<'a>(
    run: &mut Evaluation<'a>,
    name: &str,
    args: &[Val<'a>],
) -> Result<Val<'a>> {
    let [Val::Text(text), rest @ ..] = args else {
        return match (name, args) {
            ("string", [value]) => Ok(Val::text(crate::text::display(value))),
            _ => no_overload(),
        };
    };
    run.spend(1 + text.len() / 10)?;
    let version = || match rest {
        [Val::Bool(true)] => Version::parse(&normalized(text)),
        _ => Version::parse(text),
    };
    Ok(match name {
        "quantity" => match text.parse() {
            Ok(quantity) => Val::Quantity(quantity),
            Err(why) => return error::<Val<'a>>(format!("{why}")),
        },
        "isQuantity" => Val::Bool(text.parse::<Quantity>().is_ok()),
        "ip" => Val::Ip(address(text)?),
        "isIP" => Val::Bool(address(text).is_ok()),
        "cidr" => match cidr(text) {
            Some(network) => Val::Cidr(network),
            None => {
                return error(format!(
                    "network address parse error during conversion from string: \"{text}\""
                ));
            }
        },
        "isCIDR" => Val::Bool(cidr(text).is_some()),
        "url" => match Url::new(text) {
            Ok(url) => Val::Url(Rc::new(url)),
            Err(why) => {
                return error(format!(
                    "URL parse error during conversion from string: {why}"
                ));
            }
        },
        "isURL" => Val::Bool(url::check(text).is_ok()),
        "semver" => match version() {
            Ok(version) => Val::Semver(Rc::new(version)),
            Err(_) => {
                return error(format!(
                    "semver parse error during conversion from string: \"{text}\""
                ));
            }
        },
        "isSemver" => Val::Bool(version().is_ok()),
        _ => return no_overload(),
    })
}

/// Evaluates `format.dns1123Label()`, `format.named("uuid")` and the like.
pub(super) fn format<'a>(name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    const NAMES: [&str; 14] = [
        "dns1123Label",
        "dns1123Subdomain",
        "dns1035Label",
        "qualifiedName",
        "dns1123LabelPrefix",
        "dns1123SubdomainPrefix",
        "dns1035LabelPrefix",
        "labelValue",
        "uri",
        "uuid",
        "byte",
        "date",
        "datetime",
        "duration",
    ];
    match (name, args) {
        ("named", [Val::Text(name)]) => Ok(match NAMES.contains(&&**name) {
            true => Val::some(Val::Format(name.as_ref().into())),
            false => Val::Optional(None),
        }),
        (name, []) if NAMES.contains(&name) => Ok(Val::Format(name.into())),
        _ => no_overload(),
    }
}

fn errors(format: &str, text: &str) -> Vec<String> {
    let prefix = text.strip_suffix('-').unwrap_or(text);
    match format {
        "dns1123Label" => skep_registry::dns1123_label(text),
        "dns1123Subdomain" => skep_registry::dns1123_subdomain(text),
        "dns1035Label" => skep_registry::dns1035_label(text),
        "dns1123LabelPrefix" => skep_registry::dns1123_label(prefix),
        "dns1123SubdomainPrefix" => skep_registry::dns1123_subdomain(prefix),
        "dns1035LabelPrefix" => skep_registry::dns1035_label(prefix),
        "qualifiedName" => skep_registry::qualified_name(text),
        "labelValue" if text.is_empty() => Vec::new(),
        // A label's value has the rules of a key without a prefix.
        "labelValue" if text.contains('/') => vec!["a valid label must not contain '/'".to_owned()],
        "labelValue" => skep_registry::qualified_name(text),
        "uri" => url::check(text).err().into_iter().collect(),
        other if format::matches(text, other) => Vec::new(),
        "uuid" => vec!["does not match the UUID format".to_owned()],
        "byte" => vec!["invalid base64".to_owned()],
        other => vec![format!("invalid {other}")],
    }
}

/// Evaluates methods of the added types.
pub(super) fn method<'a>(target: &Val<'a>, name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    match target {
        Val::Quantity(quantity) => of_quantity(*quantity, name, args),
        Val::Ip(address) => of_ip(*address, name, args),
        Val::Cidr(network) => of_cidr(network, name, args),
        Val::Url(url) => of_url(url, name, args),
        Val::Semver(version) => of_semver(version, name, args),
        Val::Format(format) => match (name, args) {
            ("validate", [Val::Text(text)]) => {
                let errors = errors(format, text);
                Ok(match errors.is_empty() {
                    true => Val::Optional(None),
                    false => Val::some(Val::list(errors.into_iter().map(Val::text).collect())),
                })
            }
            _ => no_overload(),
        },
        _ => no_overload(),
    }
}

fn ordered<'a>(name: &str, order: Ordering) -> Result<Val<'a>> {
    Ok(match name {
        "isGreaterThan" => Val::Bool(order.is_gt()),
        "isLessThan" => Val::Bool(order.is_lt()),
        "compareTo" => Val::Int(order as i64),
        _ => return no_overload(),
    })
}

fn of_quantity<'a>(quantity: Quantity, name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    // `asApproximateFloat` need not be exact.
    let rough = || quantity.millis() as f64 / 1000.0;
    let other = match args {
        [Val::Quantity(other)] => Some(*other),
        [Val::Int(other)] => Some(Quantity::from_value(*other)),
        [] => None,
        _ => return no_overload(),
    };
    match (name, other) {
        ("sign", None) => Ok(Val::Int(quantity.cmp(&Quantity::ZERO) as i64)),
        ("isInteger", None) => Ok(Val::Bool(quantity.is_whole())),
        ("asInteger", None) if quantity.is_whole() => Ok(Val::Int(quantity.value())),
        ("asInteger", None) => error("cannot convert value to integer"),
        ("asApproximateFloat", None) => Ok(Val::Double(rough())),
        ("add", Some(other)) => Ok(Val::Quantity(quantity + other)),
        ("sub", Some(other)) => Ok(Val::Quantity(quantity - other)),
        (_, Some(other)) => ordered(name, quantity.cmp(&other)),
        _ => no_overload(),
    }
}

fn of_ip<'a>(address: IpAddr, name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    let bool = |value| Ok(Val::Bool(value));
    match (name, args) {
        ("family", []) => Ok(Val::Int(if address.is_ipv4() { 4 } else { 6 })),
        ("isUnspecified", []) => bool(address.is_unspecified()),
        ("isLoopback", []) => bool(address.is_loopback()),
        ("isLinkLocalUnicast", []) => bool(link_local(address)),
        ("isLinkLocalMulticast", []) => bool(match address {
            IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
            IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
        }),
        ("isGlobalUnicast", []) => bool(
            !address.is_unspecified()
                && !address.is_loopback()
                && !address.is_multicast()
                && !link_local(address)
                && address != IpAddr::from([255, 255, 255, 255]),
        ),
        _ => no_overload(),
    }
}

fn link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn of_cidr<'a>(network: &IpNet, name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    match (name, args) {
        ("ip", []) => Ok(Val::Ip(network.addr())),
        ("prefixLength", []) => Ok(Val::Int(network.prefix_len().into())),
        ("masked", []) => Ok(Val::Cidr(network.trunc())),
        ("containsIP", [Val::Ip(address)]) => Ok(Val::Bool(network.contains(address))),
        ("containsIP", [Val::Text(text)]) => Ok(Val::Bool(network.contains(&address(text)?))),
        ("containsCIDR", [Val::Cidr(other)]) => Ok(Val::Bool(network.contains(other))),
        ("containsCIDR", [Val::Text(text)]) => match cidr(text) {
            Some(other) => Ok(Val::Bool(network.contains(&other))),
            None => error("network address parse error during conversion from string"),
        },
        _ => no_overload(),
    }
}

fn of_url<'a>(url: &Url, name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    let texts = |values: Vec<String>| Val::list(values.into_iter().map(Val::text).collect());
    Ok(match (name, args) {
        ("getScheme", []) => Val::text(url.scheme.as_str()),
        ("getHost", []) => Val::text(url.host.as_str()),
        ("getHostname", []) => Val::text(url.host_and_port().0),
        ("getPort", []) => Val::text(url.host_and_port().1),
        ("getEscapedPath", []) => Val::text(url.path.as_str()),
        ("getQuery", []) => {
            let values = url
                .query()
                .into_iter()
                .map(|(key, values)| (Val::text(key), texts(values)));
            Val::Map(Rc::new(values.collect()))
        }
        _ => return no_overload(),
    })
}

fn of_semver<'a>(version: &Version, name: &str, args: &[Val<'a>]) -> Result<Val<'a>> {
    let int = |number: u64| Ok(Val::Int(i64::try_from(number).unwrap_or(i64::MAX)));
    match (name, args) {
        ("major", []) => int(version.major),
        ("minor", []) => int(version.minor),
        ("patch", []) => int(version.patch),
        (_, [Val::Semver(other)]) => ordered(name, version.cmp_precedence(other)),
        _ => no_overload(),
    }
}
