//! The webhooks of all configurations, compiled, and indexed by the resources in their rules.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhook;
use parking_lot::Mutex;
use serde::Deserialize;
use skep_admission_policy::{Conditions, Matcher};

use crate::cache::EventHandler;
use crate::extension::ExtensionServer;
use crate::object::Cached;

/// The default webhook timeout.
const TIMEOUT_SECONDS: i32 = 10;

/// A webhook, ready to be called.
pub(super) struct Hook {
    pub configuration: String,
    pub name: String,
    pub server: ExtensionServer,
    pub matcher: Matcher,
    pub conditions: Conditions,
    /// Whether the request is refused if the call fails.
    pub fails_closed: bool,
    pub timeout: Duration,
    /// Whether dry runs have no side effects.
    pub dry_run: bool,
    /// Whether the webhook is reinvoked after later mutations.
    pub reinvocable: bool,
    /// The webhook's preferred AdmissionReview version. `None` if it supports none of ours.
    pub review_version: Option<&'static str>,
}

impl Hook {
    fn new(configuration: &str, hook: MutatingWebhook) -> Self {
        let known = |version: &String| ["v1", "v1beta1"].into_iter().find(|known| known == version);
        let timeout =
            u64::try_from(hook.timeout_seconds.unwrap_or(TIMEOUT_SECONDS)).unwrap_or_default();
        Self {
            configuration: configuration.to_owned(),
            server: ExtensionServer::from(&hook.client_config),
            matcher: Matcher::of_webhook(
                hook.rules.as_deref(),
                hook.match_policy.as_deref(),
                hook.namespace_selector.as_ref(),
                hook.object_selector.as_ref(),
            ),
            conditions: Conditions::new(
                hook.match_conditions.as_deref(),
                hook.failure_policy.as_deref(),
            ),
            fails_closed: hook.failure_policy.as_deref() != Some("Ignore"),
            timeout: Duration::from_secs(timeout),
            dry_run: matches!(hook.side_effects.as_str(), "None" | "NoneOnDryRun"),
            reinvocable: hook.reinvocation_policy.as_deref() == Some("IfNeeded"),
            review_version: hook.admission_review_versions.iter().find_map(known),
            name: hook.name,
        }
    }
}

/// Both types of configurations. Validating webhooks lack only `reinvocationPolicy`.
#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    webhooks: Vec<MutatingWebhook>,
}

/// The webhooks of one type, in upstream's order: by the names of their configurations.
#[derive(Default)]
pub(super) struct Hooks {
    configurations: Mutex<BTreeMap<String, Vec<Arc<Hook>>>>,
    index: ArcSwap<Index>,
}

/// Webhooks with their positions in the order of all.
type List = Vec<(usize, Arc<Hook>)>;

/// Webhooks by the plural names of resources.
#[derive(Default)]
pub(super) struct Index {
    named: HashMap<String, List>,
    /// For resources that no rule names.
    others: List,
}

impl Index {
    /// The webhooks that have rules for a resource.
    pub(super) fn of(&self, plural: &str) -> &[(usize, Arc<Hook>)] {
        self.named.get(plural).unwrap_or(&self.others)
    }

    fn new(hooks: &List) -> Self {
        let list = |wanted: Option<&str>| {
            let concerns = |hook: &Hook| match (hook.matcher.resources(), wanted) {
                (None, _) => true,
                (Some(named), Some(wanted)) => named.contains(&wanted),
                (Some(_), None) => false,
            };
            hooks
                .iter()
                .filter(|(_, hook)| concerns(hook))
                .cloned()
                .collect::<List>()
        };
        let names = hooks
            .iter()
            .filter_map(|(_, hook)| hook.matcher.resources())
            .flatten();
        Self {
            named: names
                .map(|name| (name.to_owned(), list(Some(name))))
                .collect(),
            others: list(None),
        }
    }
}

impl Hooks {
    pub(super) fn index(&self) -> Arc<Index> {
        self.index.load_full()
    }

    fn change(&self, with: impl FnOnce(&mut BTreeMap<String, Vec<Arc<Hook>>>)) {
        let mut configurations = self.configurations.lock();
        with(&mut configurations);
        let hooks = configurations
            .values()
            .flatten()
            .cloned()
            .enumerate()
            .collect();
        self.index.store(Arc::new(Index::new(&hooks)));
    }
}

impl EventHandler for Hooks {
    fn reset(&self) {
        self.change(BTreeMap::clear);
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        let read = |object: &Cached| skep_codec::from_slice::<Configuration>(object.bytes()).ok();
        let hooks = now
            .and_then(read)
            .map(|found| found.webhooks)
            .unwrap_or_default();
        self.change(|configurations| {
            let hooks = hooks
                .into_iter()
                .map(|hook| Arc::new(Hook::new(key, hook)))
                .collect();
            configurations.insert(key.to_owned(), hooks);
            configurations.retain(|_, hooks| !hooks.is_empty());
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn hook(name: &str, resources: &[&str]) -> Arc<Hook> {
        let hook = json!({
            "name": name,
            "sideEffects": "None",
            "admissionReviewVersions": ["v2", "v1beta1", "v1"],
            "clientConfig": {"url": "https://a"},
            "rules": [{"resources": resources}],
        });
        Arc::new(Hook::new("c", from_value(hook).unwrap()))
    }

    #[test]
    fn resources_have_only_their_webhooks() {
        let hooks = Hooks::default();
        hooks.change(|all| {
            all.insert(
                "b".to_owned(),
                vec![hook("pods", &["pods", "pods/exec"]), hook("all", &["*/*"])],
            );
            all.insert("a".to_owned(), vec![hook("jobs", &["jobs"])]);
        });
        let index = hooks.index();
        let names = |plural| {
            index
                .of(plural)
                .iter()
                .map(|(i, hook)| (*i, hook.name.as_str()))
                .collect::<Vec<_>>()
        };
        assert_eq!(names("pods"), [(1, "pods"), (2, "all")]);
        assert_eq!(names("jobs"), [(0, "jobs"), (2, "all")]);
        assert_eq!(names("leases"), [(2, "all")]);
        assert_eq!(index.of("pods")[0].1.review_version, Some("v1beta1"));
        hooks.reset();
        assert!(hooks.index().of("pods").is_empty());
    }
}
