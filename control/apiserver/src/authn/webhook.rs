//! Webhook token authentication (`TokenReview`).

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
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
        Self { server, cache_ttl, known: Mutex::default() }
    }

    pub(super) async fn authenticate(&self, token: &str, audiences: &[String]) -> Answer {
        let asked = format!("{token}\n{}", audiences.join("\n"));
        let key = digest(&SHA256, asked.as_bytes()).as_ref().to_vec();
        if let Some((until, answer)) = self.known().get(&key)
            && Instant::now() < *until
        {
            return answer.clone();
        }
        let review = TokenReview {
            spec: TokenReviewSpec { token: token.to_owned(), audiences: Some(audiences.to_vec()) },
            ..TokenReview::default()
        };
        // Failures are not cached, so the next request retries.
        let review: TokenReview = self.server.post(&review, TIMEOUT).await.map_err(|error| error.to_string())?;
        let status = review.status.unwrap_or_default();
        let user = status.user.unwrap_or_default();
        let answer = match status.authenticated {
            Some(true) => {
                let groups = user.groups.unwrap_or_default();
                let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
                let (uid, extra) = (user.uid.unwrap_or_default(), user.extra.unwrap_or_default());
                let user =
                    UserInfo { uid, extra, ..UserInfo::authenticated(&user.username.unwrap_or_default(), &groups) };
                // A webhook that returns no audiences is not audience-aware.
                Ok((user, status.audiences.unwrap_or_else(|| audiences.to_vec())))
            }
            _ => Err(status.error.unwrap_or_default()),
        };
        let mut known = self.known();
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

    fn known(&self) -> std::sync::MutexGuard<'_, HashMap<Vec<u8>, (Instant, Answer)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
