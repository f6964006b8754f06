//! The custom resource.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::core::ClusterResourceScope;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skep_clock::TimestampExt as _;
use skep_https::Credential;

/// How long a record outlives its certificate, to allow for clock skew.
const KEPT: Duration = Duration::from_hours(24);
/// The same for a revoked record. After a restore, it may not know the last renewal.
const KEPT_REVOKED: Duration = Duration::from_hours(24 * 366);

/// A client certificate and its renewals. The name is their [`Credential::id`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IssuedCertificate {
    api_version: String,
    kind: String,
    /// The object's metadata.
    pub metadata: ObjectMeta,
    /// The certificate's subject and validity.
    pub spec: IssuedCertificateSpec,
}

/// The holder and the validity of an [`IssuedCertificate`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IssuedCertificateSpec {
    /// The common name.
    pub user: String,
    /// The organizations.
    #[serde(default)]
    pub groups: Vec<String>,
    /// When the last renewal expires. The object is deleted a day later, or a year if it is
    /// revoked.
    pub not_after: Time,
    /// The [`Credential::fingerprint`]s of the last two renewals, the latest first. They identify a
    /// node that was offline during a CA rotation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fingerprints: Vec<String>,
    /// For a node's certificate, the Node that it registered.
    #[serde(default, rename = "nodeUID", skip_serializing_if = "Option::is_none")]
    pub node_uid: Option<String>,
    /// Whether servers and nodes reject the certificate.
    #[serde(default)]
    pub revoked: bool,
}

/// Omits the fingerprint, which would let a certificate from a stolen CA key survive a rotation.
impl From<&Credential> for IssuedCertificateSpec {
    fn from(credential: &Credential) -> Self {
        Self {
            user: credential.subject.user.clone(),
            groups: credential.subject.groups.clone(),
            not_after: Time(
                Timestamp::from_second(credential.not_after_s).unwrap_or(Timestamp::MAX),
            ),
            fingerprints: Vec::new(),
            node_uid: None,
            revoked: false,
        }
    }
}

impl IssuedCertificateSpec {
    /// When the record is deleted.
    #[must_use]
    pub fn kept_until(&self) -> Timestamp {
        self.not_after
            .0
            .plus(if self.revoked { KEPT_REVOKED } else { KEPT })
    }
}

impl k8s_openapi::Resource for IssuedCertificate {
    const API_VERSION: &str = "skep.io/v1alpha1";
    const GROUP: &str = "skep.io";
    const KIND: &str = "IssuedCertificate";
    const VERSION: &str = "v1alpha1";
    const URL_PATH_SEGMENT: &str = "issuedcertificates";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for IssuedCertificate {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl IssuedCertificate {
    /// The record for the first certificate in a PEM bundle. `None` if it identifies no user.
    #[must_use]
    pub fn of_pem(pem: &[u8]) -> Option<Self> {
        let credential = Credential::of_pem(pem)?;
        let spec = IssuedCertificateSpec::from(&credential);
        Some(Self::new(
            credential.id,
            IssuedCertificateSpec {
                fingerprints: vec![credential.fingerprint],
                ..spec
            },
        ))
    }

    /// A record that is not stored yet.
    #[must_use]
    pub fn new(id: String, spec: IssuedCertificateSpec) -> Self {
        Self {
            api_version: <Self as k8s_openapi::Resource>::API_VERSION.to_owned(),
            kind: <Self as k8s_openapi::Resource>::KIND.to_owned(),
            metadata: ObjectMeta {
                name: Some(id),
                ..ObjectMeta::default()
            },
            spec,
        }
    }

    /// The CustomResourceDefinition.
    ///
    /// # Errors
    /// Never fails: the definition is a constant.
    pub fn definition() -> serde_json::Result<CustomResourceDefinition> {
        let spec = json!({
            "type": "object",
            "required": ["user", "notAfter"],
            "properties": {
                "user": {"description": "The common name.", "type": "string"},
                "groups": {
                    "description": "The organizations.",
                    "type": "array",
                    "items": {"type": "string"},
                },
                "notAfter": {
                    "description": "When the last renewal expires.",
                    "type": "string",
                    "format": "date-time",
                },
                "fingerprints": {
                    "description": "SHA-256 of the last renewals.",
                    "type": "array",
                    "items": {"type": "string"},
                },
                "nodeUID": {
                    "description": "For a node's certificate, the Node that it registered.",
                    "type": "string",
                },
                "revoked": {
                    "description": "Whether servers and nodes reject it.",
                    "type": "boolean",
                    "default": false,
                },
            },
        });
        let description = "A client certificate and its renewals. See `skep certificate --help`.";
        skep_codec::from_value(json!({
            "metadata": {"name": "issuedcertificates.skep.io"},
            "spec": {
                "group": "skep.io",
                "scope": "Cluster",
                "names": {
                    "kind": "IssuedCertificate",
                    "plural": "issuedcertificates",
                    "singular": "issuedcertificate",
                },
                "versions": [{
                    "name": "v1alpha1",
                    "served": true,
                    "storage": true,
                    "selectableFields": [
                        {"jsonPath": ".spec.revoked"},
                        {"jsonPath": ".spec.user"},
                    ],
                    "additionalPrinterColumns": [
                        {"name": "User", "type": "string", "jsonPath": ".spec.user"},
                        {"name": "Expires", "type": "string", "jsonPath": ".spec.notAfter"},
                        {"name": "Revoked", "type": "boolean", "jsonPath": ".spec.revoked"},
                        {
                            "name": "Age",
                            "type": "date",
                            "jsonPath": ".metadata.creationTimestamp",
                        },
                    ],
                    "schema": {
                        "openAPIV3Schema": {
                            "description": description,
                            "type": "object",
                            "required": ["spec"],
                            "properties": {"spec": spec},
                        },
                    },
                }],
            },
        }))
    }
}
