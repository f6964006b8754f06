//! Service account tokens (`pkg/serviceaccount`). The cluster's own key or the operator's signs
//! them, and each is bound to an object that must exist.
//!
//! A running pod's token outlives a change of the issuer (ADR 424).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_https::{Connection, PREVIOUS_TOKEN_ANNOTATION};
use skep_registry::Registry;
use tokio::sync::watch;

use super::jwt::{KeyError, PublicKey, SigningKey};
use super::token_cache::TokenCache;
use crate::cache::Cache;
use crate::object::{self, Cached, Served};
use crate::options::{Error, ServiceAccountOptions};
use crate::request::UserInfo;

/// The length of a service account token whose verification is cached. A longer one is verified for
/// each request.
#[doc(alias = "limit")]
const CACHED_TOKEN_BYTES_MAX: usize = 4 << 10;

/// The issuer of tokens that are stored in Secrets and never expire.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";
/// Tolerated clock skew. Also how long a token works after its object was deleted.
const LEEWAY: SignedDuration = SignedDuration::from_secs(60);

/// Why a token is not accepted as a service account's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    /// Another authenticator may accept the token.
    #[error("the token has another issuer")]
    OtherIssuer,
    /// This cluster issued the token, but it is not valid.
    #[error("{0}")]
    Invalid(String),
}

/// An object that a token refers to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectRef {
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The claims of a token besides those of RFC 7519.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PrivateClaims {
    pub namespace: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    pub serviceaccount: ObjectRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claims {
    aud: Vec<String>,
    exp: i64,
    iat: i64,
    iss: String,
    jti: String,
    #[serde(rename = "kubernetes.io")]
    private: PrivateClaims,
    nbf: i64,
    sub: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LegacyClaims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    uid: String,
    sub: String,
}

/// The claims of a token that one of the keys signed.
enum TokenClaims {
    Bound(Box<Claims>),
    Legacy(LegacyClaims),
}

/// The keys in use, and the tokens that they have verified.
struct Keys {
    signing: SigningKey,
    /// The signing key first, each once.
    trusted: Vec<PublicKey>,
    /// Each token's claims, with the ID of its key.
    token_cache: TokenCache<(String, TokenClaims)>,
}

/// The keys in the operator's files, which no rotation replaces.
struct GivenKeys {
    signing: Option<SigningKey>,
    trusted: Vec<PublicKey>,
}

impl GivenKeys {
    fn read(options: &ServiceAccountOptions) -> Result<Self, Error> {
        let signing = options.signing_key_file.as_deref();
        let signing = signing.map(|path| read_key_file(path, SigningKey::from_pem));
        let mut trusted = Vec::new();
        for path in &options.key_files {
            trusted.extend(read_key_file(path, PublicKey::all_from_pem)?);
        }
        Ok(Self {
            signing: signing.transpose()?,
            trusted,
        })
    }
}

fn read_key_file<T>(path: &Path, parse: fn(&str) -> Result<T, KeyError>) -> Result<T, Error> {
    let invalid = |reason| Error::ConfigFile {
        path: path.to_owned(),
        reason,
    };
    let text = std::fs::read_to_string(path).map_err(|error| invalid(error.to_string()))?;
    parse(&text).map_err(|error| invalid(error.to_string()))
}

impl Keys {
    /// `pem` has the cluster's key, and during a rotation the next one or the previous one.
    fn new(pem: Option<&str>, given: &GivenKeys) -> Result<Self, KeyError> {
        let signing = match &given.signing {
            Some(key) => key.clone(),
            None => pem.map_or_else(SigningKey::generate, SigningKey::from_pem)?,
        };

        let mut trusted = vec![signing.public.clone()];
        trusted.extend(pem.map_or(Ok(Vec::new()), PublicKey::all_from_pem)?);
        trusted.extend(given.trusted.iter().cloned());
        let mut ids = BTreeSet::new();
        trusted.retain(|key| ids.insert(key.id().to_owned()));
        Ok(Self {
            signing,
            trusted,
            token_cache: TokenCache::default(),
        })
    }

    fn all(&self) -> impl Iterator<Item = &PublicKey> {
        self.trusted.iter()
    }
}

/// Issues and authenticates tokens.
pub(crate) struct ServiceAccountTokens {
    keys: ArcSwap<Keys>,
    /// The IDs of the keys that were removed.
    dropped: watch::Sender<Vec<String>>,
    given_keys: GivenKeys,
    options: ServiceAccountOptions,
    accounts: Option<Served>,
    secrets: Option<Served>,
    pods: Option<Served>,
    nodes: Option<Served>,
}

impl ServiceAccountTokens {
    /// `key` is PKCS#8 in PEM. Without a key, the server makes one, and its tokens are invalid
    /// after a restart.
    pub(crate) fn new(
        registry: &Arc<Registry>,
        key: Option<&str>,
        options: &ServiceAccountOptions,
    ) -> Result<Self, Error> {
        let find = |plural| Served::find(registry, "", "v1", plural);
        let given_keys = GivenKeys::read(options)?;
        Ok(Self {
            keys: ArcSwap::from_pointee(Keys::new(key, &given_keys)?),
            dropped: watch::Sender::default(),
            given_keys,
            options: options.clone(),
            accounts: find("serviceaccounts"),
            secrets: find("secrets"),
            pods: find("pods"),
            nodes: find("nodes"),
        })
    }

    /// Replaces the cluster's keys with those in a PEM text. The first one signs, unless the
    /// operator's does. Returns the ID of the signing key.
    pub(crate) fn replace_keys(&self, pem: &str) -> Result<String, KeyError> {
        let keys = Arc::new(Keys::new(Some(pem), &self.given_keys)?);
        let before = self.keys.swap(Arc::clone(&keys));
        for key in before
            .all()
            .filter(|key| keys.all().all(|kept| kept.id() != key.id()))
        {
            self.dropped
                .send_modify(|dropped| dropped.push(key.id().to_owned()));
        }
        Ok(keys.signing.public.id().to_owned())
    }

    /// A reference to an object that a token may be bound to.
    pub(crate) fn object(
        &self,
        cache: &Cache,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Cached>> {
        let served = match plural {
            "pods" => self.pods.as_ref(),
            "nodes" => self.nodes.as_ref(),
            "secrets" => self.secrets.as_ref(),
            _ => self.accounts.as_ref(),
        };
        cache.get(
            served?,
            &object::relative_key(
                Some(namespace).filter(|namespace| !namespace.is_empty()),
                name,
            ),
        )
    }

    /// The audiences that this server accepts.
    pub(crate) fn audiences(&self) -> &[String] {
        match self.options.audiences.as_slice() {
            [] => &self.options.issuers,
            audiences => audiences,
        }
    }

    /// The issuer of new tokens.
    fn issuer(&self) -> &str {
        self.options.issuers.first().map_or("", String::as_str)
    }

    /// Issues a token that is valid from now to `expires`.
    pub(crate) fn issue(
        &self,
        id: &str,
        private: PrivateClaims,
        audiences: &[String],
        now: Timestamp,
        expires: Timestamp,
    ) -> Result<String, jsonwebtoken::errors::Error> {
        self.keys.load().signing.sign(&Claims {
            aud: audiences.to_vec(),
            exp: expires.as_second(),
            iat: now.as_second(),
            iss: self.issuer().to_owned(),
            jti: id.to_owned(),
            nbf: now.as_second(),
            sub: user_name(&private.namespace, &private.serviceaccount.name),
            private,
        })
    }

    /// Issues a token for a Secret. It is valid as long as the Secret exists.
    pub(crate) fn issue_legacy(
        &self,
        namespace: &str,
        account: &ObjectRef,
        secret: &str,
    ) -> Result<String, jsonwebtoken::errors::Error> {
        self.keys.load().signing.sign(&LegacyClaims {
            iss: LEGACY_ISSUER.to_owned(),
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: account.name.clone(),
            uid: account.uid.clone(),
            sub: user_name(namespace, &account.name),
        })
    }

    /// The user of a token, and those of `audiences` for which it is valid. The `connection` that
    /// carries the token is closed when its key is dropped.
    pub(crate) fn authenticate(
        &self,
        cache: &Cache,
        token: &str,
        audiences: &[String],
        now: Timestamp,
        connection: Option<&Connection>,
    ) -> Result<(UserInfo, Vec<String>), TokenError> {
        let keys = self.keys.load();
        let read = || self.read(&keys, token);
        let known = if token.len() <= CACHED_TOKEN_BYTES_MAX {
            keys.token_cache.get(token, read)?
        } else {
            Arc::new(read()?)
        };
        let (key, claims) = &*known;
        if let Some(connection) = connection {
            connection.drain_after(key, || {
                let mut dropped = self.dropped.subscribe();
                let key = key.clone();
                async move {
                    let _closed = dropped.wait_for(|dropped| dropped.contains(&key)).await;
                }
            });
        }
        match claims {
            TokenClaims::Legacy(claims) => {
                self.check_legacy(cache, claims, token, now)
                    .map_err(TokenError::Invalid)?;
                let good = accepted(self.audiences(), audiences).map_err(TokenError::Invalid)?;
                let account = ObjectRef {
                    name: claims.account.clone(),
                    uid: claims.uid.clone(),
                };
                Ok((
                    user_info(&claims.namespace, &account, BTreeMap::new()),
                    good,
                ))
            }
            TokenClaims::Bound(claims) => {
                self.check(cache, claims, now)
                    .map_err(TokenError::Invalid)?;
                let good = accepted(&claims.aud, audiences)
                    .or_else(|why| self.accepted_as_own(claims, audiences).ok_or(why))
                    .map_err(TokenError::Invalid)?;
                Ok((
                    user_info(
                        &claims.private.namespace,
                        &claims.private.serviceaccount,
                        extra(claims),
                    ),
                    good,
                ))
            }
        }
    }

    /// Verifies a token and returns its claims.
    fn read(&self, keys: &Keys, token: &str) -> Result<(String, TokenClaims), TokenError> {
        let verified = keys
            .all()
            .find_map(|key| Some((key.id().to_owned(), key.verify::<Value>(token).ok()?)));
        let (key, claims) = verified.ok_or(TokenError::OtherIssuer)?;
        let read = |error: serde_json::Error| TokenError::Invalid(error.to_string());
        if claims
            .get("iss")
            .is_some_and(|issuer| issuer == LEGACY_ISSUER)
        {
            return Ok((
                key,
                TokenClaims::Legacy(serde_json::from_value(claims).map_err(read)?),
            ));
        }
        let claims: Claims = serde_json::from_value(claims).map_err(read)?;
        // A pod may have got its token before the issuer changed, or from a server that is ahead.
        if self.options.issuers.contains(&claims.iss) || claims.private.pod.is_some() {
            Ok((key, TokenClaims::Bound(claims.into())))
        } else {
            Err(TokenError::OtherIssuer)
        }
    }

    /// The server's audiences among `wanted`, if a pod got this token for the API server, under
    /// other audiences.
    fn accepted_as_own(&self, claims: &Claims, wanted: &[String]) -> Option<Vec<String>> {
        // Only the token that every pod gets for the API server has this claim.
        let is_default_token = claims.private.warnafter.is_some();
        let has_default_audience =
            self.options.audiences.is_empty() && claims.aud.contains(&claims.iss);
        if claims.private.pod.is_none() || !(is_default_token || has_default_audience) {
            return None;
        }
        accepted(self.audiences(), wanted).ok()
    }

    fn check(&self, cache: &Cache, claims: &Claims, now: Timestamp) -> Result<(), String> {
        let leeway = LEEWAY.as_secs();
        if now.as_second() > claims.exp.saturating_add(leeway) {
            return Err("service account token has expired".to_owned());
        }
        if now.as_second().saturating_add(leeway) < claims.nbf {
            return Err("service account token is not valid yet".to_owned());
        }
        let PrivateClaims {
            namespace,
            node,
            pod,
            secret,
            serviceaccount,
            ..
        } = &claims.private;
        check_bound_object(
            cache,
            self.accounts.as_ref(),
            namespace,
            serviceaccount,
            now,
        )?;
        if let Some(secret) = secret {
            check_bound_object(cache, self.secrets.as_ref(), namespace, secret, now)?;
        }
        match (pod, node) {
            (Some(pod), _) => check_bound_object(cache, self.pods.as_ref(), namespace, pod, now),
            (None, Some(node)) => check_bound_object(cache, self.nodes.as_ref(), "", node, now),
            (None, None) => Ok(()),
        }
    }

    fn check_legacy(
        &self,
        cache: &Cache,
        claims: &LegacyClaims,
        token: &str,
        now: Timestamp,
    ) -> Result<(), String> {
        let account = ObjectRef {
            name: claims.account.clone(),
            uid: claims.uid.clone(),
        };
        check_bound_object(
            cache,
            self.accounts.as_ref(),
            &claims.namespace,
            &account,
            now,
        )?;
        let key = format!("{}/{}", claims.namespace, claims.secret);
        let secret = self
            .secrets
            .as_ref()
            .and_then(|served| cache.get(served, &key));
        let secret = secret.and_then(|found| skep_codec::from_slice(found.bytes()).ok());
        let secret: k8s_openapi::api::core::v1::Secret = secret.ok_or_else(invalidated)?;
        let stored = secret.data.as_ref().and_then(|data| data.get("token"));
        let previous = secret
            .metadata
            .annotations
            .as_ref()
            .and_then(|it| it.get(PREVIOUS_TOKEN_ANNOTATION));
        let is_previous =
            || previous.is_some_and(|hash| *hash == skep_https::sha256_hex(token.as_bytes()));
        if stored.is_some_and(|it| it.0 == token.as_bytes()) || is_previous() {
            Ok(())
        } else {
            Err(invalidated())
        }
    }

    /// The OpenID discovery document or the key set at a path, with its media type. Others verify
    /// tokens with them. `address` is this server's address.
    pub(crate) fn document(&self, path: &[String], address: &str) -> Option<(&'static str, Value)> {
        // As upstream: discovery is defined only for such an issuer.
        if !self.issuer().starts_with("https://") {
            return None;
        }

        let keys = self.keys.load();
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        match path.as_slice() {
            [".well-known", "openid-configuration"] => {
                let own_uri = format!("https://{address}/openid/v1/jwks");
                let algorithms: BTreeSet<_> =
                    keys.all().map(|key| key.jwk()["alg"].as_str()).collect();
                let document = json!({
                    "issuer": self.issuer(),
                    "jwks_uri": self.options.jwks_uri.as_ref().unwrap_or(&own_uri),
                    "response_types_supported": ["id_token"],
                    "subject_types_supported": ["public"],
                    "id_token_signing_alg_values_supported": algorithms,
                });
                Some(("application/json", document))
            }
            ["openid", "v1", "jwks"] => {
                let keys: Vec<&Value> = keys.all().map(PublicKey::jwk).collect();
                Some(("application/jwk-set+json", json!({"keys": keys})))
            }
            _ => None,
        }
    }
}

/// The requested audiences that the token has. There must be at least one.
fn accepted(audiences: &[String], wanted: &[String]) -> Result<Vec<String>, String> {
    let requested = BTreeSet::from_iter(wanted);
    let good: Vec<String> = audiences
        .iter()
        .filter(|it| requested.contains(it))
        .cloned()
        .collect();
    if good.is_empty() {
        let [audiences, wanted] =
            [audiences, wanted].map(|list| format!("{list:?}").replace(", ", " "));
        return Err(format!(
            "token audiences {audiences} is invalid for the target audiences {wanted}"
        ));
    }
    Ok(good)
}

fn invalidated() -> String {
    "service account token has been invalidated".to_owned()
}

/// Checks that the object to which a token is bound exists, has the same UID, and was not deleted
/// long ago.
fn check_bound_object(
    cache: &Cache,
    served: Option<&Served>,
    namespace: &str,
    named: &ObjectRef,
    now: Timestamp,
) -> Result<(), String> {
    // Only the fields that are checked. Every request from a pod decodes its pod, and pods are
    // large.
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        #[serde(default)]
        uid: String,
        deletion_timestamp: Option<Timestamp>,
    }
    let key = if namespace.is_empty() {
        named.name.clone()
    } else {
        format!("{namespace}/{}", named.name)
    };
    let found = served
        .and_then(|served| cache.get(served, &key))
        .ok_or_else(invalidated)?;
    let meta: Metadata = skep_json::leading_metadata(found.bytes()).ok_or_else(invalidated)?;
    let gone = meta
        .deletion_timestamp
        .is_some_and(|at| now.duration_since(at) > LEEWAY);
    let same = meta.uid == named.uid;
    if same && !gone {
        Ok(())
    } else {
        Err(invalidated())
    }
}

fn user_name(namespace: &str, name: &str) -> String {
    format!("system:serviceaccount:{namespace}:{name}")
}

fn user_info(
    namespace: &str,
    account: &ObjectRef,
    extra: BTreeMap<String, Vec<String>>,
) -> UserInfo {
    let groups = [
        "system:serviceaccounts",
        &format!("system:serviceaccounts:{namespace}"),
    ];
    let user = user_name(namespace, &account.name);
    UserInfo {
        uid: account.uid.clone(),
        extra,
        ..UserInfo::authenticated(&user, &groups)
    }
}

fn extra(claims: &Claims) -> BTreeMap<String, Vec<String>> {
    let mut extra = BTreeMap::new();
    let mut add = |key: &str, value: String| {
        extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value])
    };
    if !claims.jti.is_empty() {
        add("credential-id", format!("JTI={}", claims.jti));
    }
    let PrivateClaims { pod, node, .. } = &claims.private;
    if let Some(pod) = pod {
        add("pod-name", pod.name.clone());
        add("pod-uid", pod.uid.clone());
    }
    if let Some(node) = node {
        add("node-name", node.name.clone());
        add("node-uid", node.uid.clone());
    }
    extra
}
