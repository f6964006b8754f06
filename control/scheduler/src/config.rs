//! `KubeSchedulerConfiguration` of `kubescheduler.config.k8s.io/v1`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::profile::within;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
/// The `schedulerName` of pods that name none.
pub(crate) const DEFAULT_SCHEDULER: &str = "default-scheduler";

/// An invalid configuration field, and why it is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

impl From<String> for ConfigError {
    fn from(problem: String) -> Self {
        Self(problem)
    }
}

/// The scheduler's configuration. The default is one profile with the default plugins.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Config {
    api_version: String,
    kind: String,
    pub(crate) percentage_of_nodes_to_score: u32,
    pub(crate) pod_initial_backoff_seconds: u32,
    pub(crate) pod_max_backoff_seconds: u32,
    pub(crate) profiles: Vec<ProfileConfig>,
    pub(crate) extenders: Vec<ExtenderConfig>,
    /// These configure the kube-scheduler process. Skep's server has its own settings.
    #[serde(rename = "parallelism")]
    _parallelism: IgnoredAny,
    #[serde(rename = "leaderElection")]
    _leader_election: IgnoredAny,
    #[serde(rename = "clientConnection")]
    _client_connection: IgnoredAny,
    #[serde(rename = "enableProfiling")]
    _enable_profiling: IgnoredAny,
    #[serde(rename = "enableContentionProfiling")]
    _enable_contention_profiling: IgnoredAny,
    #[serde(rename = "delayCacheUntilActive")]
    _delay_cache_until_active: IgnoredAny,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ProfileConfig {
    pub(crate) scheduler_name: Option<String>,
    pub(crate) percentage_of_nodes_to_score: Option<u32>,
    /// By extension point.
    pub(crate) plugins: BTreeMap<String, PluginSet>,
    pub(crate) plugin_config: Vec<PluginConfig>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PluginSet {
    pub(crate) enabled: Vec<PluginName>,
    pub(crate) disabled: Vec<PluginName>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PluginName {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) weight: u32,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PluginConfig {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) args: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ExtenderConfig {
    pub(crate) url_prefix: String,
    pub(crate) filter_verb: String,
    pub(crate) preempt_verb: String,
    pub(crate) prioritize_verb: String,
    pub(crate) bind_verb: String,
    pub(crate) weight: u32,
    #[serde(rename = "enableHTTPS")]
    pub(crate) enable_https: bool,
    pub(crate) tls_config: ExtenderTls,
    pub(crate) http_timeout: Option<jiff::SignedDuration>,
    pub(crate) node_cache_capable: bool,
    pub(crate) managed_resources: Vec<ManagedResource>,
    pub(crate) ignorable: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ExtenderTls {
    pub(crate) insecure: bool,
    pub(crate) server_name: Option<String>,
    pub(crate) cert_file: Option<String>,
    pub(crate) key_file: Option<String>,
    pub(crate) ca_file: Option<String>,
    /// These three are PEM in base64.
    pub(crate) cert_data: Option<String>,
    pub(crate) key_data: Option<String>,
    pub(crate) ca_data: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ManagedResource {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) ignored_by_scheduler: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            api_version: String::new(),
            kind: String::new(),
            percentage_of_nodes_to_score: 0,
            pod_initial_backoff_seconds: 1,
            pod_max_backoff_seconds: 10,
            profiles: vec![ProfileConfig::default()],
            extenders: Vec::new(),
            _parallelism: IgnoredAny,
            _leader_election: IgnoredAny,
            _client_connection: IgnoredAny,
            _enable_profiling: IgnoredAny,
            _enable_contention_profiling: IgnoredAny,
            _delay_cache_until_active: IgnoredAny,
        }
    }
}

impl Config {
    /// Parses YAML or JSON. Plugins are checked when the profiles are built.
    ///
    /// # Errors
    /// [`ConfigError`] if a field is unknown or invalid.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let mut config: Self = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        if config.profiles.is_empty() {
            config.profiles.push(ProfileConfig::default());
        }
        config.check()?;
        Ok(config)
    }

    fn check(&self) -> Result<(), String> {
        if self.api_version != API_VERSION || self.kind != KIND {
            return Err(format!(
                "apiVersion and kind: must be {API_VERSION} and {KIND}"
            ));
        }
        within(
            "percentageOfNodesToScore",
            self.percentage_of_nodes_to_score,
            0..=100,
        )?;
        within(
            "podInitialBackoffSeconds",
            self.pod_initial_backoff_seconds,
            1..=self.pod_max_backoff_seconds,
        )
        .map_err(|problem| format!("{problem}, which is podMaxBackoffSeconds"))?;
        let mut names = BTreeSet::new();
        for (index, profile) in self.profiles.iter().enumerate() {
            let percentage = profile.percentage_of_nodes_to_score.unwrap_or(0);
            within(
                &format!("profiles[{index}].percentageOfNodesToScore"),
                percentage,
                0..=100,
            )?;
            let name = profile
                .scheduler_name
                .as_deref()
                .or((self.profiles.len() == 1).then_some(DEFAULT_SCHEDULER));
            if name.is_none_or(|name| name.is_empty() || !names.insert(name)) {
                return Err(format!(
                    "profiles[{index}].schedulerName: must be unique and not empty"
                ));
            }
        }
        let mut binders = 0;
        for (index, extender) in self.extenders.iter().enumerate() {
            binders += usize::from(!extender.bind_verb.is_empty());
            let problem = if !["http://", "https://"]
                .iter()
                .any(|scheme| extender.url_prefix.starts_with(scheme))
            {
                "urlPrefix: must begin with http:// or https://"
            } else if !extender.prioritize_verb.is_empty() && extender.weight == 0 {
                "weight: must be above 0 with a prioritizeVerb"
            } else if binders > 1 {
                "bindVerb: only one extender can bind"
            } else if extender
                .managed_resources
                .iter()
                .any(|resource| !resource.name.contains('/'))
            {
                "managedResources: must be extended resources, such as example.com/gpu"
            } else {
                continue;
            };
            return Err(format!("extenders[{index}].{problem}"));
        }
        Ok(())
    }
}
