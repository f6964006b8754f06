//! Reconcile keys, and the metadata that marks the objects generated for them.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest as _, Sha256};
use skep_httproute::NAMESPACE;

use super::routes::RouteKind;
use crate::objects::ObjectKey;

/// The annotation with the key for which a Secret, Service or EndpointSlice was generated.
const SOURCE: &str = "ingress.skep.io/source";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Key {
    Class(String),
    Gateway(ObjectKey),
    ListenerSet(ObjectKey),
    Route(RouteKind, ObjectKey),
    /// A BackendTLSPolicy.
    Policy(ObjectKey),
    Ingress(ObjectKey),
    /// The listeners and the Service that all Ingresses share.
    Ingresses,
    /// The set of proxy nodes.
    Proxies,
}

impl skep_reconcile::Key for Key {
    fn namespace(&self) -> &str {
        match self {
            Self::Gateway(key)
            | Self::ListenerSet(key)
            | Self::Route(_, key)
            | Self::Policy(key)
            | Self::Ingress(key) => &key.namespace,
            Self::Class(_) | Self::Ingresses | Self::Proxies => "",
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Class(name) => write!(f, "gatewayclass/{name}"),
            Self::Gateway(key) => write!(f, "gateway/{key}"),
            Self::ListenerSet(key) => write!(f, "listenerset/{key}"),
            Self::Route(kind, key) => write!(f, "{}/{key}", kind.name().to_ascii_lowercase()),
            Self::Policy(key) => write!(f, "backendtlspolicy/{key}"),
            Self::Ingress(key) => write!(f, "ingress/{key}"),
            Self::Ingresses => f.write_str("ingresses"),
            Self::Proxies => f.write_str("proxies"),
        }
    }
}

impl Key {
    /// The key for which an object was generated. Tenants can write the annotation, so outside the
    /// proxies' namespace it can only name a Gateway of the object's own namespace.
    pub(super) fn of(made: &ObjectMeta) -> Option<Self> {
        let namespace = made.namespace.as_deref()?;
        let is_local =
            |key: &Self| matches!(key, Self::Gateway(gateway) if gateway.namespace == namespace);
        Self::annotated(made).filter(|key| namespace == NAMESPACE || is_local(key))
    }

    fn annotated(made: &ObjectMeta) -> Option<Self> {
        let words: Vec<&str> = made.annotations.as_ref()?.get(SOURCE)?.split('/').collect();
        match words[..] {
            ["gateway", namespace, name] => Some(Self::Gateway(ObjectKey::new(namespace, name))),
            ["listenerset", namespace, name] => {
                Some(Self::ListenerSet(ObjectKey::new(namespace, name)))
            }
            ["ingress", namespace, name] => Some(Self::Ingress(ObjectKey::new(namespace, name))),
            ["ingresses"] => Some(Self::Ingresses),
            [kind, namespace, name] => {
                let kind = RouteKind::ALL
                    .into_iter()
                    .find(|it| it.name().eq_ignore_ascii_case(kind))?;
                Some(Self::Route(kind, ObjectKey::new(namespace, name)))
            }
            _ => None,
        }
    }

    /// Whether an object can have this key. One from a reference could otherwise have the text, and
    /// so the Secret, of another.
    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::Gateway(key)
            | Self::ListenerSet(key)
            | Self::Route(_, key)
            | Self::Policy(key)
            | Self::Ingress(key) => [&key.namespace, &key.name]
                .iter()
                .all(|part| !part.is_empty() && !part.contains('/')),
            Self::Class(_) | Self::Ingresses | Self::Proxies => true,
        }
    }

    /// The metadata of an object generated for this key.
    pub(super) fn mark(&self, object: &ObjectKey) -> ObjectMeta {
        ObjectMeta {
            namespace: Some(object.namespace.clone()),
            name: Some(object.name.clone()),
            annotations: Some([(SOURCE.to_owned(), self.to_string())].into()),
            ..ObjectMeta::default()
        }
    }

    /// The name of the Secret with this key's part. Collision-resistant.
    pub(super) fn secret_name(&self) -> String {
        let text = self.to_string();
        let hash: String = Sha256::digest(&text)
            .iter()
            .take(16)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        format!("{}-{hash}", text.split('/').next().unwrap_or_default())
    }
}
