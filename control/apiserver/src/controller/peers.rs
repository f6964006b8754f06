//! The API servers of the cluster. Each one renews a Lease (named as in KEP-1965), and is an
//! endpoint of the Service `kubernetes` as long as it does. The same holds for the Services of its
//! component ports.
//!
//! A server adds only itself to the endpoints. Each one removes those whose Leases have expired, by
//! its own clock. All servers must have the same port.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointPort as SlicePort, EndpointSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Preconditions};
use ring::digest::{SHA256, digest};
use skep_registry::{ApiObject, Object, Registry, TypedObject, typed_ref};
use skep_store::Revision;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::component::{self, ComponentPort};
use crate::object::{Cached, Served};
use crate::options::Options;
use crate::response::status::ApiError;
use crate::storage::Target;
use crate::write::{self, DeleteOptions, Part, WriteOptions, Writer};

/// A server counts as gone if it has not renewed its Lease for this long.
const LEASE_DURATION: Duration = Duration::from_secs(8);

const RENEW_PERIOD: Duration = Duration::from_secs(2);

/// The same for a server without peers, whose Lease nobody watches.
const RENEW_PERIOD_ALONE: Duration = Duration::from_secs(60);

/// The interval at which a server checks its peers.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

const NAMESPACE: &str = "kube-system";
const PREFIX: &str = "apiserver-";
const NAME_BYTES: usize = 13;
const LABEL: (&str, &str) = ("apiserver.kubernetes.io/identity", "kube-apiserver");
/// The annotation with the address at which pods and nodes reach the server.
const ADDRESS: &str = "apiserver.skep.io/address";

/// This server among its peers.
pub(crate) struct Peers {
    writer: Arc<Writer>,
    leases: Served,
    /// Identifies the server, also after a restart.
    identity: String,
    address: SocketAddr,
    component_ports: Vec<ComponentPort>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When each Lease of another server was last renewed.
    seen: HashMap<Box<str>, (Revision, Instant)>,
    /// Whether this server no longer wants to be an endpoint.
    withdrawn: bool,
}

/// The state of the other servers' Leases.
#[derive(Default)]
struct Others {
    live: BTreeSet<SocketAddr>,
    /// Expired Leases.
    over: Vec<Arc<Cached>>,
}

/// A Service whose endpoints are servers.
struct Published {
    namespace: &'static str,
    name: &'static str,
    port_name: &'static str,
    port: u16,
    is_ipv4: bool,
    /// Whether its last endpoint stays, even if that server stops.
    keeps_last: bool,
}

impl Peers {
    /// `None` if the server advertises no address.
    pub(crate) fn new(
        writer: &Arc<Writer>,
        registry: &Registry,
        options: &Options,
    ) -> Option<Self> {
        let address = options.advertise?;
        let leases = Served::find(registry, "coordination.k8s.io", "v1", "leases")?;
        let identity = options
            .identity
            .clone()
            .unwrap_or_else(|| address.to_string());
        let component_ports = options.component_ports.clone();
        Some(Self {
            writer: Arc::clone(writer),
            leases,
            identity,
            address,
            component_ports,
            state: Mutex::default(),
        })
    }

    /// Makes this server an endpoint of the Service `kubernetes`.
    pub(crate) async fn join(&self) -> Result<(), ApiError> {
        let others = self.observe(&mut *self.state.lock().await);
        self.publish(&others, Some(self.address)).await
    }

    /// Renews the Lease, and removes servers that are gone. Returns after [`Peers::withdraw`].
    pub(crate) async fn run(self: Arc<Self>) {
        let mut renewed: Option<Instant> = None;
        loop {
            {
                let mut state = self.state.lock().await;
                if state.withdrawn {
                    return;
                }
                let others = self.observe(&mut state);
                let period = if others.live.is_empty() {
                    RENEW_PERIOD_ALONE
                } else {
                    RENEW_PERIOD
                };
                if renewed.is_none_or(|at| at.elapsed() >= period) {
                    match self.renew().await {
                        Ok(()) => renewed = Some(Instant::now()),
                        Err(error) => {
                            tracing::debug!(%error, "failed to renew the API server's Lease");
                        }
                    }
                }
                if let Err(error) = self.publish(&others, Some(self.address)).await {
                    tracing::debug!(%error, "failed to update the API server endpoints");
                }
                for lease in others.over {
                    self.remove(&lease.key, lease.revision).await;
                }
            }
            tokio::time::sleep(CHECK_PERIOD).await;
        }
    }

    /// Removes this server from the endpoints, unless it is the last one. Returns whether there are
    /// others.
    pub(crate) async fn withdraw(&self) -> bool {
        let mut state = self.state.lock().await;
        state.withdrawn = true;
        let others = self.observe(&mut state);
        if others.live.is_empty() {
            return false;
        }
        if let Err(error) = self.publish(&others, None).await {
            tracing::debug!(%error, "failed to remove this server from the API server endpoints");
        }
        let key = self.key();
        if let Some(own) = self.writer.storage.cache.get(&self.leases, &key) {
            self.remove(&key, own.revision).await;
        }
        true
    }

    /// The key of this server's Lease.
    fn key(&self) -> String {
        let hash = digest(&SHA256, self.identity.as_bytes());
        let name = hash
            .as_ref()
            .iter()
            .take(NAME_BYTES)
            .map(|byte| format!("{byte:02x}"));
        format!("{NAMESPACE}/{PREFIX}{}", name.collect::<String>())
    }

    fn observe(&self, state: &mut State) -> Others {
        let now = Instant::now();
        let own = self.key();
        let current = self
            .writer
            .storage
            .cache
            .list(&self.leases, &format!("{NAMESPACE}/{PREFIX}"))
            .items;
        state
            .seen
            .retain(|key, _| current.iter().any(|lease| lease.key == *key));
        let mut others = Others::default();
        for lease in current.into_iter().filter(|lease| *lease.key != *own) {
            let annotations = lease
                .typed::<Lease>()
                .and_then(|lease| lease.metadata.annotations.as_ref());
            let address =
                annotations.and_then(|annotations| annotations.get(ADDRESS)?.parse().ok());
            let Some(address) = address else { continue };
            let seen = state
                .seen
                .entry(lease.key.clone())
                .or_insert((lease.revision, now));
            if seen.0 != lease.revision {
                *seen = (lease.revision, now);
            }
            if now - seen.1 < LEASE_DURATION {
                others.live.insert(address);
            } else {
                others.over.push(lease);
            }
        }
        others
    }

    async fn renew(&self) -> Result<(), ApiError> {
        let options = WriteOptions::by_server();
        let target = Target::of(&self.leases, &self.key());
        let mut wanted = Lease {
            metadata: ObjectMeta {
                name: Some(target.name.clone()),
                namespace: target.namespace.clone(),
                labels: Some([(LABEL.0.to_owned(), LABEL.1.to_owned())].into()),
                annotations: Some([(ADDRESS.to_owned(), self.address.to_string())].into()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.identity.clone()),
                lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
                renew_time: Some(MicroTime(Timestamp::now())),
                ..LeaseSpec::default()
            }),
        };
        if self
            .writer
            .storage
            .cache
            .get(&self.leases, &self.key())
            .is_none()
        {
            let lease = Box::new(TypedObject(wanted));
            return write::create(&self.writer, &options, &self.leases, Some(NAMESPACE), lease)
                .await
                .map(drop);
        }
        let mut change = |_: &Cached, old: &dyn Object| {
            wanted.metadata = old.meta().clone();
            let annotations = wanted.metadata.annotations.get_or_insert_default();
            annotations.insert(ADDRESS.to_owned(), self.address.to_string());
            Ok(Box::new(TypedObject(wanted.clone())) as _)
        };
        write::update(&self.writer, &options, &target, Part::Server, &mut change)
            .await
            .map(drop)
    }

    /// Deletes a Lease unless it was renewed.
    async fn remove(&self, key: &str, revision: Revision) {
        let version = Some(revision.to_string());
        let preconditions = Preconditions {
            resource_version: version,
            ..Preconditions::default()
        };
        let options = DeleteOptions {
            preconditions,
            ..DeleteOptions::default()
        };
        let target = Target::of(&self.leases, key);
        if let Err(error) =
            write::delete(&self.writer, &WriteOptions::by_server(), &target, &options).await
        {
            tracing::debug!(key, %error, "failed to delete an expired API server Lease");
        }
    }

    /// Updates the endpoints of all Services. Without `own`, this server is no longer one of them.
    async fn publish(&self, others: &Others, own: Option<SocketAddr>) -> Result<(), ApiError> {
        let port = self.address.port();
        let is_ipv4 = self.address.is_ipv4();
        let own = own.map(|own| own.ip());
        let live = others
            .live
            .iter()
            .filter(|other| other.port() == port)
            .map(SocketAddr::ip)
            .collect();
        let api = Published {
            namespace: "default",
            name: "kubernetes",
            port_name: "https",
            port,
            is_ipv4,
            keeps_last: true,
        };
        self.publish_service(&api, &live, own).await?;
        for port in ComponentPort::ALL {
            let namespace = component::NAMESPACE;
            let port_name = component::PORT_NAME;
            let service = Published {
                namespace,
                name: port.service,
                port_name,
                port: port.port,
                is_ipv4,
                keeps_last: false,
            };
            let own = own.filter(|_| self.component_ports.contains(&port));
            if let Err(error) = self.publish_service(&service, &live, own).await {
                tracing::debug!(
                    service = service.name,
                    %error,
                    "failed to update the endpoints for metrics"
                );
            }
        }
        Ok(())
    }

    async fn publish_service(
        &self,
        service: &Published,
        live: &BTreeSet<IpAddr>,
        own: Option<IpAddr>,
    ) -> Result<(), ApiError> {
        self.publish_as::<Endpoints>(service, live, own).await?;
        self.publish_as::<EndpointSlice>(service, live, own).await
    }

    async fn publish_as<T: Listing>(
        &self,
        service: &Published,
        live: &BTreeSet<IpAddr>,
        own: Option<IpAddr>,
    ) -> Result<(), ApiError> {
        let registry = self.writer.storage.cache.registry();
        let Some(served) = Served::find(&registry, T::GROUP, T::VERSION, T::URL_PATH_SEGMENT)
        else {
            return Ok(());
        };
        let options = WriteOptions::by_server();
        // The object with the right addresses. `None` if it is up to date.
        let changed = |it: &T| {
            let listed = it.addresses(service.port);
            let wanted = BTreeSet::from_iter(listed.intersection(live).copied().chain(own));
            // The other live Leases may be of servers that have just withdrawn too.
            if wanted.is_empty() && service.keeps_last {
                return None;
            }
            (listed != wanted).then(|| T::listing(it.metadata().clone(), &wanted, service))
        };
        let target = Target {
            namespace: Some(service.namespace.to_owned()),
            name: service.name.to_owned(),
            served,
        };
        let stored = self.writer.storage.cache.get(&target.served, &target.key());
        let Some(stored) = stored else {
            let Some(own) = own else { return Ok(()) };
            let metadata = ObjectMeta {
                name: Some(target.name.clone()),
                ..ObjectMeta::default()
            };
            let new = Box::new(TypedObject(T::listing(
                metadata,
                &BTreeSet::from([own]),
                service,
            )));
            let created = write::create(
                &self.writer,
                &options,
                &target.served,
                Some(service.namespace),
                new,
            )
            .await;
            // Another server may have created it.
            return created.map(drop).or_else(|error| match error.code() {
                http::StatusCode::CONFLICT => Ok(()),
                _ => Err(error),
            });
        };
        if stored.typed::<T>().is_some_and(|it| changed(it).is_none()) {
            return Ok(());
        }
        let mut change = |_: &Cached, old: &dyn Object| {
            let new = typed_ref::<T>(old).and_then(changed);
            let mut new =
                new.map_or_else(|| old.clone_object(), |new| Box::new(TypedObject(new)) as _);
            new.meta_mut().resource_version = None;
            Ok(new)
        };
        write::update(&self.writer, &options, &target, Part::Main, &mut change)
            .await
            .map(drop)
    }
}

/// An object with the endpoints of a Service.
trait Listing: ApiObject {
    /// The addresses that the object lists with a port.
    fn addresses(&self, port: u16) -> BTreeSet<IpAddr>;

    /// Lists these addresses.
    fn listing(metadata: ObjectMeta, addresses: &BTreeSet<IpAddr>, service: &Published) -> Self;
}

fn with_label(mut metadata: ObjectMeta, key: &str, value: &str) -> ObjectMeta {
    metadata
        .labels
        .get_or_insert_default()
        .insert(key.to_owned(), value.to_owned());
    metadata
}

impl Listing for Endpoints {
    fn addresses(&self, port: u16) -> BTreeSet<IpAddr> {
        let subsets = self.subsets.iter().flatten();
        let subsets = subsets.filter(|subset| {
            subset
                .ports
                .iter()
                .flatten()
                .all(|served| served.port == i32::from(port))
        });
        subsets
            .flat_map(|subset| subset.addresses.iter().flatten())
            .filter_map(|one| one.ip.parse().ok())
            .collect()
    }

    fn listing(metadata: ObjectMeta, addresses: &BTreeSet<IpAddr>, service: &Published) -> Self {
        let address = |ip: &IpAddr| EndpointAddress {
            ip: ip.to_string(),
            ..EndpointAddress::default()
        };
        let port = EndpointPort {
            name: Some(service.port_name.to_owned()),
            port: service.port.into(),
            protocol: Some("TCP".to_owned()),
            ..EndpointPort::default()
        };
        let listed = Some(addresses.iter().map(address).collect());
        let subset = EndpointSubset {
            addresses: listed,
            ports: Some(vec![port]),
            ..EndpointSubset::default()
        };
        let metadata = with_label(metadata, "endpointslice.kubernetes.io/skip-mirror", "true");
        Self {
            metadata,
            subsets: (!addresses.is_empty()).then(|| vec![subset]),
        }
    }
}

impl Listing for EndpointSlice {
    fn addresses(&self, port: u16) -> BTreeSet<IpAddr> {
        if self
            .ports
            .iter()
            .flatten()
            .any(|served| served.port != Some(port.into()))
        {
            return BTreeSet::new();
        }
        let addresses = self
            .endpoints
            .iter()
            .flatten()
            .flat_map(|endpoint| &endpoint.addresses);
        addresses
            .filter_map(|address| address.parse().ok())
            .collect()
    }

    fn listing(metadata: ObjectMeta, addresses: &BTreeSet<IpAddr>, service: &Published) -> Self {
        let ready = EndpointConditions {
            ready: Some(true),
            ..EndpointConditions::default()
        };
        let endpoint = |ip: &IpAddr| Endpoint {
            addresses: vec![ip.to_string()],
            conditions: Some(ready.clone()),
            ..Endpoint::default()
        };
        let port = SlicePort {
            name: Some(service.port_name.to_owned()),
            port: Some(service.port.into()),
            protocol: Some("TCP".to_owned()),
            ..SlicePort::default()
        };
        Self {
            metadata: with_label(metadata, "kubernetes.io/service-name", service.name),
            address_type: if service.is_ipv4 { "IPv4" } else { "IPv6" }.to_owned(),
            endpoints: Some(addresses.iter().map(endpoint).collect()),
            ports: Some(vec![port]),
        }
    }
}
