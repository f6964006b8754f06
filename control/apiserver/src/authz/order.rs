//! The order of authorizers, from the file `AuthorizationConfiguration`, version
//! `apiserver.config.k8s.io/v1` (KEP-3221).

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::admissionregistration::v1::MatchCondition;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use skep_admission_policy::Conditions;
use skep_cel::{Declarations, Schema};

use super::webhook::WebhookAuthorizer;
use crate::cache::Cache;
use crate::extension::WebhookServer;

const API_VERSION: &str = "apiserver.config.k8s.io/v1";
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
const AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
const CONDITIONS_MAX: usize = 64;

/// The spec of a SubjectAccessReview, as match conditions see it.
static REVIEW_SPEC: LazyLock<Schema> = LazyLock::new(|| {
    let text = json!({"type": "string"});
    let texts = json!({"type": "array", "items": text});
    let object = |fields| json!({"type": "object", "properties": fields});
    let requirement = object(json!({"key": text, "operator": text, "values": texts}));
    let selector = object(
        json!({"rawSelector": text, "requirements": {"type": "array", "items": requirement}}),
    );
    Schema::new(&object(json!({
        "resourceAttributes": object(
            json!({
                "namespace": text,
                "verb": text,
                "group": text,
                "version": text,
                "resource": text,
                "subresource": text,
                "name": text,
                "fieldSelector": selector,
                "labelSelector": selector,
            })
        ),
        "nonResourceAttributes": object(json!({"path": text, "verb": text})),
        "user": text,
        "groups": texts,
        "uid": text,
        "extra": {"type": "object", "additionalProperties": texts},
    })))
});

/// An authorizer in the chain.
pub(super) enum Mode {
    Node,
    Rbac,
    Webhook(Box<WebhookAuthorizer>),
}

/// Authorizers in the order in which they are consulted.
pub(crate) struct Order(pub(super) Vec<Mode>);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Configuration {
    api_version: String,
    kind: String,
    authorizers: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    #[serde(rename = "type")]
    mode: String,
    name: String,
    webhook: Option<Webhook>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Webhook {
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: Option<SignedDuration>,
    #[serde(default = "yes")]
    cache_authorized_requests: bool,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: Option<SignedDuration>,
    #[serde(default = "yes")]
    cache_unauthorized_requests: bool,
    timeout: SignedDuration,
    subject_access_review_version: String,
    #[serde(default)]
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: ConnectionInfo,
    #[serde(default)]
    match_conditions: Vec<Condition>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ConnectionInfo {
    #[serde(rename = "type")]
    kind: String,
    kube_config_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    expression: String,
}

fn yes() -> bool {
    true
}

/// Fails with the field's path unless the condition holds.
fn ensure(holds: bool, at: &str, field: &str, why: &str) -> Result<(), String> {
    if holds {
        Ok(())
    } else {
        Err(format!("{at}.{field}: {why}"))
    }
}

fn check_condition(expression: &str) -> Result<(), String> {
    let declarations = Declarations::new(&[("request", Some(&*REVIEW_SPEC))]);
    skep_admission_policy::compile(expression, &declarations, &["bool"]).map(drop)
}

impl Order {
    /// Reads a configuration, YAML or JSON, and the kubeconfigs of its webhooks.
    ///
    /// # Errors
    /// The configuration or a kubeconfig is invalid. The error names the field.
    pub(crate) fn parse(text: &str, cache: &Arc<Cache>) -> Result<Self, String> {
        let configuration: Configuration =
            serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        if configuration.kind != "AuthorizationConfiguration"
            || configuration.api_version != API_VERSION
        {
            return Err(format!(
                "kind, apiVersion: must be AuthorizationConfiguration and {API_VERSION}"
            ));
        }
        if configuration.authorizers.is_empty() {
            return Err("authorizers: at least one authorization mode must be defined".to_owned());
        }
        let mut names = HashSet::new();
        let mut own = HashSet::new();
        let mut modes = Vec::new();
        for (number, entry) in configuration.authorizers.iter().enumerate() {
            let at = format!("authorizers[{number}]");
            ensure(!entry.name.is_empty(), &at, "name", "is required")?;
            ensure(
                names.insert(&entry.name),
                &at,
                "name",
                "duplicate authorizer name",
            )?;
            let webhook = match (entry.mode.as_str(), &entry.webhook) {
                ("Webhook", Some(webhook)) => {
                    modes.push(Mode::Webhook(Box::new(webhook.open(
                        &entry.name,
                        &at,
                        cache,
                    )?)));
                    continue;
                }
                ("Webhook", None) => {
                    return Err(format!("{at}.webhook: required when type=Webhook"));
                }
                (_, webhook) => webhook,
            };
            ensure(
                webhook.is_none(),
                &at,
                "webhook",
                "may only be specified when type=Webhook",
            )?;
            ensure(
                own.insert(&entry.mode),
                &at,
                "type",
                "duplicate authorizer type",
            )?;
            modes.push(match entry.mode.as_str() {
                "Node" => Mode::Node,
                "RBAC" => Mode::Rbac,
                _ => {
                    return Err(format!(
                        "{at}.type: supported values: \"Node\", \"RBAC\", \"Webhook\""
                    ));
                }
            });
        }
        Ok(Self(modes))
    }
}

impl Webhook {
    fn open(&self, name: &str, at: &str, cache: &Arc<Cache>) -> Result<WebhookAuthorizer, String> {
        let positive =
            |time: SignedDuration| Duration::try_from(time).ok().filter(|time| !time.is_zero());
        let timeout = positive(self.timeout).filter(|timeout| *timeout <= TIMEOUT_MAX);
        let timeout = timeout.ok_or_else(|| format!("{at}.timeout: must be > 0s and <= 30s"))?;
        let ttl =
            |field: &str, given: Option<SignedDuration>, cached: bool, usual: Duration| match given
            {
                _ if !cached => Ok(Duration::ZERO),
                None => Ok(usual),
                Some(given) => positive(given).ok_or_else(|| format!("{at}.{field}: must be > 0s")),
            };
        let version = self.subject_access_review_version == "v1";
        ensure(
            version,
            at,
            "subjectAccessReviewVersion",
            "supported values: \"v1\"",
        )?;
        let known = ["NoOpinion", "Deny"].contains(&self.failure_policy.as_str());
        ensure(
            known,
            at,
            "failurePolicy",
            "supported values: \"NoOpinion\", \"Deny\"",
        )?;
        let connection = &self.connection_info;
        ensure(
            connection.kind == "KubeConfigFile",
            at,
            "connectionInfo.type",
            "supported values: \"KubeConfigFile\"",
        )?;
        let file = connection
            .kube_config_file
            .as_deref()
            .filter(|file| file.is_absolute());
        let file: &Path = file.ok_or_else(|| {
            format!("{at}.connectionInfo.kubeConfigFile: must be an absolute path")
        })?;
        let server = WebhookServer::open(file, cache);
        Ok(WebhookAuthorizer {
            name: name.to_owned(),
            server: server.map_err(|why| {
                format!(
                    "{at}.connectionInfo.kubeConfigFile: {}: {why}",
                    file.display()
                )
            })?,
            timeout,
            authorized_ttl: ttl(
                "authorizedTTL",
                self.authorized_ttl,
                self.cache_authorized_requests,
                AUTHORIZED_TTL,
            )?,
            unauthorized_ttl: ttl(
                "unauthorizedTTL",
                self.unauthorized_ttl,
                self.cache_unauthorized_requests,
                UNAUTHORIZED_TTL,
            )?,
            denies_on_failure: self.failure_policy == "Deny",
            conditions: self.conditions(at)?,
            known: Mutex::default(),
        })
    }

    fn conditions(&self, at: &str) -> Result<Conditions, String> {
        let version = self.match_condition_subject_access_review_version.as_str();
        let fits = version == "v1" || (version.is_empty() && self.match_conditions.is_empty());
        ensure(
            fits,
            at,
            "matchConditionSubjectAccessReviewVersion",
            "supported values: \"v1\"",
        )?;
        ensure(
            self.match_conditions.len() <= CONDITIONS_MAX,
            at,
            "matchConditions",
            "must have at most 64 items",
        )?;
        for (number, condition) in self.match_conditions.iter().enumerate() {
            let checked = check_condition(&condition.expression);
            checked.map_err(|why| format!("{at}.matchConditions[{number}].expression: {why}"))?;
        }
        let condition = |condition: &Condition| MatchCondition {
            name: String::new(),
            expression: condition.expression.clone(),
        };
        let conditions: Vec<_> = self.match_conditions.iter().map(condition).collect();
        // The authorizer applies its own failure policy to errors.
        Ok(Conditions::new(Some(&conditions), Some("Fail")))
    }
}

#[cfg(test)]
mod tests {
    use super::check_condition;

    #[test]
    fn conditions_have_types() {
        check_condition(
            "has(request.resourceAttributes) && request.resourceAttributes.namespace == 'a'",
        )
        .unwrap();
        check_condition("!('system:serviceaccounts' in request.groups) && request.user != ''")
            .unwrap();
        assert_eq!(
            check_condition("request.user").unwrap_err(),
            "must evaluate to bool but got string"
        );
        assert!(
            check_condition("request.username == 'a'")
                .unwrap_err()
                .contains("undefined field 'username'")
        );
    }
}
