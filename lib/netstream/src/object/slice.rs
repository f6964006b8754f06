//! The entries of EndpointSlices.
//!
//! A server copies fields without interpreting them, so that a node reports invalid ones. A node
//! decodes an entry straight into a [`Slice`].

use std::net::IpAddr;

use bytes::Bytes;
use k8s_openapi::api::discovery::v1 as api;
use kube::ResourceExt as _;
use prost::Message as _;
use skep_netmodel::slice::{
    Address, Conditions, Endpoint, SERVICE_NAME, Slice, TRIGGER_TIME, import_source,
};
use skep_netmodel::{NodeId, WEIGHTS};

use super::{HEADLESS, PROXY_NAME, cut, entry_of, filled, port, restore_identity, short};
use crate::entry::hash;
use crate::v1::{self, Entry, Kind};

/// The bytes of an EndpointSlice's annotation with weights. Nodes do not get a longer one.
#[doc(alias = "limit")]
const WEIGHTS_LEN_MAX: usize = 64 << 10;
/// The address type that the stream leaves out.
const IPV4: &str = "IPv4";

/// The entry of an EndpointSlice. It has no value if the slice names no Service.
pub fn slice_entry(slice: &api::EndpointSlice) -> Entry {
    let annotation = slice.annotations().get(TRIGGER_TIME);
    let time = annotation.and_then(|text| text.parse::<jiff::Timestamp>().ok());
    Entry {
        trigger_time_us: time.map_or(0, |time| time.as_microsecond()),
        ..entry_of(Kind::Slice, &slice.metadata, encode(slice))
    }
}

/// The slice in an entry. For a deletion, it has only a name. `None` if the value is malformed.
pub fn decode_slice(entry: &Entry) -> Option<Slice> {
    let mut slice = match &entry.value {
        Some(value) => decode(v1::Slice::decode(value.clone()).ok()?),
        None => Slice::default(),
    };
    restore_identity(&mut slice.metadata, entry);
    if entry.trigger_time_us != 0 {
        slice.triggered_at = jiff::Timestamp::from_microsecond(entry.trigger_time_us).ok();
    }
    Some(slice)
}

fn encode(slice: &api::EndpointSlice) -> Option<Bytes> {
    let labels = slice.labels();
    let service = labels.get(SERVICE_NAME).filter(|name| !name.is_empty())?;
    let source = import_source(labels);
    let address_type = Some(&slice.address_type).filter(|name| *name != IPV4);
    let weights = slice
        .annotations()
        .get(WEIGHTS)
        .filter(|text| text.len() <= WEIGHTS_LEN_MAX);
    let ports = slice.ports.iter().flatten();
    let ports = ports.filter_map(|it| Some(port(it.name.as_ref(), it.protocol.as_ref(), it.port?)));
    let endpoints = slice.endpoints.iter().flatten().filter_map(encode_endpoint);

    let value = v1::Slice {
        service: service.clone(),
        is_headless: labels.contains_key(HEADLESS) || labels.contains_key(PROXY_NAME),
        address_type: address_type.cloned().unwrap_or_default(),
        ports: ports.collect(),
        endpoints: endpoints.collect(),
        weights: weights.cloned().unwrap_or_default(),
        source_cluster: source.map(|(name, _)| cut(name)).unwrap_or_default(),
        is_remote: source.is_some_and(|(_, is_remote)| is_remote),
    };
    Some(value.encode_to_vec().into())
}

/// `None` for an endpoint that gets no traffic, so that adding one changes no entry.
fn encode_endpoint(endpoint: &api::Endpoint) -> Option<v1::Endpoint> {
    let written = endpoint.conditions.clone().unwrap_or_default();
    let conditions = Conditions::new(written.ready, written.serving, written.terminating);
    if !conditions.ready && !conditions.serving {
        return None;
    }

    let ip = match endpoint
        .addresses
        .first()
        .and_then(|text| text.parse().ok())
    {
        Some(IpAddr::V4(ip)) => Bytes::copy_from_slice(&ip.octets()),
        Some(IpAddr::V6(ip)) => Bytes::copy_from_slice(&ip.octets()),
        None => Bytes::new(),
    };
    let other_addresses = endpoint.addresses.iter().skip(usize::from(!ip.is_empty()));
    let hints = endpoint.hints.clone().unwrap_or_default();

    Some(v1::Endpoint {
        addresses: other_addresses.map(cut).collect(),
        ip,
        // Readers take an absent `ready` as true, and then ignore `serving`.
        ready: written.ready.filter(|_| !conditions.ready),
        serving: written.serving.filter(|_| !conditions.ready),
        terminating: conditions.terminating,
        node: endpoint.node_name.as_ref().map_or(0, hash),
        hostname: endpoint.hostname.as_ref().map(cut).unwrap_or_default(),
        for_zones: short(hints.for_zones.into_iter().flatten().map(|zone| zone.name)),
        for_nodes: short(hints.for_nodes.into_iter().flatten().map(|node| node.name)),
    })
}

fn decode(value: v1::Slice) -> Slice {
    let mut slice = Slice::new(filled(value.address_type).as_deref().unwrap_or(IPV4));
    slice.service = filled(value.service);
    slice.skips_proxy = value.is_headless;
    slice.source_cluster = filled(value.source_cluster).map(Into::into);
    slice.is_remote = value.is_remote;

    slice.set_ports(value.ports.iter().map(|port| {
        let protocol = Some(port.protocol.as_str()).filter(|name| !name.is_empty());
        (Some(port.name.as_str()), protocol, Some(port.number))
    }));
    let endpoints = value.endpoints.into_iter().filter_map(decode_endpoint);
    slice.set_endpoints(endpoints.collect(), &value.weights);
    slice
}

fn decode_endpoint(value: v1::Endpoint) -> Option<Endpoint> {
    let v4 = <[u8; 4]>::try_from(&*value.ip).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(&*value.ip).map(IpAddr::from));
    let others = value.addresses.iter().map(|text| Address::decode(text));
    let bare = Endpoint::new(ip.map(Address::Ip).into_iter().chain(others))?;

    Some(Endpoint {
        conditions: Conditions::new(value.ready, value.serving, Some(value.terminating)),
        node: NodeId::from_hash(value.node),
        hostname: filled(value.hostname).map(Into::into),
        for_zones: value.for_zones.into(),
        for_nodes: value.for_nodes.into(),
        ..bare
    })
}
