//! The addresses that lead into the cluster, from Nodes and Services.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use skep_httproute::NAMESPACE;
use skep_netstream::Streamed;
use skep_netstream::v1::Kind;
use skep_proxy::{ClusterAddress, Input};

#[derive(Default)]
pub(crate) struct Addresses {
    /// By kind, namespace and name.
    objects: HashMap<(Kind, Option<String>, String), Vec<ClusterAddress>>,
    /// How often each address is in `objects`.
    users: HashMap<ClusterAddress, usize>,
    changed: HashSet<ClusterAddress>,
}

impl Addresses {
    /// The result is consistent only at the end of an update.
    pub(crate) fn observe<K: Streamed>(
        &mut self,
        event: Event<Arc<K>>,
        of: fn(&K) -> Vec<ClusterAddress>,
    ) {
        let key = |object: &K| (K::STREAM_KIND, object.namespace(), object.name_any());
        let former = match event {
            // A new list follows, and adds the objects that still exist.
            Event::Init => self
                .objects
                .extract_if(|key, _| key.0 == K::STREAM_KIND)
                .flat_map(|it| it.1)
                .collect(),
            Event::Apply(object) | Event::InitApply(object) => {
                let addresses = of(&object);
                for address in &addresses {
                    let users = self.users.entry(*address).or_default();
                    if *users == 0 {
                        self.changed.insert(*address);
                    }
                    *users += 1;
                }
                self.objects
                    .insert(key(&object), addresses)
                    .unwrap_or_default()
            }
            Event::Delete(object) => self.objects.remove(&key(&object)).unwrap_or_default(),
            Event::InitDone => Vec::new(),
        };

        // The new addresses were counted first, so one that stays never reaches zero users.
        for address in former {
            match self.users.remove(&address) {
                Some(users @ 2..) => {
                    self.users.insert(address, users - 1);
                }
                _ => {
                    self.changed.insert(address);
                }
            }
        }
    }

    /// Makes all addresses count as changed, for a new process.
    pub(crate) fn resend(&mut self) {
        self.changed = self.users.keys().copied().collect();
    }

    /// The changes since the last call.
    pub(crate) fn take_changed(&mut self) -> impl Iterator<Item = Input> {
        std::mem::take(&mut self.changed)
            .into_iter()
            .map(|it| Input::Address(it, self.users.contains_key(&it)))
    }
}

pub(crate) fn of_node(node: &Node) -> Vec<ClusterAddress> {
    let pods = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let pods = pods.filter_map(|cidr| Some(cidr.parse::<ipnet::IpNet>().ok()?.trunc()));

    let own = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    let own = own.filter_map(|it| ip(&it.address));
    // A Node does not report its prefix length, so the usual one is assumed.
    let subnets = own
        .clone()
        .filter_map(|ip| ipnet::IpNet::new(ip, if ip.is_ipv4() { 24 } else { 64 }).ok());
    let subnets = subnets.map(|subnet| ClusterAddress::NodeSubnet(subnet.trunc()));

    pods.chain(own.map(Into::into))
        .map(ClusterAddress::Range)
        .chain(subnets)
        .collect()
}

pub(crate) fn of_service(service: &Service) -> Vec<ClusterAddress> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };

    let balancers = service
        .status
        .iter()
        .flat_map(|it| &it.load_balancer)
        .flat_map(|it| it.ingress.iter().flatten());
    let is_ingress = service.metadata.namespace.as_deref() == Some(NAMESPACE);
    // The external IPs of tenants do not apply to the proxy, and must not block their real owners.
    let listed = spec
        .cluster_ips
        .iter()
        .chain(spec.external_ips.iter().filter(|_| is_ingress))
        .flatten();
    let texts = listed
        .chain(&spec.cluster_ip)
        .chain(balancers.flat_map(|it| &it.ip));
    let ips = Vec::from_iter(texts.filter_map(|text| ip(text)));

    let ports = || spec.ports.iter().flatten();
    let node_ports = ports().filter_map(|port| port.node_port?.try_into().ok());
    let mut all = Vec::from_iter(ips.iter().map(|ip| ClusterAddress::Range((*ip).into())));
    all.extend(node_ports.map(ClusterAddress::NodePort));

    if is_ingress {
        for port in ports().filter_map(|port| port.port.try_into().ok()) {
            all.extend(
                ips.iter()
                    .map(|ip| ClusterAddress::Ingress(SocketAddr::new(*ip, port))),
            );
        }
    }
    all
}

fn ip(text: &str) -> Option<IpAddr> {
    // An IPv4-mapped address reaches the same host as its IPv4 form.
    Some(text.parse::<IpAddr>().ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn changes(addresses: &mut Addresses) -> String {
        let mut all = Vec::from_iter(
            addresses
                .take_changed()
                .map(|it| format!("{it:?}").replace("Address", "")),
        );
        all.sort();
        all.concat()
    }

    #[test]
    fn an_address_is_internal_while_any_object_has_it() {
        let mut addresses = Addresses::default();
        let node = json!({"metadata": {"name": "n"}, "spec": {"podCIDRs": ["10.1.0.0/24"]},
            "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]}});
        addresses.observe(Event::Apply(from_value(node).unwrap()), of_node);
        assert_eq!(
            changes(&mut addresses),
            "(NodeSubnet(10.0.0.0/24), true)(Range(10.0.0.1/32), true)(Range(10.1.0.0/24), true)"
        );
        let service = json!({
            "metadata": {"namespace": "a", "name": "web"},
            "spec": {
                "clusterIP": "10.2.0.1",
                "externalIPs": ["10.4.0.1"],
                "ports": [{"port": 80, "nodePort": 30080}],
            },
            "status": {"loadBalancer": {"ingress": [{"ip": "10.3.0.1"}, {"ip": "10.0.0.1"}]}},
        });
        let mut service: Service = from_value(service).unwrap();
        addresses.observe(Event::Apply(service.clone().into()), of_service);
        let added = "(NodePort(30080), true)(Range(10.2.0.1/32), true)(Range(10.3.0.1/32), true)";
        assert_eq!(changes(&mut addresses), added);
        addresses.observe(Event::Init, of_service);
        assert_eq!(changes(&mut addresses), added.replace("true", "false"));
        service.metadata.namespace = Some(NAMESPACE.to_owned());
        assert!(
            of_service(&service).contains(&ClusterAddress::Ingress("10.4.0.1:80".parse().unwrap()))
        );
    }
}
