//! API aggregation (`k8s.io/kube-aggregator`): group versions delegated to extension API servers.
//!
//! [`Remotes`] knows the APIServices that name a Service. Requests for their versions are
//! [forwarded](forward::forward) after this server has authorized them. One task for each
//! APIService probes the server, maintains the condition `Available`, and fetches its discovery and
//! OpenAPI documents ([`Document`]).

mod availability;
mod document;
mod forward;

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use parking_lot::Mutex;
use skep_registry::Registry;

use crate::cache::EventHandler;
use crate::extension::{Address, ExtensionClients, ExtensionServer, Trust};
use crate::object::{Cached, Served};
use crate::request::info::Path;

pub(crate) use self::availability::start;
pub(crate) use self::document::{Document, OpenApi};
pub(crate) use self::forward::{document_of_v3, forward};

/// The user for probes and document requests.
const AGGREGATOR: &str = "system:kube-aggregator";

/// A group version that another server serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remote {
    /// The name of the APIService.
    pub name: String,
    pub group: String,
    pub version: String,
    /// The priorities of the group and of the version. Higher ones come first.
    pub priorities: (i32, i32),
    pub server: ExtensionServer,
    /// Whether the last probe succeeded.
    pub available: bool,
}

impl Remote {
    /// `None` if the version is served locally.
    fn of(object: &APIService) -> Option<Self> {
        let spec = object.spec.as_ref()?;
        let service = spec.service.as_ref()?;
        let port = service
            .port
            .and_then(|port| u16::try_from(port).ok())
            .unwrap_or(443);
        let bundle = || {
            spec.ca_bundle
                .as_ref()
                .map(|bundle| bundle.0.clone())
                .unwrap_or_default()
        };
        let mut conditions = object
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        Some(Self {
            name: object.metadata.name.clone().unwrap_or_default(),
            group: spec.group.clone().unwrap_or_default(),
            version: spec.version.clone().unwrap_or_default(),
            priorities: (spec.group_priority_minimum, spec.version_priority),
            server: ExtensionServer {
                address: Address::Service {
                    namespace: service.namespace.clone().unwrap_or_default(),
                    name: service.name.clone().unwrap_or_default(),
                    port,
                    path: String::new(),
                },
                trust: match spec.insecure_skip_tls_verify {
                    Some(true) => Trust::Any,
                    _ => Trust::Bundle(bundle()),
                },
            },
            available: conditions
                .any(|condition| condition.type_ == "Available" && condition.status == "True"),
        })
    }

    /// The path prefix of the group version.
    fn root(&self) -> String {
        match self.group.as_str() {
            "" => format!("/api/{}", self.version),
            group => format!("/apis/{group}/{}", self.version),
        }
    }
}

/// The delegated group versions, by the name of their APIService. Reading them takes no lock.
#[derive(Default)]
pub(crate) struct Remotes(ArcSwap<HashMap<Box<str>, Arc<Remote>>>);

impl Remotes {
    /// The server of a group version.
    pub(crate) fn find(&self, group: &str, version: &str) -> Option<Arc<Remote>> {
        let all = self.0.load();
        if all.is_empty() {
            return None;
        }
        all.values()
            .find(|remote| remote.group == group && remote.version == version)
            .cloned()
    }

    /// All remote group versions, sorted by name.
    pub(crate) fn all(&self) -> Vec<Arc<Remote>> {
        let mut all: Vec<_> = self.0.load().values().cloned().collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }
}

/// The event handler that keeps the remote groups up to date, with its resource.
pub(crate) fn event_handlers(
    remotes: &Arc<Remotes>,
    registry: &Registry,
) -> Vec<(Served, Arc<dyn EventHandler>)> {
    let handler: Arc<dyn EventHandler> = Arc::<Remotes>::clone(remotes);
    let served = Served::find(registry, "apiregistration.k8s.io", "v1", "apiservices");
    served.map(|served| (served, handler)).into_iter().collect()
}

impl EventHandler for Remotes {
    fn reset(&self) {
        self.0.store(Arc::default());
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        let now = now.and_then(|now| Remote::of(now.typed()?)).map(Arc::new);
        let remotes = self.0.load();
        if remotes.get(key) == now.as_ref() {
            return;
        }
        let mut all = HashMap::clone(&remotes);
        match now {
            Some(now) => all.insert(key.into(), now),
            None => all.remove(key),
        };
        self.0.store(Arc::new(all));
    }
}

/// The extension API servers and their cached documents.
pub(crate) struct Aggregator {
    pub remotes: Arc<Remotes>,
    clients: ExtensionClients,
    /// By the name of the APIService.
    documents: Mutex<HashMap<String, Arc<Document>>>,
}

impl Aggregator {
    /// `clients` identify themselves with the front proxy's certificate.
    pub(crate) fn new(remotes: Arc<Remotes>, clients: ExtensionClients) -> Self {
        Self {
            remotes,
            clients,
            documents: Mutex::default(),
        }
    }

    /// The extension API server for a request, if any.
    pub(crate) fn remote(&self, path: &Path) -> Option<Arc<Remote>> {
        match path {
            Path::Resource(info) => self.remotes.find(&info.group, &info.version),
            Path::NonResource(segments) => match segments.as_slice() {
                [root, group, version, ..] if root == "apis" => self.remotes.find(group, version),
                _ => None,
            },
        }
    }

    /// A server's documents. `None` until fetched, and while the server is unavailable.
    pub(crate) fn document(&self, remote: &Remote) -> Option<Arc<Document>> {
        self.last_document(&remote.name)
            .filter(|_| remote.available)
    }

    fn last_document(&self, name: &str) -> Option<Arc<Document>> {
        self.documents.lock().get(name).cloned()
    }

    /// The OpenAPI documents of the servers.
    pub(crate) fn openapi(&self) -> Vec<OpenApi> {
        let all = self.remotes.all();
        all.iter()
            .filter_map(|remote| Some(self.document(remote)?.openapi.clone()))
            .collect()
    }

    fn set_document(&self, name: &str, document: Document) {
        self.documents
            .lock()
            .insert(name.to_owned(), Arc::new(document));
    }

    /// Drops the documents of deleted APIServices.
    fn retain_documents(&self, all: &[Arc<Remote>]) {
        let mut documents = self.documents.lock();
        documents.retain(|name, _| all.iter().any(|remote| remote.name == *name));
    }
}
