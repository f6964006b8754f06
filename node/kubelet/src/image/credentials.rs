//! Registry credentials in Docker's formats, from pull Secrets and from the node's files. Parsing
//! and matching follow `pkg/credentialprovider`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use k8s_openapi::api::core::v1::Secret;
use serde_json::value::RawValue;
use sha2::{Digest as _, Sha256};
use skep_cri::v1;

use super::records::Login;
use super::reference::{registry, repository, split};

/// The credentials in a pod's pull Secrets that are tried for one image. Less specific ones are
/// ignored.
#[doc(alias = "limit")]
const PULL_CREDENTIALS_MAX: usize = 32;
/// Decodes what either of Go's padded and unpadded encodings does.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// A credential for the images that match a pattern.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Credential {
    pattern: Pattern,
    pub(super) auth: v1::AuthConfig,
    secret_uid: Option<String>,
}

/// The name of a registry, or of images below it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pattern {
    /// The labels of the registry's host name may hold `*`.
    host: String,
    path: String,
}

#[derive(Clone, Copy)]
enum Format {
    /// `config.json`, with the registries in `auths`.
    Config,
    /// `.dockercfg`, with the registries at the top.
    Legacy,
}

/// A JSON object, read as Go reads a struct: `null` is like nothing, and names have any case.
struct Object<'a>(BTreeMap<String, &'a RawValue>);

impl Credential {
    pub(super) fn login(&self) -> Login {
        Login {
            secret_uid: self.secret_uid.clone(),
            fingerprint: fingerprint(&self.auth),
        }
    }
}

impl Pattern {
    /// The name is a URL with an optional scheme. Its path may start with the API's version.
    pub(super) fn new(name: &str) -> Self {
        let name = name
            .trim_start_matches("https://")
            .trim_start_matches("http://");
        let name = name.split(['?', '#']).next().unwrap_or_default();
        let (authority, path) = name.split_once('/').unwrap_or((name, ""));
        let host = authority.rsplit('@').next().unwrap_or_default();
        let (first, rest) = path.split_once('/').unwrap_or((path, ""));
        let path = percent_encoding::percent_decode_str(if matches!(first, "v1" | "v2") {
            rest
        } else {
            path
        });
        Self {
            host: registry(host).to_owned(),
            path: path.decode_utf8_lossy().into_owned(),
        }
    }

    pub(super) fn fits(&self, repository: &str) -> bool {
        let (host, path) = split(repository);
        (path.starts_with(&self.path) || self.path.strip_suffix('/') == Some(path))
            && fits_host(&self.host, host)
    }
}

impl<'a> Object<'a> {
    fn parse(json: &'a str) -> serde_json::Result<Self> {
        serde_json::from_str::<Option<_>>(json).map(|fields| Self(fields.unwrap_or_default()))
    }

    /// A field's JSON. Of several spellings, the last in the text counts.
    fn get(&self, name: &str) -> Option<&'a str> {
        let values = self
            .0
            .iter()
            .filter(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.get());
        values
            .filter(|json| *json != "null")
            .max_by_key(|json| json.as_ptr())
    }
}

/// Reads a Secret of the type `kubernetes.io/dockerconfigjson` or `kubernetes.io/dockercfg`.
pub(super) fn read(secret: &Secret) -> Result<Vec<Credential>, String> {
    let data = |key: &str| {
        secret
            .data
            .as_ref()?
            .get(key)
            .map(|value| value.0.as_slice())
    };
    let is_legacy = secret.type_.as_deref() == Some("kubernetes.io/dockercfg");
    let mut credentials = match (data(".dockerconfigjson"), data(".dockercfg")) {
        (Some(json), _) if !is_legacy => parse(json, Format::Config)?,
        (_, Some(json)) => parse(json, Format::Legacy)?,
        _ => return Err("it has neither .dockerconfigjson nor .dockercfg".to_owned()),
    };
    credentials
        .iter_mut()
        .for_each(|credential| credential.secret_uid.clone_from(&secret.metadata.uid));
    Ok(credentials)
}

/// Reads the first valid one of the node's Docker configuration files.
pub(super) fn of_node(root_dir: &Path) -> Vec<Credential> {
    let own = [root_dir, Path::new(crate::kubelet_dir::KUBELET_DIR)].map(Path::to_owned);
    let homes: Vec<PathBuf> = std::env::var_os("HOME")
        .into_iter()
        .chain(["/".into()])
        .map(PathBuf::from)
        .collect();
    let current = own
        .iter()
        .cloned()
        .chain(homes.iter().map(|home| home.join(".docker")));
    let current = current.map(|dir| (dir.join("config.json"), Format::Config));
    let legacy = own
        .iter()
        .chain(&homes)
        .map(|dir| (dir.join(".dockercfg"), Format::Legacy));
    let read = |(file, format): (PathBuf, Format)| {
        let parsed = parse(&std::fs::read(&file).ok()?, format);
        parsed
            .inspect_err(|error| {
                tracing::warn!(
                    ?file,
                    error,
                    "invalid registry credentials; skipping the file"
                );
            })
            .ok()
    };
    current.chain(legacy).find_map(read).unwrap_or_default()
}

fn parse(json: &[u8], format: Format) -> Result<Vec<Credential>, String> {
    let json = String::from_utf8_lossy(json);
    // The parser's own errors can quote the Secret, and more users may read Events than Secrets.
    let top = Object::parse(&json).map_err(|error| {
        format!(
            "it is not a Docker configuration: see line {}, column {}",
            error.line(),
            error.column()
        )
    })?;
    let entries = match format {
        Format::Config => Object::parse(top.get("auths").unwrap_or("null"))
            .map_err(|_| "auths is not an object")?,
        Format::Legacy => top,
    };
    entries
        .0
        .iter()
        .map(|(server, entry)| credential(server, entry))
        .collect()
}

pub(super) fn credential(server: &str, entry: &RawValue) -> Result<Credential, String> {
    let pattern = Pattern::new(server);
    let invalid = |what: &str| format!("auths[{:?}]{what}", pattern.host);
    let entry = Object::parse(entry.get()).map_err(|_| invalid(" is not an object"))?;
    let field = |name: &str| {
        let text = entry
            .get(name)
            .map_or(Ok(String::new()), serde_json::from_str);
        text.map_err(|_| invalid(&format!(".{name} is not a string")))
    };
    let mut username = field("username")?;
    let mut password = field("password")?;
    let encoded = field("auth")?;
    if !encoded.is_empty() {
        let bytes = BASE64
            .decode(encoded.trim().replace(['\r', '\n'], ""))
            .unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let (user, secret) = text
            .split_once(':')
            .ok_or_else(|| invalid(".auth is not USER:PASSWORD in Base64"))?;
        (username, password) = (user.to_owned(), secret.trim_end_matches('\0').to_owned());
    }
    // The kubelet ignores this field, so no value of it is an error.
    let identity_token = field("identitytoken").unwrap_or_default();
    // No `server_address`: containerd 1.6 parses it as a URL, and drops the credential if it has no
    // scheme.
    let auth = v1::AuthConfig {
        username,
        password,
        identity_token,
        ..v1::AuthConfig::default()
    };
    Ok(Credential {
        pattern,
        auth,
        secret_uid: None,
    })
}

/// The credentials that match an image: exact hosts before wildcards, and longer paths first.
pub(super) fn matching(credentials: &[Credential], image: &str) -> Vec<Credential> {
    let repository = repository(image);
    let mut fitting: Vec<_> = credentials
        .iter()
        .filter(|credential| credential.pattern.fits(&repository))
        .cloned()
        .collect();
    fitting.sort_by(|a, b| b.pattern.cmp(&a.pattern));
    fitting.truncate(PULL_CREDENTIALS_MAX);
    fitting
}

/// `*` matches any characters within one label. Ports must be equal.
fn fits_host(pattern: &str, host: &str) -> bool {
    let split = |name: &str| -> (Vec<String>, Option<String>) {
        let (name, port) = name
            .split_once(':')
            .map_or((name, None), |(name, port)| (name, Some(port.to_owned())));
        (name.split('.').map(str::to_owned).collect(), port)
    };
    let (patterns, port) = split(pattern);
    let (labels, own_port) = split(host);
    let fits = |(pattern, label): (&String, &String)| {
        let Some((start, rest)) = pattern.split_once('*') else {
            return pattern == label;
        };
        let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
        let Some(inner) = label
            .strip_prefix(start)
            .and_then(|label| label.strip_suffix(end))
        else {
            return false;
        };
        middle
            .split('*')
            .try_fold(inner, |left, part| Some(left.split_once(part)?.1))
            .is_some()
    };
    port == own_port && patterns.len() == labels.len() && patterns.iter().zip(&labels).all(fits)
}

/// Identifies a credential without revealing it.
fn fingerprint(auth: &v1::AuthConfig) -> String {
    let mut hash = Sha256::new();
    for part in [&auth.username, &auth.password, &auth.identity_token] {
        hash.update(part.len().to_be_bytes());
        hash.update(part);
    }
    hash.finalize()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;

    fn secret(key: &str, value: &serde_json::Value) -> Secret {
        let data = BTreeMap::from([(key.to_owned(), ByteString(value.to_string().into_bytes()))]);
        Secret {
            data: Some(data),
            ..Secret::default()
        }
    }

    #[test]
    fn the_most_exact_credential_comes_first() {
        let user = |name: &str| json!({"username": name, "password": "p"});
        let auths = json!({
            "registry.example.com": user("all"),
            "registry.example.com/team/a": user("team"),
            "*.example.com:5000": user("port"),
            "https://index.docker.io/v1/": {"auth": BASE64.encode("hub:a:b")},
        });
        let credentials = read(&secret(".dockerconfigjson", &json!({"auths": auths}))).unwrap();
        let users = |image: &str| -> String {
            let found = matching(&credentials, image);
            found
                .iter()
                .map(|found| found.auth.username.as_str())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(users("registry.example.com/team/a:1"), "team all");
        assert_eq!(users("registry.example.com/other:1"), "all");
        assert_eq!(users("x.example.com:5000/a"), "port");
        assert_eq!(users("x.y.example.com:5000/a"), "");
        assert_eq!(users("busybox:latest"), "hub");
        assert_eq!(users("docker.io/library/busybox"), "hub");
        assert_eq!(matching(&credentials, "busybox")[0].auth.password, "a:b");
        let many = vec![matching(&credentials, "busybox").remove(0); PULL_CREDENTIALS_MAX + 1];
        assert_eq!(matching(&many, "busybox").len(), PULL_CREDENTIALS_MAX);
        assert_eq!(read(&secret(".dockercfg", &auths)).unwrap(), credentials);
    }

    #[test]
    fn errors_name_what_is_wrong() {
        let error = |key: &str, value| read(&secret(key, &value)).unwrap_err();
        assert_eq!(
            error("x", json!({})),
            "it has neither .dockerconfigjson nor .dockercfg"
        );
        let wrong = json!({"auths": {"r": {"auth": "eA=="}}});
        assert_eq!(
            error(".dockerconfigjson", wrong),
            "auths[\"r\"].auth is not USER:PASSWORD in Base64"
        );
    }

    #[test]
    fn errors_do_not_quote_the_secret() {
        for value in [
            json!("a-password"),
            json!({"r": "a-password"}),
            json!({"u:a-password@r": {"auth": ["a-password"]}}),
        ] {
            let error = read(&secret(".dockercfg", &value)).unwrap_err();
            assert!(!error.contains("a-password"), "{error}");
        }
    }

    #[test]
    fn entries_are_read_as_go_reads_them() {
        for entry in [
            json!({"auth": "YW5u\r\nOnA=\n"}),
            json!({"auth": "YW5uOnA", "username": "other"}),
            json!({"AUTH": "YW5uOnB="}),
            json!({
                "username": "other",
                "Username": "ann",
                "Password": "p",
                "password": null,
                "auth": null,
            }),
        ] {
            let found = read(&secret(
                ".dockerconfigjson",
                &json!({"Auths": {"a": entry, "b": null}}),
            ))
            .unwrap();
            assert_eq!(
                [&found[0].auth.username, &found[0].auth.password],
                ["ann", "p"],
                "{entry}"
            );
        }
    }

    #[test]
    fn patterns_are_urls() {
        let fits = |name: &str| Pattern::new(name).fits("eu-hub-1.example/team/app");
        for name in [
            "https://eu-hub-1.example/v2/team",
            "u@eu-hub-1.example?a",
            "*-hub-*.example/team/",
            "*.*/te",
        ] {
            assert!(fits(name), "{name}");
        }
        for name in [
            "eu-hub-1.example/v2/other",
            "eu-hub-1.example/te/",
            "*-x-*.example",
            "*",
            "*.*:443",
        ] {
            assert!(!fits(name), "{name}");
        }
        assert!(Pattern::new(&repository("busybox")).fits(&repository("library/busybox:1")));
    }
}
