//! The file `AdmissionConfiguration`, in which only PodSecurity has settings (KEP-2579).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;
use skep_admission::podsecurity::Policy;

use crate::options::Error;
use crate::options::config_file::ConfigFile;

/// The cluster's settings of Pod Security.
#[derive(Debug, Default)]
pub(super) struct PodSecurity {
    /// The policy of a namespace without labels.
    pub(super) defaults: Policy,
    pub(super) exemptions: Exemptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Exemptions {
    pub(super) usernames: BTreeSet<String>,
    pub(super) namespaces: BTreeSet<String>,
    pub(super) runtime_classes: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AdmissionConfiguration {
    api_version: String,
    kind: String,
    plugins: Option<Vec<Plugin>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plugin {
    name: String,
    /// Relative to the file's directory. `configuration` takes precedence.
    path: Option<PathBuf>,
    configuration: Option<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PodSecurityConfiguration {
    api_version: String,
    kind: String,
    defaults: Option<BTreeMap<String, String>>,
    exemptions: Option<Exemptions>,
}

impl PodSecurity {
    pub(super) fn read(path: &Path) -> Result<Self, Error> {
        ConfigFile::read(path, |text| {
            Self::parse(text, path.parent().unwrap_or(path))
        })
        .map(|(_, config)| config)
    }

    fn parse(text: &str, dir: &Path) -> Result<Self, String> {
        let file: AdmissionConfiguration =
            serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        if file.api_version != "apiserver.config.k8s.io/v1" || file.kind != "AdmissionConfiguration"
        {
            return Err(
                "expected kind AdmissionConfiguration of apiVersion apiserver.config.k8s.io/v1"
                    .to_owned(),
            );
        }
        let mut plugins = file.plugins.unwrap_or_default();
        if let Some(other) = plugins.iter().find(|plugin| plugin.name != "PodSecurity") {
            return Err(format!(
                "plugins: {:?} is not supported: only PodSecurity can be configured",
                other.name
            ));
        }
        let config = match plugins.pop() {
            _ if !plugins.is_empty() => Err("must be listed only once".to_owned()),
            Some(Plugin {
                configuration: Some(inline),
                ..
            }) => serde_json::from_value(inline).map_err(|error| error.to_string()),
            Some(Plugin {
                path: Some(path), ..
            }) if !path.as_os_str().is_empty() => {
                let text =
                    std::fs::read_to_string(dir.join(&path)).map_err(|error| error.to_string());
                text.and_then(|text| {
                    serde_saphyr::from_str(&text).map_err(|error| error.to_string())
                })
                .map_err(|error| format!("{}: {error}", path.display()))
            }
            _ => return Ok(Self::default()),
        };
        config
            .and_then(Self::validate)
            .map_err(|error| format!("plugin PodSecurity: {error}"))
    }

    fn validate(config: PodSecurityConfiguration) -> Result<Self, String> {
        const GROUP: &str = "pod-security.admission.config.k8s.io/";
        let version = config.api_version.strip_prefix(GROUP);
        if !matches!(version, Some("v1" | "v1beta1" | "v1alpha1"))
            || config.kind != "PodSecurityConfiguration"
        {
            return Err(format!(
                "expected kind PodSecurityConfiguration of apiVersion {GROUP}v1"
            ));
        }
        let exemptions = config.exemptions.unwrap_or_default();
        if exemptions.usernames.contains("") {
            return Err("exemptions.usernames: a name must not be empty".to_owned());
        }
        // Patterns such as `kube-*` would silently match nothing.
        let is_valid = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
        for (field, names) in [
            ("namespaces", &exemptions.namespaces),
            ("runtimeClasses", &exemptions.runtime_classes),
        ] {
            if let Some(name) = names
                .iter()
                .find(|name| name.is_empty() || !name.bytes().all(is_valid))
            {
                return Err(format!(
                    "exemptions.{field}: {name:?} must be the exact name of an object"
                ));
            }
        }
        Ok(Self {
            defaults: Policy::of_defaults(&config.defaults.unwrap_or_default())?,
            exemptions,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TYPE: &str =
        "apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration";

    fn parse(plugins: &str, dir: &Path) -> Result<PodSecurity, String> {
        let text = format!(
            "{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [{plugins}]}}"
        );
        PodSecurity::parse(&text, dir)
    }

    #[test]
    fn a_path_is_relative_to_the_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("a"),
            format!("{{{TYPE}, defaults: {{audit: baseline, audit-version: v1.30}}}}"),
        )
        .unwrap();
        let config = parse("{name: PodSecurity, path: a}", dir.path()).unwrap();
        assert_eq!(config.defaults.audit.to_string(), "baseline:v1.30");
    }

    #[test]
    fn settings_that_would_have_no_effect_are_refused() {
        let inline =
            |fields: &str| format!("{{name: PodSecurity, configuration: {{{TYPE}, {fields}}}}}");
        for (plugins, expected) in [
            (
                "{name: EventRateLimit}".to_owned(),
                "only PodSecurity can be configured",
            ),
            (
                "{name: PodSecurity}, {name: PodSecurity}".to_owned(),
                "only once",
            ),
            (
                "{name: PodSecurity, path: missing}".to_owned(),
                "missing: No such file",
            ),
            (
                inline("defaults: {enforce: strict}"),
                "defaults.enforce: must be one of",
            ),
            (
                inline("defaults: {warn-version: v2}"),
                "defaults.warn-version: must be",
            ),
            (
                inline("defaults: {enforced: baseline}"),
                "defaults.enforced: unknown field",
            ),
            (
                inline("exemptions: {groups: [a]}"),
                "unknown field `groups`",
            ),
            (
                inline("exemptions: {namespaces: ['kube-*']}"),
                "exemptions.namespaces",
            ),
        ] {
            let error = parse(&plugins, Path::new("/nonexistent")).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
