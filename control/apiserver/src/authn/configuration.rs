//! The file `AuthenticationConfiguration`, version `apiserver.config.k8s.io/v1` (KEP-3331).

use std::collections::HashSet;

use serde::Deserialize;

const API_VERSION: &str = "apiserver.config.k8s.io/v1";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Configuration {
    api_version: String,
    kind: String,
    #[serde(default)]
    pub jwt: Vec<Jwt>,
    pub anonymous: Option<Anonymous>,
}

/// Whether requests without credentials are served.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Anonymous {
    enabled: bool,
    /// If not empty, anonymous requests are allowed only for these paths.
    #[serde(default)]
    conditions: Vec<AnonymousCondition>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
struct AnonymousCondition {
    path: String,
}

impl Anonymous {
    pub(super) fn everywhere(enabled: bool) -> Self {
        Self {
            enabled,
            conditions: Vec::new(),
        }
    }

    pub(super) fn allows(&self, path: &str) -> bool {
        self.enabled
            && (self.conditions.is_empty()
                || self
                    .conditions
                    .iter()
                    .any(|condition| condition.path == path))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Jwt {
    pub issuer: Issuer,
    #[serde(default)]
    pub claim_validation_rules: Vec<ClaimValidationRule>,
    pub claim_mappings: ClaimMappings,
    #[serde(default)]
    pub user_validation_rules: Vec<UserValidationRule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Issuer {
    pub url: String,
    #[serde(rename = "discoveryURL")]
    pub discovery_url: Option<String>,
    #[serde(default)]
    pub certificate_authority: String,
    pub audiences: Vec<String>,
    #[serde(default)]
    audience_match_policy: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct ClaimValidationRule {
    pub claim: String,
    pub required_value: String,
    pub expression: String,
    pub message: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClaimMappings {
    pub username: ClaimOrExpression,
    #[serde(default)]
    pub groups: ClaimOrExpression,
    #[serde(default)]
    pub uid: ClaimOrExpression,
    #[serde(default)]
    pub extra: Vec<ExtraMapping>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ClaimOrExpression {
    pub claim: String,
    pub prefix: Option<String>,
    pub expression: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ExtraMapping {
    pub key: String,
    pub value_expression: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UserValidationRule {
    pub expression: String,
    #[serde(default)]
    pub message: String,
}

/// Fails with the field's path unless the condition holds.
fn ensure(holds: bool, field: impl Into<String>, why: &str) -> Result<(), String> {
    if holds {
        Ok(())
    } else {
        Err(format!("{}: {why}", field.into()))
    }
}

impl Configuration {
    /// Reads a configuration, YAML or JSON. `own_issuers` issue service account tokens.
    /// The error names the field. Expressions are not checked here.
    pub(super) fn parse(text: &str, own_issuers: &[String]) -> Result<Self, String> {
        let new: Self = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        ensure(
            new.kind == "AuthenticationConfiguration",
            "kind",
            "must be AuthenticationConfiguration",
        )?;
        ensure(
            new.api_version == API_VERSION,
            "apiVersion",
            "must be apiserver.config.k8s.io/v1",
        )?;
        let mut issuers: HashSet<&String> = own_issuers.iter().collect();
        let mut discovery = HashSet::new();
        for (number, jwt) in new.jwt.iter().enumerate() {
            let at = format!("jwt[{number}]");
            jwt.check(&at)?;
            let issuer = &jwt.issuer;
            ensure(
                issuers.insert(&issuer.url),
                format!("{at}.issuer.url"),
                "duplicate issuer URL",
            )?;
            if let Some(url) = &issuer.discovery_url {
                ensure(
                    discovery.insert(url),
                    format!("{at}.issuer.discoveryURL"),
                    "duplicate issuer URL",
                )?;
            }
        }
        if let Some(anonymous) = &new.anonymous {
            let fits = anonymous.enabled || anonymous.conditions.is_empty();
            ensure(
                fits,
                "anonymous.conditions",
                "enabled should be set to true when conditions are defined",
            )?;
        }
        Ok(new)
    }
}

impl Jwt {
    fn check(&self, at: &str) -> Result<(), String> {
        self.issuer.check(&format!("{at}.issuer"))?;
        for (number, rule) in self.claim_validation_rules.iter().enumerate() {
            let at = format!("{at}.claimValidationRules[{number}]");
            ensure(
                rule.claim.is_empty() != rule.expression.is_empty(),
                &at,
                "either claim or expression is required",
            )?;
            let fits = rule.claim.is_empty() || rule.message.is_empty();
            ensure(
                fits,
                format!("{at}.message"),
                "may not be specified when claim is set",
            )?;
            let fits = rule.expression.is_empty() || rule.required_value.is_empty();
            ensure(
                fits,
                format!("{at}.requiredValue"),
                "may not be specified when expression is set",
            )?;
        }
        let ClaimMappings {
            username,
            groups,
            uid,
            extra,
        } = &self.claim_mappings;
        let at = format!("{at}.claimMappings");
        let one = username.claim.is_empty() != username.expression.is_empty();
        ensure(
            one,
            format!("{at}.username"),
            "either claim or expression is required",
        )?;
        for (name, mapping) in [("username", username), ("groups", groups), ("uid", uid)] {
            let at = format!("{at}.{name}");
            let both = !mapping.claim.is_empty() && !mapping.expression.is_empty();
            ensure(!both, &at, "claim and expression can't both be set")?;
            let needed = name != "uid" && !mapping.claim.is_empty();
            let why = if needed {
                "prefix is required when claim is set. It can be set to an empty string to disable \
                                   prefixing"
            } else {
                "may only be specified when claim is set"
            };
            ensure(
                mapping.prefix.is_some() == needed,
                format!("{at}.prefix"),
                why,
            )?;
        }
        let mut keys = HashSet::new();
        for (number, mapping) in extra.iter().enumerate() {
            let at = format!("{at}.extra[{number}].key");
            let (domain, path) = mapping.key.split_once('/').unwrap_or_default();
            ensure(
                !domain.is_empty() && !path.is_empty(),
                &at,
                "must be a domain-prefixed path (such as \"acme.io/foo\")",
            )?;
            ensure(
                !mapping.key.contains(char::is_uppercase),
                &at,
                "must be lowercase",
            )?;
            let reserved = ["k8s.io", "kubernetes.io"]
                .iter()
                .any(|own| domain == *own || domain.ends_with(&format!(".{own}")));
            ensure(
                !reserved,
                &at,
                "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use",
            )?;
            ensure(keys.insert(&mapping.key), &at, "duplicate key")?;
        }
        self.check_email(&at)
    }

    /// An expression that uses the email claim must also check that it is verified.
    fn check_email(&self, at: &str) -> Result<(), String> {
        let mappings = &self.claim_mappings;
        let uses = |text: &str, claim: &str| {
            ["claims.", "claims.?"].iter().any(|start| {
                let name = format!("{start}{claim}");
                let ends = |rest: &str| {
                    !rest.starts_with(|next: char| next.is_alphanumeric() || next == '_')
                };
                text.match_indices(&name)
                    .any(|(place, _)| text.get(place + name.len()..).is_some_and(ends))
            })
        };
        let rules = self
            .claim_validation_rules
            .iter()
            .map(|rule| &rule.expression);
        let extra = mappings
            .extra
            .iter()
            .map(|mapping| &mapping.value_expression);
        let verified = rules
            .chain(extra)
            .chain([&mappings.username.expression])
            .any(|text| uses(text, "email_verified"));
        let why = "claims.email_verified must be used in claimMappings.username.expression or \
                   claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is \
                   used in claimMappings.username.expression";
        let fits = verified || !uses(&mappings.username.expression, "email");
        ensure(fits, format!("{at}.username.expression"), why)
    }
}

impl Issuer {
    fn check(&self, at: &str) -> Result<(), String> {
        for (field, url) in [
            ("url", Some(&self.url)),
            ("discoveryURL", self.discovery_url.as_ref()),
        ] {
            let Some(url) = url else { continue };
            let parsed: Option<http::Uri> = url.parse().ok();
            let fits = parsed.is_some_and(|url| {
                url.scheme_str() == Some("https")
                    && url.query().is_none()
                    && url.authority().is_some_and(|a| !a.as_str().contains('@'))
            });
            let why = "must be an https URL without user, query and fragment";
            ensure(fits && !url.contains('#'), format!("{at}.{field}"), why)?;
        }
        let same = self
            .discovery_url
            .as_ref()
            .is_some_and(|url| url.trim_end_matches('/') == self.url.trim_end_matches('/'));
        ensure(
            !same,
            format!("{at}.discoveryURL"),
            "discoveryURL must be different from URL",
        )?;
        let ca = self.certificate_authority.as_bytes();
        let fits = ca.is_empty() || skep_registry::ca_bundle_error(ca).is_none();
        ensure(
            fits,
            format!("{at}.certificateAuthority"),
            "data does not contain any valid certificate",
        )?;
        let audiences = &self.audiences;
        let fits = !audiences.is_empty() && audiences.iter().all(|audience| !audience.is_empty());
        ensure(
            fits,
            format!("{at}.audiences"),
            "at least one audience is required",
        )?;
        let policy = self.audience_match_policy.as_str();
        let fits = policy == "MatchAny" || (policy.is_empty() && audiences.len() == 1);
        ensure(
            fits,
            format!("{at}.audienceMatchPolicy"),
            "must be MatchAny for multiple audiences",
        )
    }
}
