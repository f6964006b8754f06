//! Charges each stored byte to a namespace or a credential, and decides who may use the store's
//! reserve (ADR 406, 409).
//!
//! The payer follows from the stored object, so all servers agree, also after a restart. The check
//! reads the cache, so concurrent writes can exceed a share by their own size.

use skep_https::{Account, Credential, count_refusal};
use skep_netmodel::election::ADDRESS_PREFIX;
use skep_registry::Object;
use skep_shares::{CHARGED_TO, STORED_BY_CREDENTIAL, STORED_BY_JOINED_NODES, STORED_BY_NAMESPACE};
use skep_store::Urgency;

use super::Part;
use crate::admission::Attributes;
use crate::authn::BOOTSTRAPPERS;
use crate::cache::{Cache, Payer};
use crate::object::{Cached, Served};
use crate::request::UserInfo;
use crate::response::status::ApiError;
use crate::storage::{Storage, Target};

const RECORDS: &str = "issuedcertificates";
/// A node can always report a status of this size, so that a full share never makes it `NotReady`.
const NODE_STATUS_BYTES: usize = 32 << 10;
/// Leases up to this size are written whatever is full. Those of nodes and elections are smaller.
const LEASE_BYTES: usize = 4 << 10;

/// Sets the annotation [`CHARGED_TO`], whatever the client has sent.
pub(super) fn assign(cache: &Cache, attributes: &Attributes<'_>, part: Part, new: &mut dyn Object) {
    let target = attributes.target;
    let user = &attributes.request.user;
    let of = |object: &dyn Object| object.meta().annotations.as_ref()?.get(CHARGED_TO).cloned();
    let kept = attributes.old.and_then(of);
    let is_new = attributes.old.is_none();

    let charged_to = match user.account() {
        // The status of a pod or a claim belongs to the object's namespace.
        Account::Node(_) if part != Part::Main && target.namespace.is_some() => kept,
        Account::Node(_) => Some(node_and_token(cache, user)),
        // The controller names the token that a node has joined with.
        Account::ControlPlane if is_new && is_record(target) => of(new),
        Account::ControlPlane => kept,
        _ if is_new && user.is_in(BOOTSTRAPPERS) => Some(user.name.clone()),
        // A tenant who changes a node's Event or mirror pod pays for it.
        _ => kept.filter(|_| target.namespace.is_none()),
    };

    let annotations = &mut new.meta_mut().annotations;
    match charged_to {
        Some(value) => {
            let all = annotations.get_or_insert_default();
            all.insert(CHARGED_TO.to_owned(), value);
        }
        None => {
            annotations.take_if(|all| all.remove(CHARGED_TO).is_some() && all.is_empty());
        }
    }
}

/// Refuses a write that takes one of the object's payers beyond its share. `len` is the new size.
pub(super) fn check(
    storage: &Storage,
    attributes: &Attributes<'_>,
    current: Option<&Cached>,
    new: &dyn Object,
    len: usize,
) -> Result<(), ApiError> {
    let target = attributes.target;
    let annotations = new.meta().annotations.as_ref();
    let charged_to = annotations.and_then(|all| Some(all.get(CHARGED_TO)?.as_str()));
    let paid = current.filter(|it| it.selectable.charged_to.as_deref() == charged_to);
    let more = len.saturating_sub(paid.map_or(0, |it| it.bytes().len())) as u64;

    // Statuses, bindings and revocations must get through, and the size of an object bounds them.
    let is_exempt = match attributes.request.user.account() {
        Account::ControlPlane => current.is_some() || target.namespace.is_none(),
        // A node has two Leases of its own, but it could create one for any address.
        Account::Node(_) if is_system_lease(target, len) => {
            let name = new.meta().name.as_deref().unwrap_or_default();
            current.is_some() || !name.starts_with(ADDRESS_PREFIX)
        }
        Account::Node(_) if target.namespace.is_some() => charged_to.is_none(),
        Account::Node(_) => {
            current.is_some() && target.served.plural == "nodes" && len <= NODE_STATUS_BYTES
        }
        _ => false,
    };
    if more == 0 || is_exempt {
        return Ok(());
    }

    for payer in Payer::all(target.namespace.as_deref(), charged_to) {
        if let Some(why) = refusal(storage, payer, more) {
            count_refusal("stored bytes", "account");
            return Err(attributes.forbidden(&why));
        }
    }
    Ok(())
}

/// How much of the store's reserve a write may use. `len` is the object's new size.
pub(super) fn urgency(attributes: &Attributes<'_>, len: usize) -> Urgency {
    let target = attributes.target;
    if is_record(target) || is_system_lease(target, len) {
        Urgency::Vital
    } else if attributes.request.user.account().is_system()
        && !attributes.request.user.is_in("system:masters")
        && target.served.plural != "events"
    {
        Urgency::System
    } else if attributes.request.subresource == "status" && target.served.plural == "services" {
        // The server itself records that a Service is to wake.
        Urgency::System
    } else {
        Urgency::Ordinary
    }
}

fn refusal(storage: &Storage, payer: Payer<'_>, more: u64) -> Option<String> {
    let cache = &storage.cache;
    let (budget, used) = match payer {
        // It is the total of the next payer's budget.
        Payer::Credential(_) => return None,
        Payer::CredentialIn(user, _) => (
            STORED_BY_CREDENTIAL,
            cache.bytes_of(Payer::Credential(user)),
        ),
        Payer::Namespace(_) => (
            STORED_BY_NAMESPACE.with_total(storage.quota_bytes?),
            cache.total_bytes(),
        ),
        Payer::JoinedWith(_) => (
            STORED_BY_JOINED_NODES.with_total(storage.quota_bytes?),
            cache.total_bytes(),
        ),
    };
    // In most clusters, all objects together are less than one share.
    if used + more <= budget.share(used) {
        return None;
    }

    let own = cache.bytes_of(payer);
    let share = budget.share(used.saturating_sub(own));
    let (whose, remedy) = match payer {
        Payer::Namespace(name) => (
            format!("namespace {name:?}"),
            ", or raise --store-quota-mib",
        ),
        Payer::JoinedWith(token) => (
            format!("the nodes that joined as {token:?}"),
            ", join further nodes with a new token, or raise --store-quota-mib",
        ),
        Payer::Credential(user) | Payer::CredentialIn(user, _) => (format!("user {user:?}"), ""),
    };
    (own + more > share).then(|| {
        format!(
            "exceeded the share of the store for {whose}: requested {more} bytes, used {own}, \
             limited to {share}; delete objects{remedy}"
        )
    })
}

/// A node's user name, and that of the token that it has joined with. One token can add any number
/// of nodes, so they also have a share together.
fn node_and_token(cache: &Cache, user: &UserInfo) -> String {
    let records = Served::find(&cache.registry(), "skep.io", "v1alpha1", RECORDS);
    let id = Credential::id_of(&user.name, &user.uid);
    let record = records.and_then(|records| cache.get(&records, &id));
    // An administrator or an external CA can sign any name, also one with the separator.
    let name = user.name.replace(',', "%2C");
    match record
        .as_ref()
        .and_then(|it| it.selectable.charged_to.as_ref())
    {
        Some(token) => format!("{name},{token}"),
        None => name,
    }
}

fn is_system_lease(target: &Target, len: usize) -> bool {
    let namespace = target.namespace.as_deref();
    target.served.group == "coordination.k8s.io"
        && target.served.plural == "leases"
        && matches!(namespace, Some("kube-node-lease" | "kube-system"))
        && len <= LEASE_BYTES
}

fn is_record(target: &Target) -> bool {
    target.served.group == "skep.io" && target.served.plural == RECORDS
}
