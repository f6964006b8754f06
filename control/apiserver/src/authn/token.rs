//! Bearer tokens: service account, OIDC, webhook, and bootstrap tokens. A bootstrap token
//! `ID.SECRET` is stored in the Secret `bootstrap-token-ID` in kube-system.

use std::sync::Arc;

use arc_swap::ArcSwap;
use http::{HeaderMap, header};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use skep_https::Connection;
use skep_registry::Registry;

use super::configured::Configured;
use super::service_account::{ServiceAccountTokens, TokenError};
use super::webhook::TokenWebhook;
use crate::object::Served;
use crate::request::UserInfo;
use crate::response::status::ApiError;
use crate::storage::Storage;

const TYPE: &str = "bootstrap.kubernetes.io/token";
pub(crate) const BOOTSTRAPPERS: &str = "system:bootstrappers";
const ID_LEN: usize = 6;
const SECRET_LEN: usize = 16;

/// Why a token does not authenticate anyone.
pub(crate) enum ReviewError {
    /// The token is unknown, expired or for another audience.
    Invalid(String),
    /// The store is unavailable, so the token may be valid. Clients must not discard it.
    Unavailable(ApiError),
}

impl ReviewError {
    fn invalid(why: &str) -> Self {
        Self::Invalid(if why.is_empty() {
            "invalid bearer token".to_owned()
        } else {
            format!("[invalid bearer token, {why}]")
        })
    }
}

/// Authenticates bearer tokens.
pub(crate) struct TokenAuthenticator {
    secrets: Option<Served>,
    pub accounts: ServiceAccountTokens,
    configured: Arc<ArcSwap<Configured>>,
    webhook: Option<Arc<ArcSwap<TokenWebhook>>>,
}

impl TokenAuthenticator {
    pub(crate) fn new(
        registry: &Registry,
        accounts: ServiceAccountTokens,
        configured: Arc<ArcSwap<Configured>>,
        webhook: Option<Arc<ArcSwap<TokenWebhook>>>,
    ) -> Self {
        Self {
            secrets: Served::find(registry, "", "v1", "secrets"),
            accounts,
            configured,
            webhook,
        }
    }

    /// Whether a request without credentials may continue.
    pub(crate) fn allows_anonymous(&self, path: &str) -> bool {
        self.configured.load().allows_anonymous(path)
    }

    /// `None` if the request has no token. An unknown or expired token is an error.
    pub(crate) async fn authenticate(
        &self,
        storage: &Storage,
        headers: &HeaderMap,
        connection: Option<&Connection>,
    ) -> Result<Option<UserInfo>, ApiError> {
        let Some(token) = bearer(headers) else {
            return Ok(None);
        };
        match self.review(storage, token, &[], connection).await {
            Ok((user, _)) => Ok(Some(user)),
            Err(ReviewError::Unavailable(error)) => Err(error),
            Err(ReviewError::Invalid(why)) => {
                tracing::debug!(why, "rejected a bearer token");
                Err(ApiError::unauthorized())
            }
        }
    }

    /// The user of a token, and those of `audiences` for which it is valid. An empty `audiences`
    /// means this server's own.
    pub(crate) async fn review(
        &self,
        storage: &Storage,
        token: &str,
        audiences: &[String],
        connection: Option<&Connection>,
    ) -> Result<(UserInfo, Vec<String>), ReviewError> {
        let own = self.accounts.audiences();
        let audiences = if audiences.is_empty() { own } else { audiences };
        let now = Timestamp::now();
        let good: Vec<String> = audiences
            .iter()
            .filter(|audience| own.contains(audience))
            .cloned()
            .collect();
        let may_be_ours =
            match self
                .accounts
                .authenticate(&storage.cache, token, audiences, now, connection)
            {
                Ok(found) => return Ok(found),
                Err(TokenError::OtherIssuer) => {
                    let configured = self.configured.load_full();
                    match configured.authenticate(token, now).await {
                        Some(Ok(user)) if !good.is_empty() => return Ok((user, good)),
                        Some(Err(why)) => return Err(ReviewError::invalid(&why)),
                        _ => split(token).is_some(),
                    }
                }
                Err(TokenError::Invalid(_)) => true,
            };
        // The cache may lag behind the object to which the token is bound.
        if may_be_ours {
            storage.catch_up().await.map_err(ReviewError::Unavailable)?;
        }
        let error =
            match self
                .accounts
                .authenticate(&storage.cache, token, audiences, now, connection)
            {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
        if let Some(user) = self.bootstrap(storage, token).filter(|_| !good.is_empty()) {
            return Ok((user, good));
        }
        let why = match (
            error,
            self.webhook.as_ref().map(|webhook| webhook.load_full()),
        ) {
            (TokenError::Invalid(why), _) => why,
            (TokenError::OtherIssuer, Some(webhook)) => {
                match webhook.authenticate(token, audiences, own).await {
                    Ok(found) => return Ok(found),
                    Err(why) => why,
                }
            }
            (TokenError::OtherIssuer, None) => String::new(),
        };
        Err(ReviewError::invalid(&why))
    }

    fn bootstrap(&self, storage: &Storage, token: &str) -> Option<UserInfo> {
        let (id, secret) = split(token)?;
        let found = storage.cache.get(
            self.secrets.as_ref()?,
            &format!("kube-system/bootstrap-token-{id}"),
        )?;
        let found: Secret = skep_codec::from_slice(found.bytes()).ok()?;
        user_info(&found, id, secret, Timestamp::now())
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

/// Splits a token into ID and secret. Both consist of lower-case letters and digits.
fn split(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let plain = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    (id.len() == ID_LEN && secret.len() == SECRET_LEN && plain(id) && plain(secret))
        .then_some((id, secret))
}

/// The user of a token, if the Secret matches and allows authentication.
fn user_info(found: &Secret, id: &str, secret: &str, now: Timestamp) -> Option<UserInfo> {
    let data = |key: &str| {
        let value = found.data.as_ref().and_then(|data| data.get(key));
        value
            .and_then(|value| std::str::from_utf8(&value.0).ok())
            .unwrap_or_default()
    };
    let usable = found.type_.as_deref() == Some(TYPE)
        && found.metadata.deletion_timestamp.is_none()
        && data("token-id") == id
        && same(data("token-secret"), secret)
        && data("usage-bootstrap-authentication") == "true";
    let expiration = data("expiration");
    let valid = expiration.is_empty()
        || expiration
            .parse::<Timestamp>()
            .is_ok_and(|expires| expires > now);
    if !usable || !valid {
        return None;
    }
    let extra = data("auth-extra-groups")
        .split(',')
        .filter(|group| !group.is_empty());
    let groups: Vec<&str> = std::iter::once(BOOTSTRAPPERS).chain(extra).collect();
    // A bootstrap token can grant only bootstrappers' groups.
    let own =
        |group: &&str| **group == *BOOTSTRAPPERS || group.starts_with("system:bootstrappers:");
    groups
        .iter()
        .all(own)
        .then(|| UserInfo::authenticated(&format!("system:bootstrap:{id}"), &groups))
}

/// Compares in constant time.
fn same(a: &str, b: &str) -> bool {
    a.len() == b.len()
        && a.bytes()
            .zip(b.bytes())
            .fold(0, |differs, (a, b)| differs | (a ^ b))
            == 0
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    const ID: &str = "abcdef";
    const SECRET: &str = "0123456789abcdef";

    fn secret(more: &[(&str, &str)]) -> Secret {
        let fixed = [
            ("token-id", ID),
            ("token-secret", SECRET),
            ("usage-bootstrap-authentication", "true"),
        ];
        let data = fixed.iter().chain(more);
        Secret {
            type_: Some(TYPE.to_owned()),
            data: Some(
                data.map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec())))
                    .collect(),
            ),
            ..Secret::default()
        }
    }

    fn groups(more: &[(&str, &str)]) -> Option<Vec<String>> {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        user_info(&secret(more), ID, SECRET, now).map(|user| user.groups)
    }

    #[test]
    fn a_bootstrap_token_authenticates() {
        let user = user_info(&secret(&[]), ID, SECRET, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(user.name, "system:bootstrap:abcdef");
        assert_eq!(user.groups, [BOOTSTRAPPERS, "system:authenticated"]);
        let extra = groups(&[(
            "auth-extra-groups",
            "system:bootstrappers:kubeadm:default-node-token",
        )])
        .unwrap();
        assert_eq!(
            extra,
            [
                BOOTSTRAPPERS,
                "system:bootstrappers:kubeadm:default-node-token",
                "system:authenticated"
            ]
        );
    }

    #[test]
    fn invalid_tokens_are_refused() {
        assert!(groups(&[("expiration", "2026-01-01T00:00:01Z")]).is_some());
        for more in [
            ("expiration", "2026-01-01T00:00:00Z"),
            ("expiration", "soon"),
            ("usage-bootstrap-authentication", "false"),
            ("auth-extra-groups", "system:masters"),
            ("token-secret", "0123456789abcdeg"),
            ("token-id", "abcdeg"),
        ] {
            assert_eq!(groups(&[more]), None, "{more:?}");
        }
        let opaque = Secret {
            type_: Some("Opaque".to_owned()),
            ..secret(&[])
        };
        assert!(super::user_info(&opaque, ID, SECRET, Timestamp::UNIX_EPOCH).is_none());
    }

    #[test]
    fn malformed_tokens_are_refused() {
        assert_eq!(split("abcdef.0123456789abcdef"), Some((ID, SECRET)));
        for bad in [
            "abcdef",
            "abcde.0123456789abcdef",
            "abcdef.0123456789abcde",
            "ABCDEF.0123456789abcdef",
            "a/../b.x",
        ] {
            assert_eq!(split(bad), None, "{bad}");
        }
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, "bearer  x".parse().unwrap());
        assert_eq!(bearer(&headers), Some("x"));
        headers.insert(header::AUTHORIZATION, "Basic x".parse().unwrap());
        assert_eq!(bearer(&headers), None);
    }
}
