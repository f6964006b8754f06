//! Host ownership among Ingresses, which all share their listeners (ADR 294).
//!
//! The first Ingress that is served with a host makes its namespace the owner, for as long as it
//! has that host. The Ingress's part records this, so an older Ingress that adds the host later
//! does not take it over. Among Ingresses that arrive together, the oldest wins.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use kube::ResourceExt as _;
use serde::Deserialize;
use skep_httproute::PART_KEY;

use super::caches::{Caches, rank};
use super::condition::Problem;
use super::ingress::class;
use super::key::Key;
use crate::objects::{ObjectKey, namespace};

/// On an Ingress: the other namespaces that may use its hosts, separated by commas, or `*`.
pub(super) const SHARED_WITH: &str = "ingress.skep.io/share-hosts-with";

/// The hosts of the rules. A rule without one claims nothing.
pub(super) fn claimed(ingress: &Ingress) -> BTreeSet<&str> {
    let rules = ingress
        .spec
        .iter()
        .flat_map(|spec| spec.rules.iter().flatten());
    rules
        .filter_map(|rule| rule.host.as_deref())
        .filter(|host| !host.is_empty())
        .collect()
}

/// The wildcard that matches a host.
pub(super) fn wildcard(host: &str) -> Option<String> {
    host.split_once('.')
        .filter(|(label, _)| *label != "*")
        .map(|(_, domain)| format!("*.{domain}"))
}

/// The index keys of an Ingress: `Host/` for its claims, and `Uses/` for each host whose owner
/// matters to it.
pub(super) fn index_keys(ingress: &Ingress) -> Vec<String> {
    let claimed = claimed(ingress);
    let tls = ingress
        .spec
        .iter()
        .flat_map(|spec| spec.tls.iter().flatten())
        .flat_map(|tls| tls.hosts.iter().flatten());
    let named = claimed.iter().copied().chain(tls.map(String::as_str));
    let used: BTreeSet<String> = named
        .flat_map(|host| wildcard(host).into_iter().chain([host.to_owned()]))
        .collect();
    claimed
        .iter()
        .map(|host| format!("Host/{host}"))
        .chain(used.iter().map(|host| format!("Uses/{host}")))
        .collect()
}

/// The index keys of a part: the hosts that it owns.
pub(super) fn owned(part: &Secret) -> Vec<String> {
    #[derive(Deserialize)]
    struct Owned {
        owned_hosts: Vec<String>,
    }
    let bytes = part.data.as_ref().and_then(|data| data.get(PART_KEY));
    bytes
        .and_then(|bytes| serde_json::from_slice::<Owned>(&bytes.0).ok())
        .map(|it| it.owned_hosts)
        .unwrap_or_default()
}

/// Checks host ownership for one namespace.
pub(super) struct Owners<'a> {
    pub(super) caches: &'a Caches,
    /// Ingresses of other classes claim nothing.
    pub(super) classes: &'a [String],
    pub(super) namespace: &'a str,
}

impl Owners<'_> {
    /// Whether the namespace owns a host. `false` if it may use the host without owning it.
    ///
    /// # Errors
    /// Another namespace owns the host, and does not share it.
    pub(super) fn check(&self, host: &str) -> Result<bool, Problem> {
        let names = || {
            [Some(host.to_owned()), wildcard(host)]
                .into_iter()
                .flatten()
        };
        let served = names().find_map(|name| Some((self.served_owner(&name)?, name)));
        let claims = || {
            names().flat_map(|name| {
                self.claimants(&name)
                    .map(move |claimant| (claimant, name.clone()))
            })
        };
        let Some((owner, name)) =
            served.or_else(|| claims().min_by_key(|(claimant, _)| rank(&claimant.metadata)))
        else {
            return Ok(false);
        };
        let owner = namespace(&*owner);
        let shares = |ingress: Arc<Ingress>| {
            let list = ingress
                .annotations()
                .get(SHARED_WITH)
                .filter(|_| namespace(&*ingress) == owner);
            list.is_some_and(|list| {
                list.split(',')
                    .any(|other| ["*", self.namespace].contains(&other.trim()))
            })
        };
        if owner == self.namespace || self.claimants(&name).any(shares) {
            return Ok(owner == self.namespace);
        }
        let own = self.namespace;
        let message = format!(
            "the host {name} belongs to another namespace, whose Ingress can share it with the annotation {SHARED_WITH}: {own}"
        );
        Err(Problem::new("HostNotPermitted", message))
    }

    /// An Ingress whose part says that it owns the host, and that still has it.
    fn served_owner(&self, host: &str) -> Option<Arc<Ingress>> {
        let keys = self
            .caches
            .parts_owning
            .get(host)
            .into_iter()
            .filter_map(|part| match Key::of(&part.metadata)? {
                Key::Ingress(key) => Some(key),
                _ => None,
            });
        let keys: BTreeSet<ObjectKey> = keys.collect();
        let claimants = self
            .claimants(host)
            .map(|ingress| (ObjectKey::of(&*ingress), ingress));
        claimants
            .filter(|(key, _)| keys.contains(key))
            .min_by(|a, b| a.0.cmp(&b.0))
            .map(|(_, ingress)| ingress)
    }

    fn claimants(&self, host: &str) -> impl Iterator<Item = Arc<Ingress>> + use<'_> {
        self.caches
            .ingresses_using
            .get(&format!("Host/{host}"))
            .into_iter()
            .filter(|ingress| self.is_ours(ingress))
    }

    fn is_ours(&self, ingress: &Ingress) -> bool {
        self.classes.iter().any(|own| own == class(ingress))
    }
}
