//! The user of a request.

use std::collections::BTreeMap;

use rustls_pki_types::CertificateDer;
use skep_https::{Account, Credential, Subject};
use skep_registry::Requester;

/// A user and its groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// E.g. `kubernetes-admin`, `system:node:a`.
    pub name: String,
    /// E.g. `system:masters`, `system:nodes`.
    pub groups: Vec<String>,
    /// The UID of the user's object, or empty.
    pub uid: String,
    /// Further attributes, e.g. the pod to which a token is bound.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// The user of requests without credentials.
    #[must_use]
    pub fn anonymous() -> Self {
        let groups = vec!["system:unauthenticated".to_owned()];
        Self {
            name: "system:anonymous".to_owned(),
            groups,
            ..Self::default()
        }
    }

    /// A user in the given groups and `system:authenticated`.
    #[must_use]
    pub fn authenticated(user: &str, groups: &[&str]) -> Self {
        let mut groups: Vec<String> = groups.iter().map(|g| (*g).to_owned()).collect();
        if !groups.iter().any(|g| g == "system:authenticated") {
            groups.push("system:authenticated".to_owned());
        }
        Self {
            name: user.to_owned(),
            groups,
            ..Self::default()
        }
    }

    /// The common name is the user, and each organization is a group. `None` if the certificate has
    /// no common name. The TLS handshake has already verified the certificate.
    #[must_use]
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let Credential {
            subject: Subject { user, groups },
            uid,
            ..
        } = Credential::of(certificate)?;
        let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
        let digest = ring::digest::digest(&ring::digest::SHA256, certificate);
        let id = digest
            .as_ref()
            .iter()
            .fold("X509SHA256=".to_owned(), |text, byte| {
                text + &format!("{byte:02x}")
            });
        let extra = BTreeMap::from([(
            "authentication.kubernetes.io/credential-id".to_owned(),
            vec![id],
        )]);
        Some(Self {
            extra,
            uid,
            ..Self::authenticated(&user, &groups)
        })
    }

    /// Whether the request had no credentials.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.name == "system:anonymous"
    }

    /// The node's name, if the user is a node by upstream's convention.
    pub(crate) fn node(&self) -> Option<&str> {
        self.name
            .strip_prefix("system:node:")
            .filter(|name| !name.is_empty() && self.is_in("system:nodes"))
    }

    /// The account that is charged for the user's connections and requests.
    pub(crate) fn account(&self) -> Account {
        Account::of(&self.name, &self.groups)
    }

    pub(crate) fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// The user as strategies see it. Some kinds store who created them.
    pub(crate) fn requester(&self) -> Requester<'_> {
        Requester {
            user: &self.name,
            groups: &self.groups,
            uid: &self.uid,
            extra: &self.extra,
        }
    }
}
