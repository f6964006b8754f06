//! The file `EncryptionConfiguration`, version `apiserver.config.k8s.io/v1`.

use std::collections::HashSet;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::SignedDuration;
use serde::Deserialize;

const API_VERSION: &str = "apiserver.config.k8s.io/v1";
const KIND: &str = "EncryptionConfiguration";
const AES_KEY_LENS: &[usize] = &[16, 24, 32];
const SECRETBOX_KEY_LENS: &[usize] = &[32];
const KMS_TIMEOUT: Duration = Duration::from_secs(3);

/// An error in an `EncryptionConfiguration`. Never contains a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigurationError {
    /// The text is not YAML, or a field has another type or name.
    #[error("{0}")]
    Syntax(String),
    /// A field has an invalid value.
    #[error("{field}: {message}")]
    Field {
        /// The path of the field, e.g. `resources[0].providers[0].aescbc.keys[0].secret`.
        field: String,
        /// Why the value is invalid.
        message: String,
    },
}

pub(crate) fn field_error(
    field: impl Into<String>,
    message: impl Into<String>,
) -> ConfigurationError {
    ConfigurationError::Field {
        field: field.into(),
        message: message.into(),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Document {
    api_version: String,
    kind: String,
    pub resources: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    pub resources: Vec<String>,
    pub providers: Vec<Provider>,
}

#[derive(Deserialize)]
#[serde(try_from = "Element")]
pub(crate) enum Provider {
    Aesgcm(Keys),
    Aescbc(Keys),
    Secretbox(Keys),
    Kms(Kms),
    Identity,
}

/// An element of the list of providers. It must have one field.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Element {
    aesgcm: Option<Keys>,
    aescbc: Option<Keys>,
    secretbox: Option<Keys>,
    kms: Option<Kms>,
    identity: Option<Identity>,
}

impl TryFrom<Element> for Provider {
    type Error = &'static str;

    fn try_from(element: Element) -> Result<Self, Self::Error> {
        let Element {
            aesgcm,
            aescbc,
            secretbox,
            kms,
            identity,
        } = element;
        let all = [
            aesgcm.map(Self::Aesgcm),
            aescbc.map(Self::Aescbc),
            secretbox.map(Self::Secretbox),
            kms.map(Self::Kms),
            identity.map(|Identity {}| Self::Identity),
        ];
        let mut all = all.into_iter().flatten();
        match (all.next(), all.next()) {
            (Some(provider), None) => Ok(provider),
            (None, _) => Err(
                "an element needs one of the providers aesgcm, aescbc, secretbox, kms, identity",
            ),
            _ => Err(
                "more than one provider specified in a single element, should split into different list elements",
            ),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Keys {
    pub keys: Vec<Key>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Key {
    pub name: String,
    secret: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Kms {
    #[serde(default)]
    api_version: String,
    pub name: String,
    pub endpoint: String,
    timeout: Option<SignedDuration>,
}

impl Document {
    pub(crate) fn parse(text: &str) -> Result<Self, ConfigurationError> {
        let document: Self = serde_saphyr::from_str(text)
            .map_err(|error| ConfigurationError::Syntax(error.to_string()))?;
        if document.kind != KIND {
            return Err(field_error("kind", format!("must be {KIND}")));
        }
        if document.api_version != API_VERSION {
            return Err(field_error("apiVersion", format!("must be {API_VERSION}")));
        }
        if document.resources.is_empty() {
            return Err(field_error("resources", "at least one entry is required"));
        }
        let mut plugins = HashSet::new();
        for (number, entry) in document.resources.iter().enumerate() {
            entry.check(&format!("resources[{number}]"), &mut plugins)?;
        }
        Ok(document)
    }
}

impl Entry {
    fn check<'a>(
        &'a self,
        at: &str,
        plugins: &mut HashSet<&'a str>,
    ) -> Result<(), ConfigurationError> {
        for (field, len) in [
            ("resources", self.resources.len()),
            ("providers", self.providers.len()),
        ] {
            if len == 0 {
                return Err(field_error(
                    format!("{at}.{field}"),
                    "at least one entry is required",
                ));
            }
        }
        for (number, name) in self.resources.iter().enumerate() {
            check_resource(name)
                .map_err(|why| field_error(format!("{at}.resources[{number}]"), why))?;
        }
        let parsed: Vec<_> = self
            .resources
            .iter()
            .map(|name| parse_resource(name))
            .collect();
        for (number, one) in parsed.iter().enumerate() {
            let overlaps = |other: &(&str, &str)| {
                one == other
                    || *one == ("*", "*")
                    || *other == ("*", "*")
                    || one.1 == other.1 && [one.0, other.0].contains(&"*")
            };
            if parsed[..number].iter().any(overlaps) {
                let why = "overlaps with another element's resources";
                return Err(field_error(format!("{at}.resources[{number}]"), why));
            }
        }
        for (number, provider) in self.providers.iter().enumerate() {
            let at = format!("{at}.providers[{number}]");
            if let Provider::Kms(kms) = provider {
                kms.check(&format!("{at}.kms"))?;
                if !plugins.insert(&kms.name) {
                    return Err(field_error(
                        format!("{at}.kms.name"),
                        "duplicate provider name",
                    ));
                }
            }
        }
        Ok(())
    }
}

fn check_resource(name: &str) -> Result<(), &'static str> {
    match parse_resource(name) {
        _ if name.chars().any(char::is_uppercase) => Err("resource names must be lowercase"),
        _ if name == "*" => {
            Err("must be '*.' for all resources of the core group, or '*.*' for all resources")
        }
        (resource, "*") if resource != "*" => {
            Err("a resource name cannot be combined with all groups")
        }
        (_, "events.k8s.io") => Err("events are stored in the core group: use 'events'"),
        (_, "extensions") => Err("the group 'extensions' no longer exists"),
        ("", _) => Err("the name of a resource is missing"),
        _ => Ok(()),
    }
}

/// Splits `RESOURCE.GROUP`. The core group is empty.
pub(crate) fn parse_resource(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or((name, ""))
}

impl Keys {
    /// The keys' names and secrets. `at` is the field of the provider.
    pub(crate) fn decode(
        &self,
        at: &str,
        aes: bool,
    ) -> Result<Vec<(&str, Vec<u8>)>, ConfigurationError> {
        let lens = if aes {
            AES_KEY_LENS
        } else {
            SECRETBOX_KEY_LENS
        };
        if self.keys.is_empty() {
            return Err(field_error(
                format!("{at}.keys"),
                "at least one key is required",
            ));
        }
        let mut decoded = Vec::with_capacity(self.keys.len());
        for (number, key) in self.keys.iter().enumerate() {
            let at = format!("{at}.keys[{number}]");
            if key.name.is_empty() {
                return Err(field_error(format!("{at}.name"), "is required"));
            }
            let secret = STANDARD.decode(&key.secret);
            let secret = secret
                .map_err(|_| field_error(format!("{at}.secret"), "must be encoded as base64"))?;
            if !lens.contains(&secret.len()) {
                let why = format!("has {} bytes, expected one of {lens:?}", secret.len());
                return Err(field_error(format!("{at}.secret"), why));
            }
            decoded.push((key.name.as_str(), secret));
        }
        Ok(decoded)
    }
}

impl Kms {
    fn check(&self, at: &str) -> Result<(), ConfigurationError> {
        let fail = |field, why| Err(field_error(format!("{at}.{field}"), why));
        match self {
            _ if self.api_version != "v2" => {
                fail("apiVersion", "must be v2: KMS v1 is not supported")
            }
            _ if self.name.is_empty() || self.name.contains(':') => {
                fail("name", "is required, and must not contain ':'")
            }
            _ if !self.endpoint.starts_with("unix://") => {
                fail("endpoint", "must start with unix://")
            }
            _ if self.timeout.is_some_and(|timeout| !timeout.is_positive()) => {
                fail("timeout", "must be positive")
            }
            _ => Ok(()),
        }
    }

    /// The timeout of each call.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
            .and_then(|timeout| timeout.try_into().ok())
            .unwrap_or(KMS_TIMEOUT)
    }
}
