//! Credential provider plugins: binaries on the node that return registry credentials (KEP-2133).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use jiff::SignedDuration;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::credentials::{Credential, Pattern, credential, matching};
use super::reference::split;

const API_VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The node's plugins, and their cached responses.
#[derive(Default)]
pub(crate) struct Providers {
    dir: PathBuf,
    plugins: Vec<Plugin>,
    answers: Mutex<Vec<Answer>>,
}

/// `CredentialProviderConfig` of `kubelet.config.k8s.io/v1`
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Config {
    api_version: String,
    kind: String,
    providers: Vec<Plugin>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Plugin {
    name: String,
    match_images: Vec<String>,
    default_cache_duration: SignedDuration,
    api_version: String,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<Variable>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    value: String,
}

/// `CredentialProviderResponse`
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    cache_key_type: Scope,
    cache_duration: Option<SignedDuration>,
    #[serde(default)]
    auth: Option<BTreeMap<String, Box<RawValue>>>,
}

/// The images that a response applies to.
#[derive(Clone, Copy, Deserialize)]
enum Scope {
    Image,
    Registry,
    Global,
}

struct Answer {
    plugin: String,
    /// The image or registry. Empty for all.
    key: String,
    until: Instant,
    credentials: Vec<Credential>,
}

impl Providers {
    /// Reads the configuration.
    ///
    /// # Errors
    /// The configuration is unreadable or invalid, or a plugin binary is missing.
    pub(crate) fn open(config: &Path, dir: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(config);
        let plugins = text
            .map_err(anyhow::Error::from)
            .and_then(|text| parse(&text, dir));
        let plugins = plugins
            .with_context(|| format!("read the credential providers in {}", config.display()))?;
        Ok(Self {
            dir: dir.to_owned(),
            plugins,
            answers: Mutex::default(),
        })
    }

    /// Runs the plugins that match a repository. A plugin that fails is skipped.
    pub(super) async fn credentials(&self, image: &str) -> Vec<Credential> {
        let mut all = Vec::new();
        let fits = |plugin: &&Plugin| {
            plugin
                .match_images
                .iter()
                .any(|pattern| Pattern::new(pattern).fits(image))
        };
        for plugin in self.plugins.iter().filter(fits) {
            match self.ask(plugin, image).await {
                Ok(credentials) => all.extend(matching(&credentials, image)),
                Err(error) => {
                    tracing::warn!(
                        provider = plugin.name,
                        image,
                        error = crate::chain(error),
                        "credential provider failed; skipping it"
                    );
                }
            }
        }
        all
    }

    async fn ask(&self, plugin: &Plugin, image: &str) -> anyhow::Result<Vec<Credential>> {
        let registry = split(image).0.to_owned();
        let keys = [image.to_owned(), registry, String::new()];
        {
            let mut cached = self.answers.lock();
            cached.retain(|answer| answer.until > Instant::now());
            let known = cached
                .iter()
                .find(|answer| answer.plugin == plugin.name && keys.contains(&answer.key));
            if let Some(answer) = known {
                return Ok(answer.credentials.clone());
            }
        }
        let response = run(&self.dir.join(&plugin.name), plugin, image).await?;
        let entries = response.auth.unwrap_or_default().into_iter();
        let credentials: Result<Vec<_>, String> = entries
            .map(|(server, entry)| credential(&server, &entry))
            .collect();
        let credentials = credentials.map_err(anyhow::Error::msg)?;
        let lasts = response
            .cache_duration
            .unwrap_or(plugin.default_cache_duration);
        let [name, registry, global] = keys;
        let key = match response.cache_key_type {
            Scope::Image => name,
            Scope::Registry => registry,
            Scope::Global => global,
        };
        if let Some(until) = Instant::now().checked_add(lasts.try_into().unwrap_or_default()) {
            let answer = Answer {
                plugin: plugin.name.clone(),
                key,
                until,
                credentials: credentials.clone(),
            };
            self.answers.lock().push(answer);
        }
        Ok(credentials)
    }
}

fn parse(text: &str, dir: &Path) -> anyhow::Result<Vec<Plugin>> {
    let config: Config = serde_saphyr::from_str(text)?;
    ensure!(
        config.api_version == "kubelet.config.k8s.io/v1"
            && config.kind == "CredentialProviderConfig",
        "apiVersion, kind: must be kubelet.config.k8s.io/v1 and CredentialProviderConfig"
    );
    for (number, plugin) in config.providers.iter().enumerate() {
        let at = format!("providers[{number}]");
        ensure!(
            plugin.api_version == API_VERSION,
            "{at}.apiVersion: must be {API_VERSION}"
        );
        ensure!(
            !plugin.match_images.is_empty(),
            "{at}.matchImages: at least one image is required"
        );
        ensure!(
            !plugin.default_cache_duration.is_negative(),
            "{at}.defaultCacheDuration: must not be negative"
        );
        let is_name =
            !plugin.name.is_empty() && !plugin.name.contains('/') && !plugin.name.starts_with('.');
        ensure!(
            is_name,
            "{at}.name: {:?} is not a valid binary name",
            plugin.name
        );
        let binary = dir.join(&plugin.name);
        ensure!(
            binary.is_file(),
            "{at}.name: there is no {}",
            binary.display()
        );
    }
    Ok(config.providers)
}

async fn run(binary: &Path, plugin: &Plugin, image: &str) -> anyhow::Result<Response> {
    let mut command = Command::new(binary);
    command.args(&plugin.args).envs(
        plugin
            .env
            .iter()
            .map(|variable| (&variable.name, &variable.value)),
    );
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().context("start the plugin")?;
    let request =
        json!({"apiVersion": API_VERSION, "kind": "CredentialProviderRequest", "image": image})
            .to_string();
    if let Some(mut stdin) = child.stdin.take() {
        // A plugin may respond without reading the request.
        let _unread = stdin.write_all(request.as_bytes()).await;
    }
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output())
        .await
        .context("plugin timed out")??;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}: {}",
        output.status,
        said.trim()
    );
    let response: Response =
        serde_json::from_slice(&output.stdout).context("parse the response")?;
    ensure!(
        response.api_version == API_VERSION,
        "the response has apiVersion {:?}",
        response.api_version
    );
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const CONFIG: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: provider
  matchImages: ['*.example.com/team']
  defaultCacheDuration: 12h
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  args: [get]
  env: [{name: USER_NAME, value: robot}]
";

    /// A plugin that records each request.
    fn plugin(dir: &Path) {
        let answer = r#"{"apiVersion":"credentialprovider.kubelet.k8s.io/v1","kind":"CredentialProviderResponse",
            "cacheKeyType":"Registry","auth":{"a.example.com":{"username":"'$USER_NAME-$1'","password":"p"}}}"#;
        let script = format!(
            "#!/bin/sh\ncat >> {0}/requests\necho >> {0}/requests\necho '{answer}'\n",
            dir.display()
        );
        std::fs::write(dir.join("provider"), script).unwrap();
        std::fs::set_permissions(dir.join("provider"), PermissionsExt::from_mode(0o755)).unwrap();
    }

    #[tokio::test]
    async fn a_plugin_is_asked_once_for_each_registry() {
        let dir = tempfile::tempdir().unwrap();
        plugin(dir.path());
        std::fs::write(dir.path().join("config"), CONFIG).unwrap();
        let providers = Providers::open(&dir.path().join("config"), dir.path()).unwrap();
        for image in ["a.example.com/team/app:1", "a.example.com/team/other:1"] {
            let found = providers.credentials(image).await;
            assert_eq!(
                found
                    .iter()
                    .map(|found| found.auth.username.as_str())
                    .collect::<Vec<_>>(),
                ["robot-get"]
            );
        }
        assert!(
            providers
                .credentials("a.example.com/other:1")
                .await
                .is_empty()
        );
        let requests = std::fs::read_to_string(dir.path().join("requests")).unwrap();
        assert_eq!(requests.lines().count(), 1, "{requests}");
        assert!(requests.contains("a.example.com/team/app:1"), "{requests}");
    }

    #[test]
    fn errors_name_the_field() {
        let dir = tempfile::tempdir().unwrap();
        plugin(dir.path());
        for (from, to, field) in [
            ("name: provider", "name: ../provider", "providers[0].name"),
            ("name: provider", "name: other", "there is no"),
            ("['*.example.com/team']", "[]", "providers[0].matchImages"),
            ("12h", "soon", "defaultCacheDuration"),
            (
                "credentialprovider.kubelet.k8s.io/v1",
                "v2",
                "providers[0].apiVersion",
            ),
            ("  args", "  tokenAttributes: {}\n  args", "tokenAttributes"),
        ] {
            let error = parse(&CONFIG.replace(from, to), dir.path()).err().unwrap();
            assert!(format!("{error:#}").contains(field), "{error:#}");
        }
    }
}
