//! The cluster's names, from its Services and EndpointSlices.

mod change;
mod clusterset;
mod lookup;
mod object;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::rr::Name;
use skep_netmodel::ObjectName;

pub use self::change::Change;
use self::change::Kind;
pub(crate) use self::clusterset::CLUSTERSET;
pub(crate) use self::lookup::{Answer, Found};
use self::object::{Records, Slice};

/// The cluster's names, as in version 1.1 of Kubernetes' DNS specification.
#[derive(Debug)]
pub(crate) struct Zone {
    domain: Name,
    /// The addresses of the DNS server.
    servers: Vec<IpAddr>,
    namespaces: HashMap<Box<str>, Namespace>,
    /// The Service of each cluster IP.
    cluster_ips: HashMap<IpAddr, ObjectName>,
    /// The Services that have an endpoint with an address.
    owners: HashMap<IpAddr, Vec<Arc<ObjectName>>>,
    /// The Service of each slice. The label may change.
    slice_service: HashMap<ObjectName, Arc<ObjectName>>,
    /// The linked clusters that do not answer.
    unreachable: BTreeSet<Box<str>>,
    /// Whether all Services and EndpointSlices are known.
    complete: bool,
    /// The number of changes.
    serial: u32,
}

/// The Services of a namespace and their endpoints, each by the Service's name.
#[derive(Debug, Default)]
struct Namespace {
    services: HashMap<Box<str>, Arc<Records>>,
    slices: HashMap<Box<str>, Vec<(Box<str>, Arc<Slice>)>>,
}

impl Zone {
    /// An empty zone. `domain` is the cluster domain, and `servers` are the DNS server's addresses.
    pub(crate) fn new(domain: Name, servers: Vec<IpAddr>) -> Self {
        Self {
            domain: domain.to_lowercase(),
            servers,
            namespaces: HashMap::new(),
            cluster_ips: HashMap::new(),
            owners: HashMap::new(),
            slice_service: HashMap::new(),
            unreachable: BTreeSet::new(),
            complete: false,
            serial: 1,
        }
    }

    /// The cluster's domain.
    pub(crate) fn domain(&self) -> &Name {
        &self.domain
    }

    /// A number that changes with every record.
    pub(crate) fn version(&self) -> u32 {
        self.serial
    }

    /// Whether all Services and EndpointSlices are known.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }

    pub(crate) fn apply(&mut self, change: Change) {
        self.serial = self.serial.wrapping_add(1);
        match change.0 {
            Kind::Service(name, records) => self.upsert_service(&name, records),
            Kind::Slice(name, service, slice) => self.upsert_slice(name, service, slice),
            Kind::RemoveService(name) => self.remove_service(&name.namespace, &name.name),
            Kind::RemoveSlice(name) => self.remove_slice(&name.namespace, &name.name),
            Kind::RetainServices(listed) => self.retain_services(&listed),
            Kind::RetainSlices(listed) => self.retain_slices(&listed),
            Kind::Complete => self.complete = true,
            Kind::Unreachable(clusters) => self.unreachable = clusters,
        }
    }

    /// The changes that turn an empty zone into this one. They share its records.
    pub(crate) fn snapshot(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (namespace, objects) in &self.namespaces {
            let named = |name: &str| ObjectName::new(&**namespace, name);
            for (name, records) in &objects.services {
                changes.push(Kind::Service(named(name), Arc::clone(records)));
            }
            for (service, slices) in &objects.slices {
                let change = |(name, slice): &(Box<str>, _)| {
                    Kind::Slice(named(name), service.to_string(), Arc::clone(slice))
                };
                changes.extend(slices.iter().map(change));
            }
        }

        if self.complete {
            changes.push(Kind::Complete);
        }
        changes.into_iter().map(Change).collect()
    }

    fn upsert_service(&mut self, name: &ObjectName, records: Arc<Records>) {
        self.remove_service(&name.namespace, &name.name);
        for address in records.cluster_ips() {
            self.cluster_ips.insert(address, name.clone());
        }
        let services = &mut self.namespace(&name.namespace).services;
        services.insert(name.name.as_str().into(), records);
    }

    fn remove_service(&mut self, namespace: &str, name: &str) {
        let Some(objects) = self.namespaces.get_mut(namespace) else {
            return;
        };
        let Some(records) = objects.services.remove(name) else {
            return;
        };

        for address in records.cluster_ips() {
            // In a new list, the next owner of the address comes before the removal of the last.
            let owner = self.cluster_ips.get(&address);
            if owner.is_some_and(|owner| owner.namespace == namespace && owner.name == name) {
                self.cluster_ips.remove(&address);
            }
        }
        self.drop_if_empty(namespace);
    }

    fn upsert_slice(&mut self, name: ObjectName, service: String, slice: Arc<Slice>) {
        // The slice may have belonged to another Service.
        self.remove_slice(&name.namespace, &name.name);

        let service = Arc::new(ObjectName::new(&*name.namespace, service));
        self.add_owner(&slice.addresses(), &service);
        let slices = self
            .namespace(&name.namespace)
            .slices
            .entry(service.name.as_str().into())
            .or_default();
        slices.push((name.name.as_str().into(), slice));
        self.slice_service.insert(name, service);
    }

    fn remove_slice(&mut self, namespace: &str, name: &str) {
        let Some(service) = self.slice_service.remove(&ObjectName::new(namespace, name)) else {
            return;
        };
        let Some(objects) = self.namespaces.get_mut(namespace) else {
            return;
        };
        let Some(slices) = objects.slices.get_mut(service.name.as_str()) else {
            return;
        };

        let removed = slices
            .iter()
            .position(|(it, _)| **it == *name)
            .map(|at| slices.remove(at));
        if slices.is_empty() {
            objects.slices.remove(service.name.as_str());
        }
        if let Some((_, slice)) = removed {
            self.remove_owner(&slice.addresses(), &service);
        }
        self.drop_if_empty(namespace);
    }

    fn retain_services(&mut self, listed: &BTreeSet<ObjectName>) {
        let current = self.namespaces.iter().flat_map(|(namespace, it)| {
            it.services
                .keys()
                .map(move |name| ObjectName::new(&**namespace, &**name))
        });
        let gone: Vec<ObjectName> = current.filter(|name| !listed.contains(name)).collect();
        for name in gone {
            self.remove_service(&name.namespace, &name.name);
        }
    }

    fn retain_slices(&mut self, listed: &BTreeSet<ObjectName>) {
        let gone: Vec<ObjectName> = self
            .slice_service
            .keys()
            .filter(|name| !listed.contains(name))
            .cloned()
            .collect();
        for name in gone {
            self.remove_slice(&name.namespace, &name.name);
        }
    }

    fn namespace(&mut self, name: &str) -> &mut Namespace {
        self.namespaces.entry(name.into()).or_default()
    }

    fn drop_if_empty(&mut self, namespace: &str) {
        let is_empty = |it: &Namespace| it.services.is_empty() && it.slices.is_empty();
        if self.namespaces.get(namespace).is_some_and(is_empty) {
            self.namespaces.remove(namespace);
        }
    }

    fn add_owner(&mut self, addresses: &[IpAddr], service: &Arc<ObjectName>) {
        for address in addresses {
            self.owners
                .entry(*address)
                .or_default()
                .push(Arc::clone(service));
        }
    }

    /// Removes one entry for each address. Another slice of the Service may have it too.
    fn remove_owner(&mut self, addresses: &[IpAddr], service: &ObjectName) {
        for address in addresses {
            let Some(owners) = self.owners.get_mut(address) else {
                continue;
            };
            if let Some(at) = owners.iter().position(|owner| **owner == *service) {
                owners.remove(at);
            }
            if owners.is_empty() {
                self.owners.remove(address);
            }
        }
    }
}

#[cfg(test)]
mod tests;
