//! The fields of Services and EndpointSlices that determine DNS records.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use serde::{Deserialize, Serialize};
use skep_netmodel::slice::{self, AddressType};

/// The records of a Service without its endpoints.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Records {
    /// The cluster IPs, as endpoints with the Service's ports.
    ClusterIp(Slice),
    /// All records follow from the endpoints.
    Headless,
    ExternalName(Box<str>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Port {
    /// Empty if the port has no name.
    pub(super) name: Box<str>,
    /// In lower case.
    pub(super) protocol: Box<str>,
    pub(super) number: u16,
}

/// The ready endpoints of a slice.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Slice {
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) ports: Vec<Port>,
    /// The first endpoint, if the slice has domain names instead of IP addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) alias: Option<Box<str>>,
    /// The cluster from which it is imported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cluster: Option<Box<str>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Endpoint {
    pub(super) address: IpAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    hostname: Option<Box<str>>,
}

impl Records {
    pub(super) fn of(service: &Service) -> Self {
        let Some(spec) = &service.spec else {
            return Self::Headless;
        };
        if spec.type_.as_deref() == Some("ExternalName") {
            return Self::ExternalName(spec.external_name.as_deref().unwrap_or_default().into());
        }

        // Older clients set only `clusterIP`. Its value `None` fails to parse.
        let listed = spec.cluster_ips.as_deref().filter(|ips| !ips.is_empty());
        let texts = listed.unwrap_or(spec.cluster_ip.as_slice());
        let addresses = texts.iter().filter_map(|text| text.parse().ok());
        let endpoints: Vec<Endpoint> = addresses
            .map(|address| Endpoint {
                address,
                hostname: None,
            })
            .collect();
        if endpoints.is_empty() {
            return Self::Headless;
        }

        let ports = spec.ports.iter().flatten();
        let ports = ports.filter_map(|port| {
            Port::new(port.name.as_deref(), port.protocol.as_deref(), port.port)
        });
        Self::ClusterIp(Slice {
            endpoints,
            ports: ports.collect(),
            alias: None,
            cluster: None,
        })
    }

    pub(super) fn cluster_ips(&self) -> Vec<IpAddr> {
        match self {
            Self::ClusterIp(own) => own.addresses(),
            Self::Headless | Self::ExternalName(_) => Vec::new(),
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

impl Slice {
    /// Selects what CoreDNS publishes: all addresses of the ready endpoints. That includes pods
    /// that are not ready if their Service has `publishNotReadyAddresses`.
    pub(super) fn of(slice: &slice::Slice) -> Self {
        // A name has only one CNAME record.
        if slice.address_type() == Some(AddressType::Fqdn) {
            let first = slice.ready().next();
            return Self {
                endpoints: Vec::new(),
                ports: Vec::new(),
                alias: first.map(|endpoint| endpoint.address.to_string().into()),
                cluster: None,
            };
        }

        let endpoints = slice.ready().flat_map(|endpoint| {
            let hostname = endpoint.hostname.as_deref();
            endpoint.ips().map(move |address| Endpoint {
                address,
                hostname: hostname.map(|name| name.to_ascii_lowercase().into()),
            })
        });
        let ports = slice.published_ports().iter().filter_map(|port| {
            Port::new(
                Some(&port.name),
                Some(port.protocol.name()),
                port.number.into(),
            )
        });
        Self {
            endpoints: endpoints.collect(),
            ports: ports.collect(),
            alias: None,
            cluster: slice.source_cluster.clone(),
        }
    }

    /// The addresses that get a PTR record. Those of an imported slice have their own cluster's.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        if self.cluster.is_some() {
            return Vec::new();
        }
        let distinct: BTreeSet<IpAddr> = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.address)
            .collect();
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
    v4.or_else(|_| label.replace('-', ":").parse().map(IpAddr::V6))
        .ok()
}
