//! The fields of Services and EndpointSlices that determine DNS records.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::rr::Name;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

/// The label that names the Service of a slice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The records of a Service without its endpoints.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Records {
    ClusterIp {
        addresses: Vec<IpAddr>,
        ports: Vec<Port>,
    },
    /// All records follow from the endpoints.
    Headless,
    /// `None` if the external name cannot be a domain name.
    ExternalName(Option<Name>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Port {
    /// Empty if the port has no name.
    pub(super) name: Box<str>,
    /// In lower case.
    pub(super) protocol: Box<str>,
    pub(super) number: u16,
}

/// The ready endpoints of a slice.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slice {
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) ports: Vec<Port>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) address: IpAddr,
    hostname: Option<Box<str>>,
}

impl Records {
    pub(super) fn of(service: &Service) -> Self {
        let Some(spec) = &service.spec else { return Self::Headless };
        if spec.type_.as_deref() == Some("ExternalName") {
            let name = spec.external_name.as_deref().filter(|name| name.parse::<IpAddr>().is_err());
            let target = name.and_then(|name| Name::from_ascii(name).ok());
            return Self::ExternalName(target.map(|mut name| {
                name.set_fqdn(true);
                name
            }));
        }
        let listed = spec.cluster_ips.as_deref().filter(|ips| !ips.is_empty());
        let texts = listed.unwrap_or(spec.cluster_ip.as_slice());
        let addresses: Vec<IpAddr> = texts.iter().filter_map(|text| text.parse().ok()).collect();
        if addresses.is_empty() {
            return Self::Headless;
        }
        let ports = spec.ports.iter().flatten();
        let ports = ports.filter_map(|port| Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port));
        Self::ClusterIp { addresses, ports: ports.collect() }
    }

    pub(super) fn cluster_ips(&self) -> &[IpAddr] {
        match self {
            Self::ClusterIp { addresses, .. } => addresses,
            Self::Headless | Self::ExternalName(_) => &[],
        }
    }
}

impl Port {
    fn new(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<Self> {
        Some(Self {
            name: name.unwrap_or_default().to_ascii_lowercase().into(),
            protocol: protocol.unwrap_or("TCP").to_ascii_lowercase().into(),
            number: u16::try_from(number).ok()?,
        })
    }
}

/// The Service that a slice belongs to.
pub(super) fn service_of(slice: &EndpointSlice) -> Option<&str> {
    slice.metadata.labels.as_ref()?.get(SERVICE_NAME).map(String::as_str).filter(|name| !name.is_empty())
}

impl Slice {
    /// `None` if its endpoints have no IP addresses.
    pub(super) fn of(slice: &EndpointSlice) -> Option<Self> {
        if !matches!(slice.address_type.as_str(), "IPv4" | "IPv6") {
            return None;
        }
        let ready = slice.endpoints.iter().flatten().filter(|endpoint| {
            // A missing condition counts as true. Services can publish endpoints that are not
            // ready: then they have this condition too.
            endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
        });
        // The addresses of an endpoint are equivalent, and only the first is used.
        let endpoints = ready.filter_map(|endpoint| {
            let address = endpoint.addresses.first()?.parse().ok()?;
            let hostname = endpoint.hostname.as_deref().filter(|hostname| !hostname.is_empty());
            Some(Endpoint { address, hostname: hostname.map(|hostname| hostname.to_ascii_lowercase().into()) })
        });
        let ports = slice.ports.iter().flatten();
        let ports = ports.filter_map(|port| Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port?));
        Some(Self { endpoints: endpoints.collect(), ports: ports.collect() })
    }

    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let distinct: BTreeSet<IpAddr> = self.endpoints.iter().map(|endpoint| endpoint.address).collect();
        distinct.into_iter().collect()
    }
}

impl Endpoint {
    /// Whether [`Endpoint::label`] is `label`. `address` is [`undashed`] of the label.
    pub(super) fn has_label(&self, label: &str, address: Option<IpAddr>) -> bool {
        match &self.hostname {
            Some(hostname) => **hostname == *label,
            None => address == Some(self.address) && dashed(self.address) == label,
        }
    }

    /// Its label below the Service's name: its host name, or else its address with dashes.
    pub(super) fn label(&self) -> String {
        match &self.hostname {
            Some(hostname) => hostname.to_string(),
            None => dashed(self.address),
        }
    }
}

/// An address as a label: `10-42-0-5`, or `fd00-42--5`. A label cannot begin or end with a dash.
fn dashed(address: IpAddr) -> String {
    let mut text = address.to_string().replace(['.', ':'], "-");
    if text.starts_with('-') {
        text.insert(0, '0');
    }
    if text.ends_with('-') {
        text.push('0');
    }
    text
}

/// The address in a label that [`dashed`] has made.
pub(super) fn undashed(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse().map(IpAddr::V6)).ok()
}
