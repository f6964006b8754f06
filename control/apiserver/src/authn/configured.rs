//! What an `AuthenticationConfiguration` says: OpenID issuers, and whether requests without
//! credentials are served.

use std::sync::Arc;

use jiff::Timestamp;

use super::configuration::{Anonymous, Configuration};
use super::oidc::JwtAuthenticator;
use crate::cache::Cache;
use crate::request::UserInfo;

pub(crate) struct Configured {
    issuers: Vec<JwtAuthenticator>,
    anonymous: Anonymous,
}

impl Configured {
    /// Without a file.
    pub(crate) fn new(anonymous: bool) -> Self {
        Self { issuers: Vec::new(), anonymous: Anonymous::everywhere(anonymous) }
    }

    /// Reads a configuration, and starts to fetch the issuers' keys. Must be called inside a tokio
    /// runtime. `own_issuer` is that of service account tokens. `anonymous` counts if the
    /// configuration does not say it.
    ///
    /// # Errors
    /// What is wrong with the text, with its field.
    pub(crate) fn parse(text: &str, own_issuer: &str, anonymous: bool, cache: &Arc<Cache>) -> Result<Self, String> {
        let configuration = Configuration::parse(text, own_issuer)?;
        let issuers = configuration.jwt.iter().enumerate();
        let issuers = issuers.map(|(number, jwt)| JwtAuthenticator::new(jwt, &format!("jwt[{number}]"), cache));
        let anonymous = configuration.anonymous.clone().unwrap_or_else(|| Anonymous::everywhere(anonymous));
        Ok(Self { issuers: issuers.collect::<Result<_, _>>()?, anonymous })
    }

    pub(super) fn allows_anonymous(&self, path: &str) -> bool {
        self.anonymous.allows(path)
    }

    /// The user of an issuer's token. `None` if no issuer made it.
    pub(super) async fn authenticate(&self, token: &str, now: Timestamp) -> Option<Result<UserInfo, String>> {
        for issuer in &self.issuers {
            if let Some(answer) = issuer.authenticate(token, now).await {
                return Some(answer);
            }
        }
        None
    }
}
