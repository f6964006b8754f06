//! OIDC authentication, following `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc`.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use jiff::Timestamp;
use serde_json::{Value, json};
use skep_cel::{
    Access, Authorizer, Decision, Declarations, Outcome, Program, ResultValue, Schema, Session,
};
use tokio_util::task::AbortOnDropHandle;

use super::configuration::{ClaimMappings, ClaimOrExpression, Jwt};
use super::issuer_keys::{IssuerKeys, unverified_claims};
use super::token_cache::TokenCache;
use crate::cache::Cache;
use crate::request::UserInfo;

/// The CEL cost limit for a token's expressions.
const COST_MAX: u64 = 2_500_000;
/// Tolerated clock skew when a token is not valid yet, as upstream.
const LEEWAY_S: i64 = 300;

/// Authenticates the tokens of one issuer.
pub(super) struct JwtAuthenticator {
    issuer: String,
    audiences: Vec<String>,
    keys: Arc<IssuerKeys>,
    username: Mapping,
    groups: Mapping,
    uid: Mapping,
    extra: Vec<(String, Program)>,
    required: Vec<(String, String)>,
    claim_rules: Vec<(Program, String)>,
    user_rules: Vec<(Program, String)>,
    /// Users of valid tokens, with the tokens' expiry.
    users: TokenCache<(UserInfo, i64)>,
    _keys: AbortOnDropHandle<()>,
}

/// Where an attribute comes from.
enum Mapping {
    None,
    Claim { name: String, prefix: String },
    Expression(Program),
}

/// Expressions about tokens have no authorizer.
struct Nobody;

impl Authorizer for Nobody {
    fn decide(&self, _: &Access, _: &str) -> Decision {
        Decision {
            allowed: false,
            reason: String::new(),
        }
    }
}

/// The user of a token, as expressions see it.
static USER: LazyLock<Schema> = LazyLock::new(|| {
    let text = json!({"type": "string"});
    let texts = json!({"type": "array", "items": text});
    let extra = json!({"type": "object", "additionalProperties": texts});
    Schema::new(&json!({"type": "object", "properties": {
        "username": text, "uid": text, "groups": texts, "extra": extra,
    }}))
});

/// The result types of expressions. Claims are dynamically typed.
const CONDITION: &[&str] = &["bool", "dyn"];
const TEXT: &[&str] = &["string", "dyn"];
const TEXTS: &[&str] = &["string", "list(string)", "list(dyn)", "dyn"];

fn compile(expression: &str, field: &str, types: &[&str]) -> Result<Program, String> {
    let declarations = Declarations::new(&[("claims", None), ("user", Some(&*USER))]);
    skep_admission_policy::compile(expression, &declarations, types)
        .map_err(|why| format!("{field}: {why}"))
}

impl Mapping {
    fn new(given: &ClaimOrExpression, field: &str, types: &[&str]) -> Result<Self, String> {
        if !given.expression.is_empty() {
            return compile(&given.expression, &format!("{field}.expression"), types)
                .map(Self::Expression);
        }
        let prefix = given.prefix.clone().unwrap_or_default();
        Ok(if given.claim.is_empty() {
            Self::None
        } else {
            Self::Claim {
                name: given.claim.clone(),
                prefix,
            }
        })
    }
}

impl JwtAuthenticator {
    /// Starts to fetch the issuer's keys. `at` is the path of the configuration, for errors.
    pub(super) fn new(jwt: &Jwt, at: &str, cache: &Arc<Cache>) -> Result<Self, String> {
        let ClaimMappings {
            username,
            groups,
            uid,
            extra,
        } = &jwt.claim_mappings;
        let mappings = format!("{at}.claimMappings");
        let extra = extra.iter().enumerate().map(|(number, mapping)| {
            let field = format!("{mappings}.extra[{number}].valueExpression");
            Ok((
                mapping.key.clone(),
                compile(&mapping.value_expression, &field, TEXTS)?,
            ))
        });
        let extra = extra.collect::<Result<_, String>>()?;
        let mut claim_rules = Vec::new();
        for (number, rule) in jwt
            .claim_validation_rules
            .iter()
            .enumerate()
            .filter(|(_, rule)| rule.claim.is_empty())
        {
            let field = format!("{at}.claimValidationRules[{number}].expression");
            claim_rules.push((
                compile(&rule.expression, &field, CONDITION)?,
                message(&rule.message, &rule.expression),
            ));
        }
        let mut user_rules = Vec::new();
        for (number, rule) in jwt.user_validation_rules.iter().enumerate() {
            let field = format!("{at}.userValidationRules[{number}].expression");
            user_rules.push((
                compile(&rule.expression, &field, CONDITION)?,
                message(&rule.message, &rule.expression),
            ));
        }
        let required = jwt
            .claim_validation_rules
            .iter()
            .filter(|rule| !rule.claim.is_empty());
        let username = Mapping::new(username, &format!("{mappings}.username"), TEXT)?;
        let groups = Mapping::new(groups, &format!("{mappings}.groups"), TEXTS)?;
        let uid = Mapping::new(uid, &format!("{mappings}.uid"), TEXT)?;
        let issuer = &jwt.issuer;
        let bundle = &issuer.certificate_authority;
        let keys = Arc::new(IssuerKeys::new(
            &issuer.url,
            issuer.discovery_url.as_deref(),
            bundle,
            cache,
        ));
        Ok(Self {
            issuer: issuer.url.clone(),
            audiences: issuer.audiences.clone(),
            username,
            groups,
            uid,
            extra,
            required: required
                .map(|rule| (rule.claim.clone(), rule.required_value.clone()))
                .collect(),
            claim_rules,
            user_rules,
            users: TokenCache::default(),
            _keys: AbortOnDropHandle::new(tokio::spawn({
                let keys = Arc::clone(&keys);
                crate::task::restarting("issuer-keys", move || Arc::clone(&keys).follow())
            })),
            keys,
        })
    }

    /// Authenticates a token. `None` if it has another issuer. The error says why it is invalid.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Option<Result<UserInfo, String>> {
        let now = now.as_second();
        // The cache has only tokens of this issuer, which its current keys have signed.
        let cache_key = format!("{} {token}", self.keys.generation());
        if let Ok(known) = self.users.get(&cache_key, || Err(())) {
            let (user, expires) = &*known;
            return Some(if now < *expires {
                Ok(user.clone())
            } else {
                Err("oidc: verify token: token is expired".to_owned())
            });
        }
        let claims =
            unverified_claims(token).filter(|claims| claims["iss"] == self.issuer.as_str())?;
        let verified = self
            .keys
            .verify(token)
            .await
            .and_then(|()| self.check_times(&claims, now));
        let expires = match verified {
            Ok(expires) => expires,
            Err(why) => return Some(Err(format!("oidc: verify token: {why}"))),
        };
        let user = self.user(&claims).map(|user| (user, expires));
        Some(
            self.users
                .get(&cache_key, || user)
                .map(|known| known.0.clone())
                .map_err(|why| format!("oidc: {why}")),
        )
    }

    /// Checks the audience and the times. Returns when the token expires.
    fn check_times(&self, claims: &Value, now: i64) -> Result<i64, String> {
        let given = texts(&claims["aud"]).unwrap_or_default();
        if !given
            .iter()
            .any(|audience| self.audiences.contains(audience))
        {
            return Err(format!(
                "expected audience in {:?} got {given:?}",
                self.audiences
            ));
        }
        let time = |name: &str| claims[name].as_f64().map(|time| time as i64);
        let expires = time("exp").ok_or("the token has no exp claim")?;
        if now >= expires {
            return Err("token is expired".to_owned());
        }
        if time("nbf").is_some_and(|from| now + LEEWAY_S < from) {
            return Err("token is not valid yet".to_owned());
        }
        Ok(expires)
    }

    fn user<'a>(&'a self, claims: &'a Value) -> Result<UserInfo, String> {
        let names = [("claims", claims)];
        let mut session = Session::new(&names, &[], &Nobody, COST_MAX);
        let mut attribute = |mapping: &'a Mapping| match mapping {
            Mapping::None => Ok(Vec::new()),
            Mapping::Claim { name, prefix } => match claims.get(name) {
                None => Ok(Vec::new()),
                Some(value) => match texts(value) {
                    Some(texts) => Ok(texts
                        .into_iter()
                        .map(|text| format!("{prefix}{text}"))
                        .collect()),
                    None => Err(format!(
                        "claim {name:?} is neither a string nor a list of strings"
                    )),
                },
            },
            Mapping::Expression(program) => evaluate(&mut session, program),
        };
        let one = |name: &str, mut values: Vec<String>| match values.len() {
            0 | 1 => Ok(values.pop().unwrap_or_default()),
            _ => Err(format!("the {name} must be a single string")),
        };
        let name = one("username", attribute(&self.username)?)?;
        let groups = attribute(&self.groups)?;
        let uid = one("uid", attribute(&self.uid)?)?;
        let missing = |mapping: &Mapping| matches!(mapping, Mapping::Claim { name, .. } if claims.get(name).is_none());
        if name.is_empty() || missing(&self.username) || missing(&self.uid) {
            return Err("the token has no username or uid claim".to_owned());
        }
        if matches!(&self.username, Mapping::Claim { name, .. } if name == "email")
            && claims
                .get("email_verified")
                .is_some_and(|verified| *verified != Value::Bool(true))
        {
            return Err("email not verified".to_owned());
        }
        let mut extra = BTreeMap::new();
        if let Some(id) = claims["jti"].as_str() {
            extra.insert(
                "authentication.kubernetes.io/credential-id".to_owned(),
                vec![format!("JTI={id}")],
            );
        }
        for (key, program) in &self.extra {
            let values = evaluate(&mut session, program)?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }
        for (claim, expected) in &self.required {
            if claims[claim] != expected.as_str() {
                return Err(format!(
                    "required claim {claim} is not present with the value {expected:?}"
                ));
            }
        }
        check(&mut session, &self.claim_rules)?;
        let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
        let user = UserInfo {
            uid,
            extra,
            ..UserInfo::authenticated(&name, &groups)
        };
        // The rules see the groups as the issuer gave them.
        let shown =
            json!({"username": user.name, "uid": user.uid, "groups": groups, "extra": user.extra});
        let names = [("user", &shown)];
        check(
            &mut Session::new(&names, &[], &Nobody, COST_MAX),
            &self.user_rules,
        )?;
        Ok(user)
    }
}

/// The error message for a failed rule.
fn message(given: &str, expression: &str) -> String {
    if given.is_empty() {
        format!("validation expression '{expression}' failed")
    } else {
        given.to_owned()
    }
}

/// A string, or a list of them.
fn texts(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(items) => items
            .iter()
            .map(|item| item.as_str().map(str::to_owned))
            .collect(),
        _ => None,
    }
}

/// Evaluates an expression whose value is a string or a list of strings. Empty ones do not count.
fn evaluate<'a>(session: &mut Session<'a>, program: &'a Program) -> Result<Vec<String>, String> {
    let value = match session.json(program) {
        Outcome::Value(ResultValue::Json(value)) => value,
        Outcome::Failed(why) => return Err(format!("error evaluating claim expression: {why}")),
        _ => return Err("error evaluating claim expression: cost limit exceeded".to_owned()),
    };
    let found = if value.is_null() {
        Some(Vec::new())
    } else {
        texts(&value)
    };
    let mut found = found.ok_or("a claim expression must return a string or a list of strings")?;
    found.retain(|text| !text.is_empty());
    Ok(found)
}

/// Checks that all rules hold.
fn check<'a>(session: &mut Session<'a>, rules: &'a [(Program, String)]) -> Result<(), String> {
    for (program, message) in rules {
        match session.evaluate(program) {
            Outcome::Value(ResultValue::Bool(true)) => {}
            Outcome::Value(_) => return Err(message.clone()),
            Outcome::Failed(why) => return Err(format!("{message}: {why}")),
            Outcome::Spent => return Err(format!("{message}: cost limit exceeded")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_have_types() {
        for (text, types) in [
            ("claims.hd == 'a'", CONDITION),
            ("claims.verified", CONDITION),
            ("!user.groups.exists(g, g.startsWith('system:'))", CONDITION),
            ("'oidc:' + claims.sub", TEXT),
            ("claims.teams.filter(t, t != 'all')", TEXTS),
            ("['a', 'b']", TEXTS),
        ] {
            compile(text, "f", types).unwrap();
        }
        for (text, types, why) in [
            (
                "user.username",
                CONDITION,
                "f: must evaluate to bool but got string",
            ),
            ("user.name == 'a'", CONDITION, "undefined field 'name'"),
            ("claim.sub", TEXT, "undeclared reference to 'claim'"),
            (
                "['a']",
                TEXT,
                "f: must evaluate to string but got list(string)",
            ),
        ] {
            let error = compile(text, "f", types).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
