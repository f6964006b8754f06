//! Webhook token authentication (`TokenReview`).

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use skep_clock::InstantExt as _;
use tokio::time::Instant;

use crate::extension::WebhookServer;
use crate::request::UserInfo;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of cached responses.
const CACHE_LEN_MAX: usize = 8_192;

/// The user of a token and the audiences for which it is valid, or why it is invalid.
type Answer = Result<(UserInfo, Vec<String>), String>;

/// Calls the token webhook and caches its responses.
pub(crate) struct TokenWebhook {
    server: WebhookServer,
    cache_ttl: Duration,
    /// By the hash of the token and the audiences.
    known: Mutex<HashMap<Vec<u8>, (Instant, Answer)>>,
}

impl TokenWebhook {
    pub(crate) fn new(server: WebhookServer, cache_ttl: Duration) -> Self {
        Self {
            server,
            cache_ttl,
            known: Mutex::default(),
        }
    }

    /// Reviews a token for `audiences`. A webhook that returns no audiences is not audience-aware,
    /// and its tokens are valid for `own`, those of this server.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        own: &[String],
    ) -> Answer {
        let asked = format!("{token}\n{}", audiences.join("\n"));
        let key = digest(&SHA256, asked.as_bytes()).as_ref().to_vec();
        if let Some((until, answer)) = self.known.lock().get(&key)
            && Instant::now() < *until
        {
            return answer.clone();
        }
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: token.to_owned(),
                audiences: Some(audiences.to_vec()),
            },
            ..TokenReview::default()
        };
        // Failures are not cached, so the next request retries.
        let review: TokenReview = self
            .server
            .review(&review, TIMEOUT)
            .await
            .map_err(|error| {
                tracing::error!(%error, "token webhook failed; rejecting the token");
                error.to_string()
            })?;
        let status = review.status.unwrap_or_default();
        let mut valid = status
            .audiences
            .filter(|valid| !valid.is_empty())
            .unwrap_or_else(|| own.to_vec());
        valid.retain(|audience| audiences.contains(audience));
        let user = status.user.unwrap_or_default();
        let answer = match (status.authenticated, status.error) {
            (Some(true), _) if !valid.is_empty() => {
                let groups = user.groups.unwrap_or_default();
                let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
                let uid = user.uid.unwrap_or_default();
                let extra = user.extra.unwrap_or_default();
                let user = UserInfo {
                    uid,
                    extra,
                    ..UserInfo::authenticated(&user.username.unwrap_or_default(), &groups)
                };
                Ok((user, valid))
            }
            (_, Some(error)) if !error.is_empty() => return Err(error),
            _ => Err(String::new()),
        };
        let mut known = self.known.lock();
        if known.len() >= CACHE_LEN_MAX {
            let now = Instant::now();
            // Anyone can cause rejections, so they must not evict valid tokens.
            known.retain(|_, (until, answer)| now < *until && answer.is_ok());
            if known.len() >= CACHE_LEN_MAX {
                known.clear();
            }
        }
        known.insert(key, (Instant::now().plus(self.cache_ttl), answer.clone()));
        answer
    }
}
