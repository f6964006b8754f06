//! Finds the ready endpoints of a Service.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use skep_netmodel::slice::{SERVICE_NAME, Slice};

use crate::cache::Cache;
use crate::object::Served;

/// Why a Service cannot be called.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    Service,
    Port,
    /// There is no EndpointSlice.
    Slices,
    /// The port with this name has no ready endpoint.
    Endpoints(String),
}

impl Missing {
    /// The reason in upstream's wording.
    pub(super) fn reason(&self, name: &str, port: u16) -> String {
        match self {
            Self::Service => format!("service {name:?} not found"),
            Self::Port => format!("no service port {port} found for service {name:?}"),
            Self::Slices | Self::Endpoints(_) => {
                format!("no endpoints available for service {name:?}")
            }
        }
    }
}

/// The endpoints of all Services, from the watch cache.
pub(super) struct Endpoints {
    cache: Arc<Cache>,
    services: Option<Served>,
    slices: Option<Served>,
}

impl Endpoints {
    pub(super) fn new(cache: &Arc<Cache>) -> Self {
        let registry = cache.registry();
        Self {
            services: Served::find(&registry, "", "v1", "services"),
            slices: Served::find(&registry, "discovery.k8s.io", "v1", "endpointslices"),
            cache: Arc::clone(cache),
        }
    }

    /// `address:port` of each ready endpoint of a Service's port, starting at a random one. An
    /// ExternalName Service yields its name.
    ///
    /// # Errors
    /// The Service, the port or a ready endpoint is missing.
    pub(super) fn of_service(
        &self,
        namespace: &str,
        name: &str,
        port: u16,
    ) -> Result<Vec<String>, Missing> {
        let object = self
            .services
            .as_ref()
            .and_then(|served| self.cache.get(served, &format!("{namespace}/{name}")));
        let object = object.ok_or(Missing::Service)?;
        let spec = object
            .typed::<Service>()
            .and_then(|service| service.spec.as_ref())
            .ok_or(Missing::Service)?;
        if spec.type_.as_deref() == Some("ExternalName") {
            return Ok(vec![format!(
                "{}:{port}",
                spec.external_name.as_deref().unwrap_or_default()
            )]);
        }
        let found = spec
            .ports
            .iter()
            .flatten()
            .find(|known| known.port == i32::from(port));
        let found = found.ok_or(Missing::Port)?;
        let port_name = found.name.as_deref().unwrap_or_default();
        let slices = self
            .slices
            .as_ref()
            .map(|served| self.cache.list(served, &format!("{namespace}/")).items);
        let own = |slice: &&Arc<crate::object::Cached>| {
            slice.selectable.labels.get(SERVICE_NAME) == Some(name)
        };
        let slices: Vec<_> = slices
            .into_iter()
            .flatten()
            .filter(|slice| own(&slice))
            .collect();
        if slices.is_empty() {
            return Err(Missing::Slices);
        }
        let mut addresses = Vec::new();
        for slice in slices
            .iter()
            .filter_map(|slice| slice.typed::<EndpointSlice>().map(Slice::decode))
        {
            if let Some(port) = slice.port(port_name) {
                addresses.extend(slice.ready().map(|it| it.address.authority(port)));
            }
        }
        if addresses.is_empty() {
            return Err(Missing::Endpoints(port_name.to_owned()));
        }
        let start = rand::random::<u32>() as usize % addresses.len();
        addresses.rotate_left(start);
        Ok(addresses)
    }
}
