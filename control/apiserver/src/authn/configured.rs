//! The settings of an `AuthenticationConfiguration`: OIDC issuers and anonymous access.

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
    /// The defaults, without a configuration file.
    pub(crate) fn new(anonymous: bool) -> Self {
        Self {
            issuers: Vec::new(),
            anonymous: Anonymous::everywhere(anonymous),
        }
    }

    /// Reads a configuration, and starts to fetch the issuers' keys. Must be called inside a tokio
    /// runtime. `own_issuers` issue service account tokens. `anonymous` applies if the
    /// configuration does not set it.
    ///
    /// # Errors
    /// The configuration is invalid. The error names the field.
    pub(crate) fn parse(
        text: &str,
        own_issuers: &[String],
        anonymous: bool,
        cache: &Arc<Cache>,
    ) -> Result<Self, String> {
        let configuration = Configuration::parse(text, own_issuers)?;
        let issuers = configuration.jwt.iter().enumerate();
        let issuers = issuers
            .map(|(number, jwt)| JwtAuthenticator::new(jwt, &format!("jwt[{number}]"), cache));
        let anonymous = configuration
            .anonymous
            .clone()
            .unwrap_or_else(|| Anonymous::everywhere(anonymous));
        Ok(Self {
            issuers: issuers.collect::<Result<_, _>>()?,
            anonymous,
        })
    }

    pub(super) fn allows_anonymous(&self, path: &str) -> bool {
        self.anonymous.allows(path)
    }

    /// Authenticates an OIDC token. `None` if no configured issuer issued it.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Option<Result<UserInfo, String>> {
        for issuer in &self.issuers {
            if let Some(answer) = issuer.authenticate(token, now).await {
                return Some(answer);
            }
        }
        None
    }
}
