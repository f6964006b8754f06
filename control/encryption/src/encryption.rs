//! Which resources are encrypted, and with which keys.

use std::sync::Arc;

use bytes::Bytes;
use crypto_secretbox::KeyInit as _;
use crypto_secretbox::XSalsa20Poly1305;

use crate::cipher::{Cbc, Cipher, Gcm};
use crate::configuration::{self, ConfigurationError, Document, parse_resource};
use crate::kms::Kms;
use crate::path::ObjectPath;

/// The prefix of all encrypted values. No plain object has it.
pub(crate) const ENCRYPTED: &[u8] = b"k8s:enc:";

/// The keys of a cluster, and the resources that they encrypt. The default encrypts nothing.
#[derive(Default)]
pub struct Encryption {
    rules: Vec<Rule>,
    /// In the order of the configuration. All of them decrypt.
    providers: Vec<Provider>,
}

struct Rule {
    /// `*` means all.
    resource: String,
    /// `*` means all.
    group: String,
    /// The provider that encrypts: the first one of the resource.
    writer: usize,
}

struct Provider {
    /// The prefix of its values. Empty for [`Key::None`].
    prefix: Vec<u8>,
    key: Key,
}

enum Key {
    /// `identity`: values are stored as they are.
    None,
    Own(Cipher),
    Plugin(Arc<Kms>),
}

impl Encryption {
    /// Reads an `EncryptionConfiguration`, YAML or JSON. Must be called inside a tokio runtime if
    /// it names KMS plugins.
    ///
    /// # Errors
    /// The text is not a valid configuration. The error names the field.
    pub fn parse(text: &str) -> Result<Self, ConfigurationError> {
        let document = Document::parse(text)?;
        let mut new = Self::default();
        for (number, entry) in document.resources.iter().enumerate() {
            let writer = new.providers.len();
            for (place, provider) in entry.providers.iter().enumerate() {
                new.add(provider, &format!("resources[{number}].providers[{place}]"))?;
            }
            for (place, name) in entry.resources.iter().enumerate() {
                let (resource, group) = parse_resource(name);
                let masks = |rule: &Rule| {
                    rule.resource == "*" && (rule.group == "*" || rule.group == group)
                };
                if new
                    .rules
                    .iter()
                    .any(|rule| masks(rule) && rule.writer != writer)
                {
                    let field = format!("resources[{number}].resources[{place}]");
                    return Err(configuration::field_error(
                        field,
                        "an earlier entry covers this resource",
                    ));
                }
                new.rules.push(Rule {
                    resource: resource.to_owned(),
                    group: group.to_owned(),
                    writer,
                });
            }
        }
        Ok(new)
    }

    fn add(
        &mut self,
        provider: &configuration::Provider,
        at: &str,
    ) -> Result<(), ConfigurationError> {
        use configuration::Provider as P;
        let mut keys =
            |scheme: &str, keys: &configuration::Keys, make: &dyn Fn(Vec<u8>) -> Option<Cipher>| {
                let at = format!("{at}.{scheme}");
                for (name, secret) in keys.decode(&at, scheme != "secretbox")? {
                    let key = make(secret).map(Key::Own);
                    let key = key.ok_or_else(|| {
                        configuration::field_error(format!("{at}.keys"), "invalid key length")
                    })?;
                    self.providers.push(Provider {
                        prefix: format!("k8s:enc:{scheme}:v1:{name}:").into_bytes(),
                        key,
                    });
                }
                Ok(())
            };
        match provider {
            P::Aesgcm(given) => keys("aesgcm", given, &|key| Gcm::new(&key).map(Cipher::AesGcm)),
            P::Aescbc(given) => keys("aescbc", given, &|key| Cbc::new(key).map(Cipher::AesCbc)),
            P::Secretbox(given) => keys("secretbox", given, &|key| {
                XSalsa20Poly1305::new_from_slice(&key)
                    .ok()
                    .map(|key| Cipher::Secretbox(Box::new(key)))
            }),
            P::Identity => {
                self.providers.push(Provider {
                    prefix: Vec::new(),
                    key: Key::None,
                });
                Ok(())
            }
            P::Kms(given) => {
                let plugin = Kms::new(given)
                    .map_err(|why| configuration::field_error(format!("{at}.kms.endpoint"), why))?;
                let prefix = format!("k8s:enc:kms:v2:{}:", given.name).into_bytes();
                self.providers.push(Provider {
                    prefix,
                    key: Key::Plugin(Arc::new(plugin)),
                });
                Ok(())
            }
        }
    }

    /// The provider that encrypts an object, as upstream chooses it: by the resource, by its group,
    /// or by the rule for everything.
    fn writer(&self, path: &ObjectPath<'_>) -> Option<&Provider> {
        let find = |resource: &str, group: &str| {
            self.rules
                .iter()
                .find(|rule| rule.resource == resource && rule.group == group)
        };
        let rule = find(path.plural, path.group)
            .or_else(|| find("*", path.group))
            .or_else(|| find("*", "*"))?;
        self.providers.get(rule.writer)
    }

    /// The stored form of a value. Only values of encrypted resources are copied.
    pub(crate) fn encrypt(&self, key: &[u8], value: &Bytes) -> Result<Bytes, String> {
        if self.rules.is_empty() {
            return Ok(value.clone());
        }
        let Some(path) = ObjectPath::of(key) else {
            return Ok(value.clone());
        };
        let Some(Provider { prefix, key }) = self.writer(&path) else {
            return Ok(value.clone());
        };
        let data = match key {
            Key::None => return Ok(value.clone()),
            Key::Own(cipher) => cipher
                .encrypt(value, &path.upstream())
                .map_err(|error| error.to_string())?,
            Key::Plugin(plugin) => plugin.encrypt(value, &path.upstream())?,
        };
        Ok([&prefix[..], &data].concat().into())
    }

    /// Decrypts a stored value.
    pub(crate) async fn decrypt(&self, key: &[u8], stored: &[u8]) -> Result<Bytes, String> {
        let path = ObjectPath::of(key)
            .map(|path| path.upstream())
            .unwrap_or_default();
        let mut why = "the encryption configuration does not contain its key".to_owned();
        for provider in self
            .providers
            .iter()
            .filter(|provider| !provider.prefix.is_empty())
        {
            let Some(data) = stored.strip_prefix(&provider.prefix[..]) else {
                continue;
            };
            let value = match &provider.key {
                Key::None => continue,
                Key::Own(cipher) => cipher
                    .decrypt(data, &path)
                    .map_err(|error| error.to_string()),
                Key::Plugin(plugin) => plugin.decrypt(data, &path).await,
            };
            match value {
                Ok(value) => return Ok(value.into()),
                Err(error) => why = error,
            }
        }
        Err(why)
    }

    /// Whether a write would store the value with the same key again.
    pub(crate) fn is_current(&self, key: &[u8], stored: &[u8]) -> bool {
        match ObjectPath::of(key).and_then(|path| self.writer(&path)) {
            None | Some(Provider { key: Key::None, .. }) => !stored.starts_with(ENCRYPTED),
            Some(Provider { prefix, key }) => match (stored.strip_prefix(&prefix[..]), key) {
                (Some(data), Key::Plugin(plugin)) => plugin.is_current(data),
                (data, _) => data.is_some(),
            },
        }
    }

    /// Whether a rule names the object's resource.
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        !self.rules.is_empty()
            && ObjectPath::of(key).is_some_and(|path| self.writer(&path).is_some())
    }

    pub(crate) fn plugins(&self) -> impl Iterator<Item = &Arc<Kms>> {
        self.providers
            .iter()
            .filter_map(|provider| match &provider.key {
                Key::Plugin(plugin) => Some(plugin),
                _ => None,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

    fn configuration(resources: &str) -> String {
        format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: {resources}"
        )
    }

    fn refusal(resources: &str) -> String {
        Encryption::parse(&configuration(resources))
            .err()
            .unwrap()
            .to_string()
    }

    #[tokio::test]
    async fn the_first_provider_of_a_resource_encrypts() {
        let text = format!(
            "[{{resources: [secrets, '*.apps'], providers: [{{aesgcm: {{keys: [{{name: a, secret: {KEY}}}]}}}}, \
             {{identity: {{}}}}]}}, {{resources: [configmaps], providers: [{{identity: {{}}}}, {{secretbox: {{keys: \
             [{{name: b, secret: {KEY}}}]}}}}]}}]"
        );
        let keys = Encryption::parse(&configuration(&text)).unwrap();
        let value = Bytes::from_static(b"{}");
        for (key, prefix) in [
            ("/registry/core/secrets/a/b", &b"k8s:enc:aesgcm:v1:a:"[..]),
            ("/registry/apps/deployments/a/b", b"k8s:enc:aesgcm:v1:a:"),
            ("/registry/core/configmaps/a/b", b"{}"),
            ("/registry/core/pods/a/b", b"{}"),
            ("/registry/claims/nodeports/1", b"{}"),
        ] {
            let stored = keys.encrypt(key.as_bytes(), &value).unwrap();
            assert!(stored.starts_with(prefix), "{key}");
            assert!(keys.is_current(key.as_bytes(), &stored));
            if stored != value {
                assert_eq!(keys.decrypt(key.as_bytes(), &stored).await.unwrap(), value);
                assert!(!keys.is_current(key.as_bytes(), &value));
                let why = Encryption::default()
                    .decrypt(key.as_bytes(), &stored)
                    .await
                    .unwrap_err();
                assert!(why.contains("does not contain its key"), "{why}");
            }
        }
    }

    #[test]
    fn a_refusal_names_the_field() {
        let provider = "providers: [{identity: {}}]";
        for (resources, expected) in [
            ("[]".to_owned(), "resources: at least one"),
            (
                format!("[{{resources: ['*'], {provider}}}]"),
                "resources[0].resources[0]: must be '*.'",
            ),
            (
                format!("[{{resources: [secrets, '*.'], {provider}}}]"),
                "resources[0].resources[1]: overlaps with",
            ),
            (
                format!(
                    "[{{resources: ['*.*'], {provider}}}, {{resources: [secrets], {provider}}}]"
                ),
                "resources[1].resources[0]: an earlier entry covers",
            ),
            (
                "[{resources: [secrets], providers: [{aescbc: {keys: [{name: a, secret: \
                 c2hvcnQ=}]}}]}]"
                    .to_owned(),
                "resources[0].providers[0].aescbc.keys[0].secret: has 5 bytes, expected one of \
                 [16, 24, 32]",
            ),
            (
                "[{resources: [secrets], providers: [{kms: {name: a, endpoint: 'unix:///a'}}]}]"
                    .to_owned(),
                "resources[0].providers[0].kms.apiVersion: must be v2",
            ),
            (
                format!("[{{resources: [secrets], {provider}, other: 1}}]"),
                "unknown field `other`",
            ),
            (
                "[{resources: [secrets], providers: [{}]}]".to_owned(),
                "an element needs one of the providers",
            ),
            (
                "[{resources: [secrets], providers: [{identity: {}, secretbox: {keys: []}}]}]"
                    .to_owned(),
                "more than one provider specified in a single element",
            ),
        ] {
            let refusal = refusal(&resources);
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}
