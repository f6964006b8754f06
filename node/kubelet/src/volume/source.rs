//! Reads the objects that volumes and environments refer to.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::{
    BoundObjectReference, TokenRequest, TokenRequestSpec, TokenRequestStatus,
};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, ServiceAccount, Volume};
use kube::api::{Api, PostParams};
use serde::de::DeserializeOwned;
use skep_https::ClusterTrust;

use super::payload::Credential;
use super::plugin::MountRequest;
use super::{Error, Trigger, index};
use crate::budget::Budget;
use crate::cache::Kind;
use crate::context::Context;
use crate::env::Sources;

/// The data of the ConfigMaps and Secrets that one container's environment, one volume or a pod's
/// `imagePullSecrets` refer to. Each object counts 16 KiB more. Beyond the limit, none of them is
/// used, and the pod gets an Event.
#[doc(alias = "limit")]
const SOURCES_BYTES_MAX: usize = 16 << 20;
/// The budget charged per request, so that their number is bounded too.
const REQUEST_BYTES: usize = 16 << 10;
/// The `serviceAccountToken` sources of a projected volume. Beyond the limit, the volume is not
/// mounted, and the pod gets an Event.
#[doc(alias = "limit")]
const VOLUME_TOKENS_MAX: usize = 64;

/// Tokens are renewed at least once a day.
const DAY_S: i64 = 24 * 3600;
/// The default token lifetime.
pub(super) const EXPIRATION_S: i64 = 3600;

/// Names of the ConfigMaps and Secrets that a volume refers to.
pub(crate) fn sources_of(volume: &Volume) -> (Vec<String>, Vec<String>) {
    let mut config_maps = Vec::new();
    let mut secrets = Vec::new();
    config_maps.extend(volume.config_map.iter().map(|source| source.name.clone()));
    secrets.extend(
        volume
            .secret
            .iter()
            .filter_map(|source| source.secret_name.clone()),
    );
    for projection in volume
        .projected
        .iter()
        .flat_map(|source| source.sources.iter().flatten())
    {
        config_maps.extend(
            projection
                .config_map
                .iter()
                .map(|source| source.name.clone()),
        );
        secrets.extend(projection.secret.iter().map(|source| source.name.clone()));
    }
    (config_maps, secrets)
}

/// Reads a pod's ConfigMaps and Secrets by name, through the cache.
pub(crate) async fn fetch(
    context: &Context,
    pod: &Pod,
    (config_maps, secrets): (Vec<String>, Vec<String>),
) -> Result<Sources, String> {
    let mut budget = Budget::new(
        SOURCES_BYTES_MAX,
        "the ConfigMaps and Secrets of a container or volume",
    );
    let config_map_bytes = |object: &ConfigMap| {
        let text = object
            .data
            .iter()
            .flatten()
            .map(|(key, value)| key.len() + value.len());
        text.chain(
            object
                .binary_data
                .iter()
                .flatten()
                .map(|(key, value)| key.len() + value.0.len()),
        )
        .sum()
    };
    let secret_bytes = |object: &Secret| {
        object
            .data
            .iter()
            .flatten()
            .map(|(key, value)| key.len() + value.0.len())
            .sum()
    };
    Ok(Sources {
        config_maps: read(
            context,
            pod,
            Kind::ConfigMap,
            config_maps,
            config_map_bytes,
            &mut budget,
        )
        .await?,
        secrets: read(
            context,
            pod,
            Kind::Secret,
            secrets,
            secret_bytes,
            &mut budget,
        )
        .await?,
        ..Sources::default()
    })
}

async fn read<K: DeserializeOwned>(
    context: &Context,
    pod: &Pod,
    kind: Kind,
    names: Vec<String>,
    data_bytes: fn(&K) -> usize,
    budget: &mut Budget,
) -> Result<BTreeMap<String, Option<K>>, String> {
    let mut objects = BTreeMap::new();
    for name in names.into_iter().collect::<BTreeSet<_>>() {
        let failed = |error| format!("failed to get {kind:?} {name:?}: {}", crate::chain(error));
        let object = context.cache.get(pod, kind, &name).await.map_err(failed)?;
        let taken = budget.take(REQUEST_BYTES + object.as_ref().map_or(0, data_bytes));
        taken.map_err(|exceeded| format!("{kind:?} {name:?} {exceeded}"))?;
        objects.insert(name, object);
    }
    Ok(objects)
}

/// The tokens of a projected volume: those on disk while they are fresh, else new ones.
pub(super) async fn tokens(request: &MountRequest<'_>) -> Result<Vec<Credential>, Error> {
    let mut tokens = Vec::new();
    let projections = request
        .source
        .volume
        .projected
        .iter()
        .flat_map(|source| source.sources.iter().flatten());
    let wanted: Vec<_> = projections
        .filter_map(|projection| projection.service_account_token.as_ref())
        .collect();
    if wanted.len() > VOLUME_TOKENS_MAX {
        let text = format!(
            "projected.sources: {} tokens exceed the limit of {VOLUME_TOKENS_MAX}",
            wanted.len()
        );
        return Err(Error::set_up(&request.source.volume.name, text));
    }
    for wanted in wanted {
        let expiration_s = wanted.expiration_seconds.unwrap_or(EXPIRATION_S);
        let file = request.record.join(&wanted.path);
        let current = match request.trigger {
            // A restart does not wait for the API. The next update renews the token.
            Trigger::Restart => std::fs::read_to_string(&file).ok(),
            Trigger::Start | Trigger::Update => {
                read_fresh_token(&file, expiration_s, Timestamp::now()).filter(|it| {
                    !request
                        .context
                        .options
                        .trust
                        .borrow()
                        .is_stale_token(it.as_bytes())
                })
            }
        };
        let token = match current {
            Some(token) => token,
            None => {
                let created = create_token(request, wanted.audience.as_deref(), expiration_s).await;
                let failed = |error| {
                    Error::set_up(
                        &request.source.volume.name,
                        format!("failed to fetch token: {}", crate::chain(error)),
                    )
                };
                created.map_err(failed)?.token.unwrap_or_default()
            }
        };
        tokens.push(Credential {
            path: wanted.path.clone(),
            text: token,
        });
    }
    Ok(tokens)
}

/// Whether a volume of the pod holds a token of a retired key. Blocks the thread.
pub(crate) fn has_stale_token(pod: &Pod, pod_dir: &Path, trust: &ClusterTrust) -> bool {
    pod.spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .any(|volume| {
            let projections = volume
                .projected
                .iter()
                .flat_map(|source| source.sources.iter().flatten());
            let wanted =
                projections.filter_map(|projection| projection.service_account_token.as_ref());
            let files = wanted.filter_map(|wanted| {
                Some(index::find(pod_dir, &volume.name)?.1.join(&wanted.path))
            });
            files
                .filter_map(|file| std::fs::read(file).ok())
                .any(|token| trust.is_stale_token(&token))
        })
}

/// The token in a file, if it is fresh.
fn read_fresh_token(path: &Path, expiration_s: i64, now: Timestamp) -> Option<String> {
    let token = std::fs::read_to_string(path).ok()?;
    is_fresh(&token, expiration_s, now).then_some(token)
}

/// Whether a token has used less than 80% of its requested lifetime, and is less than a day old.
/// The age comes from the token itself, since its file is rewritten with every change of the
/// volume.
fn is_fresh(token: &str, expiration_s: i64, now: Timestamp) -> bool {
    let payload = token
        .split('.')
        .nth(1)
        .and_then(|payload| URL_SAFE_NO_PAD.decode(payload).ok());
    let claims: Option<serde_json::Value> =
        payload.and_then(|payload| serde_json::from_slice(&payload).ok());
    let Some(issued) = claims.and_then(|claims| claims["iat"].as_i64()) else {
        return false;
    };
    let age_s = now.as_second().saturating_sub(issued);
    age_s >= 0 && age_s.saturating_mul(5) < expiration_s.saturating_mul(4) && age_s < DAY_S
}

/// Creates a token of the pod's service account.
pub(super) async fn create_token(
    request: &MountRequest<'_>,
    audience: Option<&str>,
    expiration_s: i64,
) -> Result<TokenRequestStatus, kube::Error> {
    let key = request.key;
    let account = request
        .pod
        .spec
        .as_ref()
        .and_then(|spec| spec.service_account_name.as_deref());
    let account = account.filter(|name| !name.is_empty()).unwrap_or("default");
    let api = Api::<ServiceAccount>::namespaced(request.context.client.clone(), &key.namespace);
    let request = TokenRequest {
        spec: Some(TokenRequestSpec {
            audiences: audience.map(|audience| vec![audience.to_owned()]),
            expiration_seconds: Some(expiration_s),
            attestations: None,
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: Some(key.name.clone()),
                uid: Some(key.uid.clone()),
            }),
        }),
        ..TokenRequest::default()
    };
    let answer: TokenRequest = api
        .create_subresource("token", account, &PostParams::default(), &request)
        .await?;
    Ok(answer.status.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_renewed_before_they_expire() {
        let token = format!("x.{}.y", URL_SAFE_NO_PAD.encode(r#"{"iat": 1000}"#));
        let fresh =
            |now: i64, life: i64| is_fresh(&token, life, Timestamp::from_second(now).unwrap());
        assert!(fresh(1000, 600) && fresh(1479, 600));
        assert!(!fresh(1480, 600));
        assert!(!fresh(999, 600), "a clock that went back");
        assert!(fresh(1000 + DAY_S - 1, 10 * DAY_S) && !fresh(1000 + DAY_S, 10 * DAY_S));
        assert!(!is_fresh("nonsense", 600, Timestamp::UNIX_EPOCH));
    }
}
