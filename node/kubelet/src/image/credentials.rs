//! Registry credentials, as in a pod's `imagePullSecrets`. Image matching follows
//! `pkg/credentialprovider`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use skep_cri::v1;

/// Docker's own registry has several names.
const DOCKER: &str = "docker.io";
const DOCKER_NAMES: [&str; 3] = ["index.docker.io", "registry-1.docker.io", "registry.hub.docker.com"];

/// A credential for the images that match a pattern.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Credential {
    pattern: Pattern,
    pub(super) auth: v1::AuthConfig,
}

/// The name of a registry, or of images below it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Pattern {
    /// The labels of the registry's host name may hold `*`.
    host: String,
    path: String,
}

impl Pattern {
    /// Old clients write the address of an API, such as `https://HOST/v1/`.
    pub(super) fn new(name: &str) -> Self {
        let name = name.trim_start_matches("https://").trim_start_matches("http://");
        let (host, path) = name.split_once('/').unwrap_or((name, ""));
        let path = path.trim_end_matches('/');
        let path = if matches!(path, "v1" | "v2") { "" } else { path };
        Self { host: registry(host).to_owned(), path: path.to_owned() }
    }

    pub(super) fn fits(&self, image: &str) -> bool {
        let (host, path) = split(image);
        fits_host(&self.host, host) && path.starts_with(&self.path)
    }
}

/// `.dockerconfigjson`
#[derive(Deserialize)]
struct Config {
    #[serde(default)]
    auths: BTreeMap<String, Entry>,
}

#[derive(Deserialize)]
pub(super) struct Entry {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
    /// Base64 of `USER:PASSWORD`, an alternative to the two fields.
    #[serde(default)]
    auth: String,
    #[serde(default, rename = "identitytoken")]
    identity_token: String,
}

/// Reads a Secret of the type `kubernetes.io/dockerconfigjson` or `kubernetes.io/dockercfg`.
pub(super) fn read(secret: &Secret) -> Result<Vec<Credential>, String> {
    let data = |key: &str| secret.data.as_ref()?.get(key).map(|value| value.0.as_slice());
    // The error's own text can quote the Secret, and more users may read Events than Secrets.
    let parse = |error: serde_json::Error| {
        format!("it is not a Docker configuration: see line {}, column {}", error.line(), error.column())
    };
    let entries = match (data(".dockerconfigjson"), data(".dockercfg")) {
        (Some(json), _) => serde_json::from_slice::<Config>(json).map_err(parse)?.auths,
        (None, Some(json)) => serde_json::from_slice(json).map_err(parse)?,
        (None, None) => return Err("it has neither .dockerconfigjson nor .dockercfg".to_owned()),
    };
    entries.into_iter().map(|(server, entry)| credential(&server, entry)).collect()
}

pub(super) fn credential(server: &str, entry: Entry) -> Result<Credential, String> {
    let (mut username, mut password) = (entry.username, entry.password);
    if !entry.auth.is_empty() {
        let text = STANDARD.decode(entry.auth.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let pair = text.as_deref().and_then(|text| text.split_once(':'));
        let (user, secret) = pair.ok_or_else(|| format!("auths[{server:?}].auth is not USER:PASSWORD in Base64"))?;
        (username, password) = (user.to_owned(), secret.trim_end_matches('\0').to_owned());
    }
    // No `server_address`: containerd 1.6 parses it as a URL, and drops the credential if it has no
    // scheme.
    let auth = v1::AuthConfig { username, password, identity_token: entry.identity_token, ..v1::AuthConfig::default() };
    Ok(Credential { pattern: Pattern::new(server), auth })
}

/// The credentials that match an image, longest match first.
pub(super) fn matching(credentials: &[Credential], image: &str) -> Vec<v1::AuthConfig> {
    let mut fitting: Vec<&Credential> = credentials.iter().filter(|held| held.pattern.fits(image)).collect();
    fitting.sort_by_key(|held| std::cmp::Reverse(held.pattern.path.len()));
    fitting.into_iter().map(|held| held.auth.clone()).collect()
}

/// The registry of an image, and the rest of its name.
pub(super) fn split(image: &str) -> (&str, &str) {
    let is_host = |first: &str| first.contains(['.', ':']) || first == "localhost";
    match image.split_once('/') {
        Some((first, rest)) if is_host(first) => (registry(first), rest),
        _ => (DOCKER, image),
    }
}

fn registry(host: &str) -> &str {
    if DOCKER_NAMES.contains(&host) { DOCKER } else { host }
}

/// `*` matches any characters within one label. Ports must be equal.
fn fits_host(pattern: &str, host: &str) -> bool {
    let split = |name: &str| -> (Vec<String>, Option<String>) {
        let (name, port) = name.split_once(':').map_or((name, None), |(name, port)| (name, Some(port.to_owned())));
        (name.split('.').map(str::to_owned).collect(), port)
    };
    let ((patterns, port), (labels, own_port)) = (split(pattern), split(host));
    let fits = |(pattern, label): (&String, &String)| match pattern.split_once('*') {
        Some((start, end)) => {
            label.len() >= start.len() + end.len() && label.starts_with(start) && label.ends_with(end)
        }
        None => pattern == label,
    };
    port == own_port && patterns.len() == labels.len() && patterns.iter().zip(&labels).all(fits)
}

/// Identifies a credential without revealing it.
pub(super) fn fingerprint(auth: &v1::AuthConfig) -> String {
    let mut hash = Sha256::new();
    for part in [&auth.username, &auth.password, &auth.identity_token] {
        hash.update(part.len().to_be_bytes());
        hash.update(part);
    }
    hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;

    fn secret(key: &str, value: &serde_json::Value) -> Secret {
        let data = BTreeMap::from([(key.to_owned(), ByteString(value.to_string().into_bytes()))]);
        Secret { data: Some(data), ..Secret::default() }
    }

    #[test]
    fn the_most_exact_credential_comes_first() {
        let user = |name: &str| json!({"username": name, "password": "p"});
        let auths = json!({
            "registry.example.com": user("all"),
            "registry.example.com/team/a": user("team"),
            "*.example.com:5000": user("port"),
            "https://index.docker.io/v1/": {"auth": STANDARD.encode("hub:a:b")},
        });
        let credentials = read(&secret(".dockerconfigjson", &json!({"auths": auths}))).unwrap();
        let users = |image: &str| -> String {
            let found = matching(&credentials, image);
            found.iter().map(|auth| auth.username.as_str()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(users("registry.example.com/team/a:1"), "team all");
        assert_eq!(users("registry.example.com/other:1"), "all");
        assert_eq!(users("x.example.com:5000/a"), "port");
        assert_eq!(users("x.y.example.com:5000/a"), "");
        assert_eq!(users("busybox:latest"), "hub");
        assert_eq!(users("docker.io/library/busybox"), "hub");
        assert_eq!(matching(&credentials, "busybox")[0].password, "a:b");
        assert_eq!(read(&secret(".dockercfg", &auths)).unwrap(), credentials);
    }

    #[test]
    fn errors_name_what_is_wrong() {
        let error = |key: &str, value| read(&secret(key, &value)).unwrap_err();
        assert_eq!(error("x", json!({})), "it has neither .dockerconfigjson nor .dockercfg");
        let wrong = json!({"auths": {"r": {"auth": "eA=="}}});
        assert_eq!(error(".dockerconfigjson", wrong), "auths[\"r\"].auth is not USER:PASSWORD in Base64");
    }

    #[test]
    fn errors_do_not_quote_the_secret() {
        let error = read(&secret(".dockercfg", &json!({"registry.example.com": "a-password"}))).err().unwrap();
        assert!(error.contains("line 1") && !error.contains("a-password"), "{error}");
    }
}
