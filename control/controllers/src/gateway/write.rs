//! The writes of a plan.

use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::api::rbac::v1::RoleBinding;
use kube::Resource;
use serde_json::{Value, json};
use skep_httproute::{NAMESPACE, PART_KEY, Part};

use super::api::{BackendTLSPolicy, Gateway, GatewayClass, ListenerSet, Route};
use super::caches::Caches;
use super::condition::Problem;
use super::key::Key;
use super::routes::RouteKind;
use crate::objects::ObjectKey;

const SECRET_BYTES_MAX: usize = 1 << 20;

pub(super) enum Write {
    /// Creates the namespace of the proxies.
    Namespace,
    Secret(Box<Change<Secret>>),
    Service(Box<Change<Service>>),
    Slice(Box<Change<EndpointSlice>>),
    Binding(Box<Change<RoleBinding>>),
    /// Tells a node whether it is a proxy.
    Node(Arc<Node>, bool),
    ClassStatus(Arc<GatewayClass>, Value),
    GatewayStatus(Arc<Gateway>, Value),
    SetStatus(Arc<ListenerSet>, Value),
    RouteStatus(RouteKind, Arc<Route>, Value),
    PolicyStatus(Arc<BackendTLSPolicy>, Value),
    IngressStatus(Arc<Ingress>, Value),
    /// An event, since Ingresses and their classes have no conditions.
    Warning(Box<ObjectReference>, Problem),
}

pub(super) enum Change<K> {
    Create(K),
    Replace(K),
    Delete(Arc<K>),
}

impl<K: Resource + Clone + PartialEq> Change<K> {
    /// The write that turns `current` into `wanted`. `copy` copies the fields that this controller
    /// owns.
    pub(super) fn plan(
        current: Option<Arc<K>>,
        wanted: Option<K>,
        copy: impl FnOnce(K, &mut K),
    ) -> Option<Box<Self>> {
        let change = match (current, wanted) {
            (None, wanted) => Self::Create(wanted?),
            (Some(current), None) if current.meta().deletion_timestamp.is_some() => return None,
            (Some(current), None) => Self::Delete(current),
            (Some(current), Some(wanted)) => {
                let mut changed = K::clone(&current);
                copy(wanted, &mut changed);
                Self::Replace(Some(changed).filter(|changed| *changed != *current)?)
            }
        };
        Some(Box::new(change))
    }
}

pub(super) fn current_part(caches: &Caches, key: &Key) -> Option<Arc<Secret>> {
    caches
        .parts
        .get(&ObjectKey::new(NAMESPACE, &key.secret_name()))
}

/// Stores or removes the part of a key.
pub(super) fn plan_part(caches: &Caches, key: &Key, part: Option<&Part>) -> Vec<Write> {
    // If the write failed, the former part would stay, with references that are no longer
    // permitted.
    let json = part
        .map(|part| json!(part).to_string().into_bytes())
        .filter(|json| json.len() < SECRET_BYTES_MAX);
    let wanted = json.map(|json| Secret {
        metadata: key.mark(&ObjectKey::new(NAMESPACE, &key.secret_name())),
        type_: Some("skep.io/routes".to_owned()),
        data: Some([(PART_KEY.to_owned(), ByteString(json))].into()),
        ..Secret::default()
    });
    let lacks_namespace = part.is_some()
        && caches
            .namespaces
            .get(&ObjectKey::new("", NAMESPACE))
            .is_none();
    let change = Change::plan(current_part(caches, key), wanted, |wanted, it| {
        it.data = wanted.data;
    });
    lacks_namespace
        .then_some(Write::Namespace)
        .into_iter()
        .chain(change.map(Write::Secret))
        .collect()
}

/// The status fields to write, unless they are up to date. A missing list equals an empty one.
pub(super) fn changed(current: &Value, fields: Value) -> Option<Value> {
    let has = |(name, value): (&String, &Value)| {
        current[name] == *value || (current[name].is_null() && *value == json!([]))
    };
    (!fields.as_object()?.iter().all(has)).then_some(fields)
}
